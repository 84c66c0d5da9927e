"""Lightning's Trainer, with clipping and accumulation. An epoch has 4 steps."""

import os

import lightning
import torch
from options import parse
from small_gpt import TEXT, SmallGpt, write_result
from torch.utils.data import DataLoader, DistributedSampler


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = SmallGpt()

    def training_step(self, text, _):
        return self.net(text)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)


options, strategy = parse(), "ddp"
if options.adapter is not None:
    from tersum.lightning import TersumStrategy

    strategy = TersumStrategy(**options.adapter)
saver = lightning.pytorch.callbacks.ModelCheckpoint(options.folder, "{epoch}", save_top_k=-1)
module, rank = Module(), int(os.environ.get("LOCAL_RANK", 0))
# With shuffling, Lightning itself resumes with other batches.
lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=strategy,
    max_steps=options.steps,
    accumulate_grad_batches=2,
    gradient_clip_val=1.0,
    callbacks=[saver] if options.save else [],
    logger=False,
    enable_checkpointing=options.save,
    enable_progress_bar=False,
    enable_model_summary=False,
).fit(
    module,
    DataLoader(TEXT[:32], 2, sampler=DistributedSampler(TEXT[:32], 2, rank, shuffle=False)),
    ckpt_path=f"{options.folder}/epoch=0.ckpt" if options.resume else None,
)
write_result(options.folder, module)
