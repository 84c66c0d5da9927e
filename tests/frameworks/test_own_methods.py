"""Programs that call sync() or DeMo themselves, in frameworks that set DDP's flags."""

import importlib.util
import os

import pytest
import tersum.torch as tt
import torch
from rank_processes import run_ranks
from torch import nn

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ["accelerate", "lightning"])), reason="no frameworks"
    ),
]


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 4))


def batches(rank):
    return list(torch.randn(6, 8, 12, generator=torch.Generator().manual_seed(rank.rank)))


def optimizer_of(model, method):
    if method == "DeMo":
        return tt.DeMo(model, 0.01)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    tt.sync(model, optimizer, method)
    return optimizer


def plainly(rank, method):
    model = network()
    optimizer = optimizer_of(model, method)
    for x in batches(rank):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model


def in_lightning(rank, method):
    import lightning

    class Manual(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.automatic_optimization = network(), False

        def configure_optimizers(self):
            return optimizer_of(self.net, method)

        def training_step(self, x, _):
            self.optimizers().zero_grad()
            self.manual_backward(self.net(x).square().mean())
            self.optimizers().step()

    model = Manual()
    quiet = {f"enable_{name}": False for name in ("checkpointing", "progress_bar", "model_summary")}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, logger=False, **quiet
    )
    trainer.fit(model, iter(batches(rank)))
    return model.net


def in_accelerate(rank, method):
    import accelerate

    accelerator, model = accelerate.Accelerator(cpu=True), network()
    ddp, optimizer = accelerator.prepare(model, optimizer_of(model, method))
    assert isinstance(ddp, nn.parallel.DistributedDataParallel)
    for x in batches(rank):
        optimizer.zero_grad()
        with accelerator.no_sync(ddp):
            accelerator.backward(ddp(x).square().mean() / 2)
            loss = ddp(x).square().mean() / 2
        with accelerator.trigger_sync_in_backward(ddp):
            accelerator.backward(loss)
        optimizer.step()
    return model


def compared(rank, train, method):
    os.environ.update(LOCAL_RANK=str(rank.rank), LOCAL_WORLD_SIZE="2")
    expected = plainly(rank, method).state_dict()
    torch.testing.assert_close(train(rank, method).state_dict(), expected, atol=0, rtol=0)


@pytest.mark.parametrize("method", ["diloco:steps=4", "DeMo"])
@pytest.mark.parametrize("train", [in_lightning, in_accelerate])
def test_it_trains_as_without_the_framework(train, method):
    run_ranks(compared, train, method, backend="gloo")
