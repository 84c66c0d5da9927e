"""What only ZeRO 3 has. test_deepspeed.py has the cases that it shares with the other stages."""

import importlib.util
import weakref

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import (
    Net,
    Vectors,
    deepspeed,
    engine_of,
    failures_of,
    noise,
    on_device,
    train,
    weights,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.long(variants=True),
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]

ONE_AT_A_TIME = {"reduce_bucket_size": 100}


class Chain(nn.Module):
    """Layers with weights of these shapes. They run in `order`, and may be recomputed."""

    def __init__(self, shapes, order=None, recomputes=False):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(*shape, bias=False) for shape in shapes)
        self.order, self.recomputes = order or range(len(shapes)), recomputes

    def forward(self, step):
        generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
        y = on_device(torch.randn(4, 128, generator=generator)).requires_grad_()
        for layer in (self.layers[index] for index in self.order):
            x = y.repeat(1, layer.in_features)[:, : layer.in_features].tanh()
            y = checkpoint(layer, x, use_reentrant=True) if self.recomputes else layer(x)
        return y.square().mean()


def trains_like_plain(*arguments):
    plain, ours = (engine_of(Chain(*arguments), 3, spec, ONE_AT_A_TIME) for spec in (None, "none"))
    assert torch.equal(train(ours, range(3)), train(plain, range(3)))


def gathers_all_before_it_returns():
    """Gloo finishes the small call first, and DeepSpeed before 0.19.8 waits only for that."""
    shapes = [(2048, 2048), (2, 2)]
    wanted = Chain(shapes).layers[0].weight.detach()[:, -1]
    engine = engine_of(Chain(shapes), 3, "none")
    large, small = engine.module.parameters()
    for _ in range(3):
        large.ds_tensor.detach().neg_()
        wanted = -wanted
        with deepspeed().zero.GatheredParameters([large, small]):
            seen = large.detach()[:, -1].clone()
        assert torch.equal(seen.cpu(), wanted)


def holds_few_gradients():
    engine = engine_of(Chain([(128, 128)] * 8), 3, "preset:lean", {"reduce_bucket_size": 40_000})
    seen, alive = [], []

    def note(gradient):
        seen.append(weakref.ref(gradient.untyped_storage()))
        alive.append(sum(one() is not None for one in seen))

    for parameter in engine.module.parameters():
        parameter.register_hook(note)
    train(engine, [0])
    assert max(alive) == 3  # two fit into a bucket, and one is new


def low_rank_compressors_get_matrices():
    engine = engine_of(Chain([(128, 128)]), 3, "powersgd:rank=1")
    engine.backward(engine(0))
    counters = tersum.torch.statistics(engine)
    assert 0 < counters["sent_bytes"] - counters["bypassed_bytes"] < 128 * 128 * 4 / 2 / 4


def close_gives_everything_back():
    plain, ours = engine_of(Vectors(), 3), engine_of(Vectors(), 3)
    train(ours, [0 * noise(0)])
    objects = ours, ours.optimizer, *ours.module.parameters()
    before = [{name: id(value) for name, value in vars(one).items()} for one in objects]
    tersum.torch.compress(ours, "topk:ratio=0.01+ef", weights="delta").close()
    assert [{name: id(value) for name, value in vars(one).items()} for one in objects] == before
    assert torch.equal(
        train(ours, [noise(dist.get_rank())]), train(plain, [noise(dist.get_rank())])
    )
    tersum.torch.compress(ours, "topk:ratio=0.01")
    assert (weights(plain) != train(ours, [noise(0)])).sum() < 200


def refuses_by_name():
    """DeepSpeed builds most of these only for GPUs, so they are set in a finished engine."""
    engine = engine_of(Net(), 3)
    config, weight = engine._config.zero_config, engine.module.first.weight
    offload = deepspeed().runtime.zero.offload_config.DeepSpeedZeroOffloadOptimizerConfig
    alone, _ = dist.new_subgroups(1)
    for words, target, name, value in [
        ("zero_quantized_weights", config, "zero_quantized_weights", True),
        ("zero_quantized_gradients", config, "zero_quantized_gradients", True),
        ("nontrainable", config, "zero_quantized_nontrainable_weights", True),
        ("stage3_use_all_reduce", config, "use_all_reduce_for_fetch_params", True),
        ("NVMe", config, "offload_optimizer", offload(device="nvme")),
        ("SuperOffload", config, "offload_optimizer", offload(device="cpu", super_offload=True)),
        ("Muon", engine.optimizer, "use_muon", True),
        ("MiCS", weight, "ds_process_group", alone),
    ]:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(ValueError, match=words):
            patch.setitem(vars(target), name, value)
            tersum.torch.compress(engine, "none")
    for target, name in (type(engine.optimizer), "partition_grads"), (weight, "all_gather"):
        with (
            pytest.MonkeyPatch.context() as patch,
            pytest.raises(ValueError, match=f"lacks {name}"),
        ):
            patch.delattr(target, name)
            tersum.torch.compress(engine, "none")
    tersum.torch.compress(engine, "none")


CASES = {
    # Of 2047 floats the second part is small, so the first stands next to the following layer's.
    "parts that share a message": (trains_like_plain, [(23, 89), (128, 128), (23, 89)], [1, 0, 2]),
    "a part of one rank only": (trains_like_plain, [(128, 128), (1, 1), (128, 128)], [1, 2, 0]),
    "an unused layer": (trains_like_plain, [(23, 89), (128, 128), (128, 128)], [2, 1]),
    "two gradients in a pass": (trains_like_plain, [(128, 128)] * 2, [0, 1, 0], True),
    "a blocking all-gather": (gathers_all_before_it_returns,),
    "memory": (holds_few_gradients,),
    "low rank": (low_rank_compressors_get_matrices,),
    "close": (close_gives_everything_back,),
    "refusals": (refuses_by_name,),
}


@pytest.fixture(scope="module")
def failures(device):
    return failures_of(CASES, device, backend="gloo")


@pytest.mark.parametrize("name", CASES)
def test_two_ranks(failures, name):
    assert name not in failures, failures[name]
