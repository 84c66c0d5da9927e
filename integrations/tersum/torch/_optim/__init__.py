"""Optimizers for training over slow links."""
