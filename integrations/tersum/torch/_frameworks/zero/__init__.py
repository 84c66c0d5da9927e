"""Holds all code that knows DeepSpeed and its ZeRO stages."""
