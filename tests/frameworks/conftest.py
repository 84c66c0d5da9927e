"""Ranks are forked from a process that has imported the frameworks, which takes seconds."""

import rank_processes

rank_processes.preload("accelerate", "deepspeed", "lightning", "peft", "transformers.trainer")
rank_processes.preload("transformers.models.gpt2.modeling_gpt2")
