"""Watches a program through patches, for its process groups and for the passes of its models."""
