"""The adapters' options, counters and checkpoints, with two small models or a single process."""

import contextlib
import os
import types
from unittest import TestCase

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from torch import nn

pytestmark = pytest.mark.long

SPARSE, WIDTH = "topk:ratio=0.1+ef", 64


def run(function, *arguments):
    variables = {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "test", "GROUP_RANK": "0"}
    return run_ranks(_rank, function, arguments, backend=None, environment=variables)


def _rank(rank, function, arguments):
    os.environ.update(LOCAL_RANK=str(rank.rank))
    return function(*arguments)


class Net(nn.Linear):
    def __init__(self, seed=0):
        torch.manual_seed(seed)
        super().__init__(WIDTH, WIDTH)

    def forward(self, x, labels=None):
        return {"loss": (super().forward(x) - x).square().mean()}


def with_sgd(seed):
    return (net := Net(seed)), torch.optim.SGD(net.parameters(), 0.5)


def rows(seed):
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(seed))


def train(pairs, steps, backward):
    for step in steps:
        for model, optimizer in pairs:
            backward(model(rows(2 * step + dist.get_rank()))["loss"])
            optimizer.step()
            optimizer.zero_grad()
    return [next(model.parameters()).tolist() for model, _ in pairs]


def alone(_):
    from tersum import accelerate, lightning, transformers

    def attach(*arguments, **options):
        accelerator = types.SimpleNamespace(num_processes=1)
        return accelerate.attach(accelerator, None, None, *arguments, **options)

    general = [attach, transformers.TersumCallback, lightning.TersumCallback]
    strategies = [lightning.TersumStrategy, lightning.TersumFabricStrategy]
    for adapters, options in [
        (general + strategies, {"compressor": SPARSE}),
        (general + strategies, {"rules": {"*": SPARSE}}),
        (general + strategies, {"overlap": True}),
        (general, {"weights": "delta"}),
        (general, {"accumulation": "local"}),
    ]:
        for adapter in adapters:
            with pytest.raises(ValueError, match="sync= replaces the gradient exchange"):
                adapter(sync="local", **options)
    for strategy in strategies:
        assert strategy(SPARSE, process_group_backend="gloo").process_group_backend == "gloo"
    callback = transformers.TersumCallback(SPARSE)
    dist.init_process_group("gloo")
    with TestCase().assertLogs("tersum.torch") as said:
        assert attach(SPARSE).statistics() == {"steps": 0, "sent_bytes": 0, "dense_bytes": 0}
        callback.on_train_begin(None, None, None)
    assert ["the world size is 1" in line for line in said.output] == [True, True]
    callback.on_save(None, types.SimpleNamespace(global_step=1), None)
    callback.on_train_end(None, None, None)
    for adapter in callback, lightning.TersumStrategy(SPARSE):
        with pytest.raises(ValueError, match="no distributed training has begun"):
            adapter.statistics()


def test_each_adapter_passes_its_options_on_and_leaves_a_single_process_alone():
    run_ranks(alone, ranks=1, backend=None)


def two_under_accelerate(folder):
    import tersum.accelerate
    from accelerate import Accelerator

    results = []
    for resumes in False, True:
        accelerator = Accelerator(cpu=True)
        pairs = [accelerator.prepare(*with_sgd(seed)) for seed in range(2)]
        for model, optimizer in pairs[0], *pairs:  # A second call for a model changes nothing.
            attached = tersum.accelerate.attach(accelerator, model, [optimizer], SPARSE)
        if resumes:
            accelerator.load_state(folder)
        else:
            train(pairs, range(2), accelerator.backward)
            accelerator.save_state(folder)
            dist.barrier()
        results.append(train(pairs, range(2, 4), accelerator.backward))
    assert results[0] == results[1] and attached.statistics()["steps"] == 2


def test_accelerate_saves_the_residuals_of_each_model_once(tmp_path):
    run(two_under_accelerate, tmp_path)
    saved = {path.name for path in tmp_path.glob("tersum*")}
    assert saved == {f"tersum{model}_state_{rank}.pt" for model in ("", 1) for rank in range(2)}


def two_under_fabric(folder):
    from lightning import Fabric
    from tersum.lightning import TersumFabricStrategy

    def start(**options):
        fabric = Fabric(accelerator="cpu", strategy=TersumFabricStrategy(**options), devices=2)
        fabric.launch()
        pairs = [fabric.setup(*with_sgd(seed)) for seed in range(2)]
        return fabric, pairs, dict(zip(["model", "optimizer"], pairs[1]))

    fabric, pairs, state = start(compressor=SPARSE)
    with torch.no_grad():
        pairs[0][0](rows(0))
    train(pairs[1:], range(2), fabric.backward)
    fabric.save(folder / "whole", {**state, "epoch": 7})
    fabric.save(folder / "weights", {"model": state["model"]})
    assert fabric.strategy.statistics(1)["steps"] == 2
    with pytest.raises(ValueError, match="has not been trained"):
        fabric.strategy.statistics()
    assert fabric.load(folder / "weights").keys() == {"model"}
    expected = train(pairs, range(2, 4), fabric.backward)

    fabric, pairs, state = start(compressor=SPARSE)
    assert fabric.load(folder / "whole", state) == {"epoch": 7}
    assert train(pairs, range(2, 4), fabric.backward) == expected
    is_first = dist.get_rank() == 0
    with TestCase().assertLogs("tersum.torch") if is_first else contextlib.nullcontext() as said:
        fabric.load(folder / "weights", state, strict=False)
    assert not is_first or "weights has no Tersum state" in said.output[0]


def test_fabric_keeps_two_models_apart_in_checkpoints_and_counters(tmp_path):
    run(two_under_fabric, tmp_path)


def under_the_trainer(folder):
    from tersum.transformers import TersumCallback
    from transformers import Trainer, TrainingArguments

    def fit(name, callback, resumed=None, **more):
        usual = {"max_steps": 4, "per_device_train_batch_size": 1, "save_steps": 2, "optim": "sgd"}
        quiet = {"report_to": "none", "disable_tqdm": True, "use_cpu": True}
        arguments = TrainingArguments(folder / name, learning_rate=0.5, **usual, **quiet, **more)
        data = [{"x": row} for row in rows(0)]
        trainer = Trainer(Net(), arguments, train_dataset=data, callbacks=[callback])
        trainer.train(resumed and str(folder / resumed))
        dist.barrier()
        return trainer

    # SGD counts no steps, so only the Trainer knows the number that seeds the dithering.
    whole = fit("lean", callback := TersumCallback("preset:lean"))
    resumed = fit("again", TersumCallback("preset:lean"), "lean/checkpoint-2")
    assert torch.equal(whole.model.weight, resumed.model.weight)
    assert callback.statistics()["steps"] == 4
    for norm, expected in (1, [True] * 3), (0, [True, False, True]):
        callback = TersumCallback(SPARSE, overlap=True)
        trainer = fit("weights", callback, save_only_model=True, max_grad_norm=norm)
        trainer.model.weight.grad, trainer.state.logging_steps = torch.ones(WIDTH, WIDTH), 0
        norms = []
        for trainer.state.global_step, given in (0, None), (1, None), (1, 5.0):
            norms.append(trainer._get_grad_norm(trainer.model, given))
        assert [one is not None for one in norms] == expected and norms[2] == 5
    assert not list(folder.rglob("tersum*"))


def test_the_trainer_saves_no_needless_file_and_skips_norms_only_without_clipping(tmp_path):
    run(under_the_trainer, tmp_path)
