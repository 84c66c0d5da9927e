"""Imported by the server that forks the ranks: work that each of them would repeat."""

from transformers.conversion_mapping import get_checkpoint_conversion_mapping

get_checkpoint_conversion_mapping("gpt2")  # compiles a thousand patterns, once
