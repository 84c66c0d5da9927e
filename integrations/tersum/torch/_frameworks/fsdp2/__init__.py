"""Holds all code that knows fully_shard() (FSDP2)."""
