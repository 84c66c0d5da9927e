"""The gradients of FullyShardedDataParallel travel beside the backward pass, in few messages."""

import warnings
import weakref
from unittest import mock

import pytest
import tersum.torch
import torch
from host_stops import host_stops
from small_models import Side, flat, pickled, sgd
from tersum.torch._frameworks.fsdp1 import gradients as fsdp1
from tersum.torch._gradients.rules import Choice
from torch import nn
from torch.distributed.fsdp import CPUOffload, FullyShardedDataParallel, MixedPrecision
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.optim import _apply_optimizer_in_backward

pytestmark = pytest.mark.long(on="gpus")

LEAN, LAYERS = "preset:lean", 16
LAYER_BYTES = 48 * 48 * 4
OUT_OF_TURN = [*range(0, LAYERS, 2), *range(1, LAYERS - 2, 2)]  # One layer is unused.
OFFLOAD = {"cpu_offload": CPUOffload(offload_params=True)}


class Stack(nn.Module):
    def __init__(self, order=range(LAYERS)):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(48, 48, bias=False) for _ in range(LAYERS))
        self.order = order

    def forward(self, x):
        for index in self.order:
            x = x + self.layers[index](x) / 4
        return x[:, :4]


def wrap(side, spec, net=None, window=8, small=2, **options):
    """window, small: the limits for gradients in flight and for a small module, in layers."""
    warnings.filterwarnings("ignore", module="torch")
    model = FullyShardedDataParallel(
        net or Stack(),
        process_group=side.group,
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        device_id=side.device,
        **options,
    )
    limits = {"_WINDOW_BYTES": window, "_SHARED_BYTES": window // 2, "_SMALL_BYTES": small}
    with mock.patch.multiple(fsdp1, **{name: n * LAYER_BYTES for name, n in limits.items()}):
        if side.is_ours and spec:
            tersum.torch.compress(model, spec)
    return model


def watched_pass(side, model):
    """Returns the host's stops, the most gradients that were alive, and where they were."""
    storages, alive, places = weakref.WeakSet(), [], set()

    def note(tensors):
        storages.add(tensors[0].untyped_storage())
        alive.append(len(storages))
        places.add(tensors[0].device.type)

    with host_stops(note) as stops:
        side.loss(model, 0).backward()
    assert not storages
    return len(stops), max(alive), places


def counts(side):
    model = wrap(side, LEAN, window=32)
    assert watched_pass(side, model)[0] == 1
    assert tersum.torch.statistics(model)["slices"] == 2  # one for each rank
    for spec, order in (LEAN, range(LAYERS)), (LEAN, OUT_OF_TURN), ("qint+ef", range(LAYERS)):
        model = wrap(side, spec, Stack(order))
        stops, alive, _ = watched_pass(side, model)
        assert stops <= 5 and alive <= 9, (spec, stops, alive)
        assert tersum.torch.statistics(model)["steps"] == 1
    assert watched_pass(side, wrap(side, LEAN, window=1, small=0))[1] <= 2


def offload(side):
    for small in 0, 2:
        for spec, place in (LEAN, side.device.type), ("qint+ef", "cpu"):
            plain, offloaded = (wrap(side, spec, small=small, **more) for more in ({}, OFFLOAD))
            watched_pass(side, plain)
            assert watched_pass(side, offloaded)[2] == {place}
            gradients = (flat(p.grad for p in one.parameters()) for one in (plain, offloaded))
            assert torch.equal(*gradients)


def like_gloo(rank):
    half = MixedPrecision(param_dtype=torch.bfloat16, keep_low_precision_grads=True)
    for order, options in (OUT_OF_TURN, {}), ([0, 1, 0, 2], {"mixed_precision": half}):
        results = []
        for side in Side(rank, False), Side(rank):
            model = wrap(side, "none", Stack(order), **options)
            for step in range(2):
                side.loss(model, step).backward()
            results.append(flat(p.grad for p in model.parameters() if p.grad is not None))
        assert torch.equal(*results)
    results = []
    for side in Side(rank, False), Side(rank):
        model = wrap(side, "none", use_orig_params=True)
        _apply_optimizer_in_backward(torch.optim.SGD, model.parameters(), {"lr": 0.1}, False)
        for step in range(2):
            side.loss(model, step).backward()
        results.append(flat(model.parameters()))
    assert torch.equal(*results) and tersum.torch.statistics(model)["steps"] == 2


def sharing_changes_neither_bits_nor_state(side):
    apart, shared, resumed = (wrap(side, LEAN, Stack(OUT_OF_TURN), small=n) for n in (0, 2, 2))
    for model in apart, shared:
        side.train(model, sgd(model), range(2))
    state, other = (pickled(tersum.torch.state_dict(one)) for one in (apart, shared))
    sizes = (
        {name: len(part) for name, part in next(iter(one["exchange"].values())).items()}
        for one in (state, other)
    )
    assert next(sizes) == next(sizes)
    resumed.load_state_dict(apart.state_dict())
    tersum.torch.load_state_dict(resumed, state)
    right, *others = (side.train(one, sgd(one), [2]) for one in (apart, shared, resumed))
    assert all(torch.equal(one, right) for one in others)


def all_checks(rank):
    side = Side(rank)
    counts(side)
    if rank.device.type != "cpu":  # FSDP pins memory for it.
        offload(side)
    like_gloo(rank)
    sharing_changes_neither_bits_nor_state(side)


@pytest.mark.long
def test_counts_memory_offload_and_bits(job, device):
    job(all_checks, backend="simnccl" if device == "simgpu" else "tersum")


def seen_by_hooks(rank, weights):
    """Returns the weights that the program's own hooks see, and the compiled model's output."""
    side = Side(rank)
    model = wrap(side, None, Stack(range(3)), use_orig_params=True)
    reducer = tersum.torch.compress(model, "none", weights=weights)
    optimizer, seen = sgd(model), []

    def look(module, _):
        if isinstance(module, nn.Linear):
            seen.append(module.weight.detach().clone())

    for module in model.modules():
        module._forward_pre_hooks.clear()
    with nn.modules.module.register_module_forward_pre_hook(look):
        side.train(model, optimizer, range(3))
    seen.append(side.loss(torch.compile(model, backend="eager"), 3).detach())
    reducer.close()
    assert not any("_pre_forward_unshard" in name for name in tersum.torch.patches())
    return flat(seen)


def hooks(rank):
    assert torch.equal(*(seen_by_hooks(rank, weights) for weights in ("none", "delta")))


def test_weights_have_arrived_before_any_hook_runs(job, device):
    job(hooks, backend="simnccl" if device == "simgpu" else "tersum", hosts="ab")


@pytest.mark.parametrize(
    ("compressor", "rules", "variables", "can_keep_state"),
    [
        ("", "", {}, False),
        (LEAN, "*.bias=none; head=qint:bits=8;", {}, False),
        (LEAN, "head=qint:bits=8+ef", {}, True),
        ("powersgd:rank=2", "", {}, True),
        ("", "", {"TERSUM_COMPRESSOR": "preset:small"}, True),
        (LEAN, "", {"TERSUM_COMPRESSOR": "preset:small"}, False),
        (LEAN, "", {"TERSUM_COMPRESSOR_RULES": "head=topk+ef"}, True),
    ],
)
def test_a_choice_tells_whether_it_can_keep_state(
    monkeypatch, compressor, rules, variables, can_keep_state
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert Choice(compressor, rules).can_keep_state == can_keep_state
