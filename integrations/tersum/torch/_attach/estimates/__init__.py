"""Estimates what each choice costs in time, bytes and memory. Nothing here communicates."""
