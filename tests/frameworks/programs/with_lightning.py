"""Lightning's Trainer, with clipping and accumulation. The steps make two epochs."""

import lightning
import torch
from options import parse
from small_gpt import TEXT, SmallGpt, write_result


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
module = Module()
lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=strategy,
    max_epochs=2,
    accumulate_grad_batches=2,
    gradient_clip_val=1.0,
    callbacks=[saver] if options.save else [],
    logger=False,
    enable_checkpointing=options.save,
    enable_progress_bar=False,
    enable_model_summary=False,
).fit(
    module,
    torch.utils.data.DataLoader(TEXT[: 4 * options.steps], 2),
    ckpt_path=f"{options.folder}/epoch=0.ckpt" if options.resume else None,
)
write_result(options.folder, module)
