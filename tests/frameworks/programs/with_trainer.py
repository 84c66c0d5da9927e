"""Hugging Face's Trainer with its defaults, accumulation and a cosine schedule."""

import torch
from options import parse, take_cpus_for_gpus, zero_config
from small_gpt import TEXT, write_result
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

options = parse("lora", "unclipped")
sharding = {"use_cpu": True}
if options.shard:
    take_cpus_for_gpus()
    fsdp = {"version": int(options.shard[-1]), "sync_module_states": False}
    sharding = {"fsdp": True, "fsdp_config": fsdp}
    if options.shard.startswith("zero"):
        sharding = {"deepspeed": zero_config(options.shard)}
    sharding.update(bf16=True, optim="adamw_torch")
torch.manual_seed(0)
sizes = {"vocab_size": 128, "n_positions": 16, "n_embd": 192, "n_layer": 2, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
if options.lora:
    from peft import LoraConfig, get_peft_model

    modules = ["c_attn", "c_fc", "c_proj"]
    model = get_peft_model(model, LoraConfig(r=64, target_modules=modules, fan_in_fan_out=True))
callbacks = []
if options.adapter is not None:
    from tersum.transformers import TersumCallback

    callbacks.append(TersumCallback(**options.adapter))
unclipped = {"max_grad_norm": 0, "ddp_find_unused_parameters": False}
arguments = TrainingArguments(
    options.folder,
    max_steps=options.steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=1e-3,
    lr_scheduler_type="cosine",
    save_strategy="steps" if options.save else "no",
    save_steps=4,
    report_to="none",
    disable_tqdm=True,
    **sharding,
    **(unclipped if options.unclipped else {}),
)
data = [{"input_ids": row, "labels": row} for row in TEXT]
trainer = Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
in_flight = [0]


def count_in_flight(optimizer, *_):
    if hasattr(optimizer, "overlap"):
        in_flight.append(len(optimizer.overlap.works))


if options.unclipped:
    trainer.create_optimizer()
    trainer.optimizer.register_step_post_hook(count_in_flight)
trainer.train(f"{options.folder}/checkpoint-4" if options.resume else None)
write_result(options.folder, model, in_flight=max(in_flight))
