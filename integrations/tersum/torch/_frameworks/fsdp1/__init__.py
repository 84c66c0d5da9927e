"""Holds all code that knows FullyShardedDataParallel (FSDP1)."""
