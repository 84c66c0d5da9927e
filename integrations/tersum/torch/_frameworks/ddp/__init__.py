"""Holds all code that knows DistributedDataParallel."""
