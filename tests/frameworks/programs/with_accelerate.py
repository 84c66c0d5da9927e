"""Accelerate's usual loop."""

import torch
from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
from options import parse, take_cpus_for_gpus, zero_config
from small_gpt import SmallGpt, batch, write_result

options = parse("main-saves", "lora")
sharding = {"cpu": True}
if options.shard:
    take_cpus_for_gpus()
    if options.shard.startswith("zero"):
        sharding = {"deepspeed_plugin": DeepSpeedPlugin(zero_config(options.shard))}
    else:
        version = int(options.shard[-1])
        more = {"use_orig_params": True, "sync_module_states": False} if version == 1 else {}
        sharding = {"fsdp_plugin": FullyShardedDataParallelPlugin(fsdp_version=version, **more)}
    sharding["mixed_precision"] = "bf16"
accelerator = Accelerator(**sharding, gradient_accumulation_steps=2)
model = SmallGpt()
if options.lora:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=16, target_modules=["mix", "up"]))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 48)
model, optimizer, schedule = accelerator.prepare(model, optimizer, schedule)
if options.adapter is not None:
    import tersum.accelerate

    attached = tersum.accelerate.attach(accelerator, model, optimizer, **options.adapter)
if options.resume:
    accelerator.load_state(f"{options.folder}/state")
for number in range(8 * options.resume, 2 * options.steps):
    with accelerator.accumulate(model):
        accelerator.backward(model(batch(number)))
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    if options.save and number == 7 and (accelerator.is_main_process or not options.main_saves):
        accelerator.save_state(f"{options.folder}/state")
if options.adapter is not None:
    attached.finish()
write_result(options.folder, model)
