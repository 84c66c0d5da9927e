"""The adapters and the launcher in frameworks: several models, accumulation, and refusals."""

import os
import sys
from pathlib import Path

import lightning
import pytest
import tersum.accelerate
import tersum.torch as tt
import torch
import torch.distributed as dist
from accelerate import Accelerator
from lightning.pytorch.strategies import ModelParallelStrategy
from rank_processes import run_ranks
from tersum.lightning import TersumCallback as LightningCallback
from tersum.torch import _launcher
from tersum.transformers import TersumCallback
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from transformers import Trainer, TrainingArguments

pytestmark = pytest.mark.long

LEAN, WIDTH = "preset:lean", 128
MODEL_BYTES = 2 * 4 * (WIDTH * WIDTH + WIDTH)
ROWS = torch.randn(32, WIDTH, generator=torch.Generator().manual_seed(0))


def run(function, *arguments, **variables):
    variables = {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "test", **variables}
    options = {"backend": None, "hosts": "ab", "environment": variables}
    return run_ranks(_rank, function, arguments, **options)


def _rank(rank, function, arguments):
    os.environ.update(LOCAL_RANK=str(rank.rank), GROUP_RANK="0")
    return function(*arguments)


class Net(nn.Module):
    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x, labels=None):
        output = self.last(self.first(x).tanh()) * 1
        return output if labels is None else {"loss": (output - labels).square().mean()}


def sharded(net):
    for module in net.first, net:
        fully_shard(module, reshard_after_forward=True)
    return net


def weights(model):
    local = (getattr(one, "_local_tensor", one) for one in model.parameters())
    return torch.cat([one.detach().flatten() for one in local]).tolist()


class Distillation(lightning.LightningModule):
    """It is not sharded itself. The optimizer has two of its three parts."""

    def configure_model(self):
        if not hasattr(self, "student"):
            self.teacher, self.student, self.critic = (sharded(Net(seed)) for seed in range(3))

    def training_step(self, x, _):
        with torch.no_grad():
            target = self.teacher(x)
        return self.critic(self.student(x), target)["loss"]

    def validation_step(self, x, _):
        self.teacher(self.student(x))

    def configure_optimizers(self):
        return torch.optim.AdamW([*self.student.parameters(), *self.critic.parameters()], 0.01)


def fit(folder, way, spec, resumes):
    rules = {"student.last.weight": "none", "teacher.*": "none", "studnet*": "none"}
    callbacks = [LightningCallback(spec, rules, weights="delta")] if way == "adapter" else []
    if way == "launcher":
        text = ";".join(map("=".join, rules.items()))
        os.environ.update(TERSUM_COMPRESSOR=spec, TERSUM_COMPRESSOR_RULES=text)
        os.environ.update(TERSUM_TORCH_WEIGHTS="delta")
        _launcher.install()
    saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    module, loader = Distillation(), torch.utils.data.DataLoader(ROWS[:16], 2)
    lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=ModelParallelStrategy(2, 1),
        max_epochs=2,
        accumulate_grad_batches=2,
        limit_val_batches=1,
        callbacks=[*callbacks, saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        inference_mode=False,
    ).fit(module, loader, loader, ckpt_path=f"{folder}/epoch=0.ckpt" if resumes else None)
    counters = [tt.statistics(one) for one in module.children()]
    assert counters[0]["link_sent_bytes"] < 0.55 * MODEL_BYTES < counters[0]["dense_bytes"] / 3
    assert [one["steps"] for one in counters] == [0, *[4 if resumes else 8] * 2]
    for callback in callbacks:
        assert callback.statistics()["sent_bytes"] == sum(one["sent_bytes"] for one in counters)
    return weights(module)


@pytest.mark.parametrize("spec", [LEAN, "preset:small"])
def test_lightning_finds_the_trained_parts_beside_a_teacher(tmp_path, spec, capfd):
    whole = run(fit, tmp_path, "adapter", spec, False)
    assert run(fit, tmp_path, "launcher", spec, True) == whole
    said = capfd.readouterr().err
    assert said.count("matches no") == said.count("'studnet*=none' matches no parameter") == 2
    assert "resumes without" not in said


def arguments_for(folder, **more):
    usual = {"max_steps": 4, "per_device_train_batch_size": 2, "save_strategy": "no"}
    quiet = {"report_to": "none", "disable_tqdm": True, "dataloader_pin_memory": False}
    return TrainingArguments(folder, **{**usual, **quiet, **more})


def train_beside_a_teacher(folder, resumes):
    sys.path.append(str(Path(__file__).parent / "programs"))
    from options import take_cpus_for_gpus

    take_cpus_for_gpus()
    dist.init_process_group("gloo")
    teacher = sharded(Net(1))

    class Distiller(Trainer):
        def compute_loss(self, model, inputs, **_):
            with torch.no_grad():
                target = teacher(inputs["x"])
            return model(inputs["x"], target)["loss"]

    arguments = arguments_for(
        folder,
        fsdp=True,
        fsdp_config={"version": 2, "auto_wrap_policy": "NO_WRAP"},
        optim="adamw_torch",
        gradient_accumulation_steps=2,
        accelerator_config={"gradient_accumulation_kwargs": {"sync_each_batch": True}},
        save_strategy="no" if resumes else "steps",
        save_steps=2,
    )
    callback, data = TersumCallback(LEAN, weights="delta"), [{"x": row} for row in ROWS]
    trainer = Distiller(Net(), arguments, train_dataset=data, callbacks=[callback])
    trainer.train(f"{folder}/checkpoint-2" if resumes else None)
    assert tt.statistics(teacher)["link_sent_bytes"] < 0.55 * MODEL_BYTES
    assert tt.statistics(trainer.model)["steps"] == (4 if resumes else 8)
    return weights(trainer.model)


def test_the_trainer_resumes_two_exchanges_in_a_step_beside_a_teacher(tmp_path):
    whole = run(train_beside_a_teacher, tmp_path, False)
    (tmp_path / "checkpoint-2/tersum_state_1.pt").unlink()  # the first one serves all ranks
    assert run(train_beside_a_teacher, tmp_path, True) == whole


def accelerated(folder):
    """SGD counts no steps, and each of them has two exchanges."""
    results = []
    for first in 0, 2:
        accelerator, net = Accelerator(cpu=True), Net()
        model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
        attached, teacher = (
            tersum.accelerate.attach(accelerator, model, optimizer, LEAN),
            sharded(Net(1)),
        )
        if first:
            accelerator.load_state(folder)
        for step in range(first, 4):
            for x in ROWS[4 * step : 4 * step + 4].chunk(2):
                with torch.no_grad():
                    target = teacher(x)
                accelerator.backward(model(x + dist.get_rank(), target)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            if step == 1:
                accelerator.save_state(folder)
                dist.barrier()
        both = [tt.statistics(one)["dense_bytes"] for one in (model, teacher)]
        assert min(both) > 0 and attached.statistics()["dense_bytes"] == sum(both)
        results.append(weights(net))
    assert results[0] == results[1]


def test_accelerate_resumes_two_exchanges_in_a_step(tmp_path):
    run(accelerated, tmp_path)


def refusals(folder):
    def train(model, evaluates=False):
        data = [{"x": row, "labels": row} for row in ROWS]
        arguments = arguments_for(folder, use_cpu=True)
        trainer = Trainer(model, arguments, train_dataset=data, callbacks=[TersumCallback(LEAN)])
        if evaluates:
            trainer.evaluate(data[:4])
        trainer.train()

    with pytest.raises(ValueError, match=r"evaluate\(\) or predict\(\) before train\(\)"):
        train(Net(), evaluates=True)
    mesh = dist.init_device_mesh("cpu", (2,))
    split = parallelize_module(Net(), mesh, {"first": ColwiseParallel()})
    split.is_distributed_loading_by_transformers = True  # as from_pretrained() marks it
    with pytest.raises(ValueError, match="Net uses tensor parallelism alone"):
        train(split)
    accelerator, plain, frozen = Accelerator(cpu=True), Net(), Net().requires_grad_(False)
    parent = nn.Sequential(plain, sharded(Net()))
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for model, words in [
        (frozen, "no parameter of Net requires a gradient"),
        (plain, "Net is not wrapped"),
        (split, "tensor parallelism alone"),
        (parent, "no optimizer updates '1' or another wrapped part of Sequential"),
    ]:
        with pytest.raises(ValueError, match=words):
            tersum.accelerate.attach(accelerator, model, optimizer, LEAN)
    with pytest.raises(ValueError, match=r"its part '1': call compress\(\) for each"):
        tt.compress(parent, LEAN)
    os.environ["TERSUM_TORCH_SYNC"] = "local"
    with pytest.raises(ValueError, match="TERSUM_TORCH_SYNC=local replaces the gradient exchange"):
        TersumCallback(weights="delta")
    with pytest.raises(RuntimeError, match="only inside"):
        TersumCallback(LEAN).on_train_begin(None, None, None)


def test_each_refusal_names_its_cause(tmp_path):
    run(refusals, tmp_path)
