"""Ranks are forked from a process that has imported TRL, which takes seconds."""

import rank_processes

rank_processes.preload("accelerate", "bitsandbytes", "datasets", "deepspeed", "peft")
rank_processes.preload("transformers.models.llama.modeling_llama", "deepspeed.runtime.zero.stage3")
rank_processes.preload(*(f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "grpo")))
