"""Fine-tunes a small Llama under the Trainer. It reports the bytes of its later steps."""

import argparse
import itertools
import sys

import peft
import torch
import torch.distributed as dist
import transformers
from linked_hosts import link_bytes
from options import take_cpus_for_gpus
from small_gpt import write_result

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("kind", choices=["ddp", "fsdp1", "fsdp2", "zero2", "zero3"])
parser.add_argument("micro_batches", type=int)
parser.add_argument("--lora", type=int, default=0, help="the rank of the adapters")
parser.add_argument("--rate", type=float, default=2e-5)
parser.add_argument("--optimizer", default="adamw_torch")
parser.add_argument("--steps", type=int, default=6)
options = parser.parse_args()
sent = []


def read_counter(*_, **__):
    dist.barrier()
    sent.append(link_bytes())
    dist.barrier()


def sharding():
    if options.kind.startswith("fsdp"):
        config = {"version": int(options.kind[-1]), "sync_module_states": False}
        config["reshard_after_forward"] = options.kind == "fsdp2" or "full_shard"
        return {"fsdp": True, "fsdp_config": config}
    if options.kind == "ddp":
        return {"use_cpu": True}
    zero = {"stage": int(options.kind[-1]), "stage3_param_persistence_threshold": 1000}
    zero["reduce_bucket_size"] = 500_000
    config = {"zero_optimization": zero, "bf16": {"enabled": True}}
    config.update(train_micro_batch_size_per_gpu="auto", gradient_accumulation_steps="auto")
    return {"deepspeed": {**config, "zero_allow_untested_optimizer": True}}


if options.kind != "ddp":
    take_cpus_for_gpus()
vars(sys.modules[transformers.TrainingArguments.__module__])["is_torch_bf16_gpu_available"] = (
    lambda: True
)
arguments = transformers.TrainingArguments(
    options.folder,
    max_steps=options.steps,
    per_device_train_batch_size=1,
    gradient_accumulation_steps=options.micro_batches,
    optim=options.optimizer,
    learning_rate=options.rate,
    lr_scheduler_type="constant",
    bf16=True,
    save_strategy="no",
    report_to="none",
    dataloader_pin_memory=False,
    **sharding(),
)
torch.manual_seed(0)
shape = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4}
config = transformers.LlamaConfig(vocab_size=128, num_attention_heads=4, use_cache=False, **shape)
model = transformers.LlamaForCausalLM(config)
if options.lora:
    adapters = peft.LoraConfig(r=options.lora, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, adapters)
rows = torch.randint(3, 128, (2 * options.micro_batches * options.steps, 16))
callback = transformers.TrainerCallback()
callback.on_step_end = read_counter
data = [{"input_ids": row, "labels": row} for row in rows]
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
step_bytes = [after - before for before, after in itertools.pairwise(sent[1:])]
write_result(options.folder, model, step_bytes=step_bytes)
