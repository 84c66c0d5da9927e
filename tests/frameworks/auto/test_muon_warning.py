"""A line says when Muon gets gradients with few bits, and names the preset for it."""

import logging
import types

import pytest
import tersum.torch
import torch
from engines import engine_of
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from unchanged import LEAN, TAKEN, Net, batch, flat, run, wrapped

WARNING = "Warning: Muon learns more slowly with fewer than 8 bits. preset:muon avoids that"


def muon_beside_adamw(net):
    if not hasattr(torch.optim, "Muon"):
        return [tersum.torch.MuonAdamW(net)]
    hidden, rest = tersum.torch.split_for_muon(net)
    return [torch.optim.Muon(hidden.values()), torch.optim.AdamW(rest.values())]


class Both(torch.optim.Optimizer):
    """Holds other optimizers, as the chained ones of several trainers do."""

    def __init__(self, net):
        super().__init__(net.parameters(), {})
        self.inner = muon_beside_adamw(net)


class ByName(torch.optim.Optimizer):
    """Holds them in a dict inside another object."""

    def __init__(self, net):
        super().__init__(net.parameters(), {})
        self.parts = types.SimpleNamespace(by_name=dict(enumerate(muon_beside_adamw(net))))


def partitioned(net):
    hidden = tersum.torch.split_for_muon(net)[0].values()
    return [ZeroRedundancyOptimizer(list(hidden), type("MuonLike", (torch.optim.SGD,), {}))]


OPTIMIZERS = {
    "torch": muon_beside_adamw,
    "ours": lambda net: [tersum.torch.MuonAdamW(net)],
    "late": muon_beside_adamw,
    "adamw": lambda net: [torch.optim.AdamW(net.parameters())],
    "no matrices": lambda net: [tersum.torch.MuonAdamW(net, adamw="*")],
    "chained": lambda net: [Both(net)],
    "by name": lambda net: [ByName(net)],
    "partitioned": partitioned,
}


def train(rank, kind, name):
    net = Net()
    if kind == "blocks":
        mesh = torch.distributed.init_device_mesh("cpu", (2,))
        for block in net.layers:
            fully_shard(block, mesh=mesh)
    model = net if kind == "blocks" else wrapped(kind, net)
    if name == "late":
        model(batch(9)).backward()
    optimizers = OPTIMIZERS[name](net)
    for number in range(2):
        model(batch(number)).backward()
        for optimizer in optimizers:
            optimizer.step()


@pytest.mark.parametrize(
    ("kind", "name", "spec", "count"),
    [
        ("ddp", "torch", LEAN, 1),
        ("fsdp2", "ours", "preset:tune", 1),
        ("blocks", "ours", LEAN, 1),
        ("fsdp2", "late", LEAN, 1),
        ("ddp", "adamw", LEAN, 0),
        ("fsdp2", "ours", "preset:muon", 0),
        ("fsdp2", "ours", "none", 0),
    ],
)
def test_the_variable_warns_once_and_keeps_the_spec(kind, name, spec, count):
    said = run(train, kind, name, auto=spec).said
    assert TAKEN in said and said.count(WARNING) == said.count("Muon") == count
    assert spec == "none" or f"with {spec} on 2 hosts" in said


def train_engine(rank):
    torch.compiler.set_stance("force_eager")  # DeepSpeed would compile its Muon for 20 s.
    options = {"lr": 0.01, "torch_adam": True}  # Its own Adam takes two CPU-minutes to compile.
    engine = engine_of(Net(), 2, optimizer={"type": "Muon", "params": options})
    for number in range(3):
        engine.backward(engine(batch(number)))
        engine.step()
    return flat(engine)


def test_deepspeeds_muon_gets_the_warning_and_its_preset_stays_nearer_to_plain():
    plain = run(train_engine).results[0]
    lean, wide = (run(train_engine, auto=spec) for spec in (LEAN, "preset:muon"))
    assert lean.said.count(WARNING) == 1 and TAKEN in wide.said and "Muon" not in wide.said
    errors = [(one.results[0] - plain).norm() for one in (lean, wide)]
    assert errors[1] < 0.7 * errors[0] and torch.equal(*wide.results)


CALLS = [
    ("torch", LEAN, None, True),
    ("chained", "preset:small", None, True),
    ("by name", LEAN, None, True),
    ("partitioned", "powersgd+ef", None, True),
    ("ours", "none", {"layers.0.*": "topk:ratio=0.01+ef"}, True),
    ("ours", LEAN, {"*st.*": "preset:muon", "layers.*": "preset:safe"}, False),
    ("ours", "bf16", None, False),
    ("ours", "none+lossless", None, False),
    ("no matrices", LEAN, None, False),
]


def compress_in_all_ways(rank):
    log, found = logging.getLogger("tersum.torch"), []
    for name, spec, rules, _ in CALLS:
        said, net = [], Net()
        log.addFilter(said.append)
        tersum.torch.compress(wrapped("ddp", net), spec, rules, optimizer=OPTIMIZERS[name](net))
        log.removeFilter(said.append)
        found.append([one.getMessage() for one in said] == [f"tersum: {WARNING}"])
    return found


def test_compress_warns_where_the_matrices_of_muon_get_few_bits():
    first, second = run(compress_in_all_ways).results
    assert first == [warns for *_, warns in CALLS] and not any(second)
