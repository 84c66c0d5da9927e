"""What trainers do to .grad, such as clipping and accumulation, keeps error feedback."""

import os

import pytest
import torch
from rank_processes import run_ranks
from torch import nn

SPEC, STEPS, MAX_NORM = "preset:small", 5, 0.01


class Net(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(64, 64)

    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def batches():
    """Their sizes grow, so that each step is clipped by another factor."""
    generator = torch.Generator().manual_seed(int(os.environ["RANK"]))
    return [torch.randn(4, 64, generator=generator) * (1 + n) for n in range(4 * STEPS)]


def with_trainer(folder):
    from tersum.transformers import TersumCallback
    from transformers import Trainer, TrainingArguments

    options = {"report_to": "none", "disable_tqdm": True, "use_cpu": True, "save_strategy": "no"}
    options.update(per_device_train_batch_size=1, gradient_accumulation_steps=2)
    arguments = TrainingArguments(folder, max_steps=STEPS, max_grad_norm=MAX_NORM, **options)
    data = [{"x": x} for x in batches()]
    trainer = Trainer(Net(), arguments, train_dataset=data, callbacks=[TersumCallback(SPEC)])
    trainer.train()
    return trainer.model_wrapped, trainer


def with_lightning(folder):
    import lightning
    from lightning.pytorch.plugins import MixedPrecision
    from tersum.lightning import TersumStrategy

    class Module(Net, lightning.LightningModule):
        def training_step(self, batch, _):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=2)
    options = {"accelerator": "cpu", "devices": 2, "barebones": True, "max_steps": STEPS}
    options.update(gradient_clip_val=MAX_NORM, accumulate_grad_batches=2)
    options.update(plugins=[MixedPrecision("16-mixed", "cpu", scaler)], default_root_dir=folder)
    options.update(use_distributed_sampler=False)
    trainer = lightning.Trainer(strategy=TersumStrategy(SPEC), **options)
    models = []
    module = Module()
    module.on_train_end = lambda: models.append(trainer.strategy.model)
    trainer.fit(module, torch.utils.data.DataLoader(batches(), batch_size=None))
    return models[0], trainer


def with_accelerate(_):
    import tersum.accelerate
    from accelerate import Accelerator

    accelerator, net = Accelerator(cpu=True, gradient_accumulation_steps=2), Net()
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    tersum.accelerate.attach(accelerator, model, optimizer, SPEC)
    for x in batches()[: 2 * STEPS]:
        with accelerator.accumulate(model):
            accelerator.backward(model(x)["loss"])
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
            optimizer.step()
            optimizer.zero_grad()
    return model, accelerator


def keeps_state(rank, train, folder):
    from tersum.torch._compress import reducer_of

    os.environ.update(LOCAL_RANK=str(rank.rank))
    model, _owner = train(folder)
    assert reducer_of(model).has_state and reducer_of(model).statistics()["steps"] == STEPS


@pytest.mark.parametrize("train", [with_trainer, with_lightning, with_accelerate])
def test_a_trainer_keeps_error_feedback(tmp_path, train):
    variables = {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "test", "GROUP_RANK": "0"}
    run_ranks(keeps_state, train, tmp_path, backend=None, environment=variables)
