"""Fabric's usual loop."""

import lightning
import torch
from options import parse
from small_gpt import SmallGpt, batch, write_result

options, strategy = parse(), "ddp"
if options.adapter is not None:
    from tersum.lightning import TersumFabricStrategy

    strategy = TersumFabricStrategy(**options.adapter)
fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy=strategy)
fabric.launch()
model = SmallGpt()
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), 1e-3))
state = {"model": model, "optimizer": optimizer, "step": 0}
if options.resume:
    fabric.load(f"{options.folder}/state.ckpt", state)
while state["step"] < options.steps:
    for micro in range(2):
        with fabric.no_backward_sync(model, micro == 0):
            fabric.backward(model(batch(2 * state["step"] + micro)))
    fabric.clip_gradients(model, optimizer, max_norm=1.0)
    optimizer.step()
    optimizer.zero_grad()
    state["step"] += 1
    if options.save and state["step"] == 4:
        fabric.save(f"{options.folder}/state.ckpt", state)
if options.adapter is not None:
    strategy.finish()
write_result(options.folder, model)
