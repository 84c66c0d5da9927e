"""Accelerate's usual loop."""

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from options import parse, take_cpus_for_gpus
from small_gpt import SmallGpt, batch, write_result

options = parse("main-saves", "fsdp")
sharding = {"cpu": True}
if options.fsdp:
    take_cpus_for_gpus()
    sharding = {"fsdp_plugin": FullyShardedDataParallelPlugin(fsdp_version=2)}
accelerator = Accelerator(**sharding, gradient_accumulation_steps=2)
model = SmallGpt()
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
