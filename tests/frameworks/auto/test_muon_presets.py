"""Presets send 8 bits for Muon. A spec that names few bits stays, and gets a warning."""

import copy
import logging
import types

import pytest
import tersum.torch
import torch
from engines import engine_of
from patched import added_patches
from ports import free_port
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from unchanged import LEAN, TAKEN, Net, batch, flat, run, wrapped

pytestmark = pytest.mark.long

WARNING = "Warning: Muon learns more slowly with fewer than 8 bits. preset:muon avoids that"
LINE = "Muon needs 8 bits, so buffers with its matrices are sent with preset:muon"
FOUR_BITS = "lean:bits=4"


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
    return flat(model)


@pytest.mark.ci(only=["ddp-torch-preset:lean-1-0"])
@pytest.mark.parametrize(
    ("kind", "name", "spec", "lines", "warnings"),
    [
        ("ddp", "torch", LEAN, 1, 0),
        ("fsdp2", "ours", "preset:tune", 1, 0),
        ("blocks", "ours", LEAN, 1, 0),
        ("fsdp2", "late", LEAN, 1, 0),
        ("ddp", "adamw", LEAN, 0, 0),
        ("fsdp2", "ours", FOUR_BITS, 0, 1),
    ],
)
def test_the_variable_follows_muon_with_one_line(kind, name, spec, lines, warnings):
    outcome = run(train, kind, name, auto=spec)
    said = outcome.said
    assert TAKEN in said and f"with {spec} on 2 hosts" in said
    assert (said.count(LINE), said.count(WARNING)) == (lines, warnings)
    if kind == "blocks":  # Each block is one buffer, which has matrices.
        wide = run(train, kind, name, auto="preset:muon")
        assert torch.equal(outcome.results[0], wide.results[0]) and "Muon" not in wide.said


def train_engine(rank):
    torch.compiler.set_stance("force_eager")  # DeepSpeed would compile its Muon for 20 s.
    options = {"lr": 0.01, "torch_adam": True}  # Its own Adam takes two CPU-minutes to compile.
    engine = engine_of(Net(), 2, optimizer={"type": "Muon", "params": options})
    for number in range(3):
        engine.backward(engine(batch(number)))
        engine.step()
    return flat(engine)


def test_deepspeeds_muon_gets_8_bits_and_stays_nearer_to_plain():
    plain = run(train_engine).results[0]
    lean, four = (run(train_engine, auto=spec) for spec in (LEAN, FOUR_BITS))
    assert lean.said.count(LINE) == four.said.count(WARNING) == 1 and WARNING not in lean.said
    errors = [(one.results[0] - plain).norm() for one in (four, lean)]
    assert errors[1] < 0.7 * errors[0] and torch.equal(*lean.results)


CALLS = [
    ("torch", LEAN, None, [LINE]),
    ("chained", "preset:small", None, [WARNING]),
    ("by name", "Preset:Tune+ef", None, [f"{LINE}+ef"]),
    ("partitioned", "powersgd+ef", None, [WARNING]),
    ("ours", "none", {"layers.0.*": "topk:ratio=0.01+ef", "layers.*": LEAN}, [LINE, WARNING]),
    ("ours", LEAN, {"*st.*": "preset:muon", "layers.*": "preset:safe"}, []),
    ("ours", "bf16", None, []),
    ("ours", "none+lossless", None, []),
    ("no matrices", LEAN, None, []),
]


def compress_in_all_ways(rank):
    log, found = logging.getLogger("tersum.torch"), []
    for name, spec, rules, _ in CALLS:
        said, net = [], Net()
        log.addFilter(said.append)
        tersum.torch.compress(wrapped("ddp", net), spec, rules, optimizer=OPTIMIZERS[name](net))
        log.removeFilter(said.append)
        found.append([one.getMessage().removeprefix("tersum: ") for one in said])
    return found


def test_compress_says_what_the_matrices_of_muon_get():
    first, second = run(compress_in_all_ways).results
    assert first == [lines for *_, lines in CALLS] and not any(second)


class OthersMuon(torch.optim.SGD):
    """Stands for a third party's class."""


def matrices_of(net):
    return [
        one for name, one in net.named_parameters() if name.endswith(("up.weight", "wn.weight"))
    ]


def gradients_of(model, number):
    model.zero_grad()
    model(batch(number)).backward()
    found = [one.grad for one in model.parameters() if one.grad is not None]
    return torch.cat([getattr(one, "_local_tensor", one).flatten() for one in found])


def gradients(kind, spec, rules=None, made_before=(), make=OthersMuon, resumes=False):
    """Returns those of three steps. Muon is made before the step with that number, or at first."""
    net = Net()
    model, found, kept = wrapped(kind, net), [], []
    matrices = matrices_of(net)
    kept += [make(matrices)] if "compress" in made_before else []
    reducer = tersum.torch.compress(model, spec, rules)
    for number in range(3):
        if resumes and number == 2:
            state = copy.deepcopy(reducer.state_dict())
            reducer.close()
            kept.clear()
            reducer = tersum.torch.compress(model, spec, rules)
            reducer.load_state_dict(state)
        kept += [make(matrices)] if number in made_before else []
        found.append(gradients_of(model, number))
    return torch.stack(found)


def follow_muon(rank, kind):
    narrow = gradients(kind, FOUR_BITS)
    rules = {"layers.*": "preset:muon"}
    if kind != "fsdp2":
        rules = {"*.up.weight": "preset:muon", "*.down.weight": "preset:muon"}
    wide = gradients(kind, FOUR_BITS, rules)
    assert not torch.equal(wide, narrow) and torch.equal(gradients(kind, LEAN), narrow)
    assert torch.equal(gradients(kind, FOUR_BITS, made_before=["compress"]), narrow)
    for made_before in ["compress"], [0]:
        assert torch.equal(gradients(kind, LEAN, made_before=made_before), wide)
    assert torch.equal(gradients(kind, "none", {"*": LEAN}, [0]), wide)
    assert torch.equal(gradients(kind, LEAN, made_before=[0, 2], resumes=True), wide)
    late = gradients(kind, LEAN, made_before=[1 + rank])  # the ranks switch together
    assert torch.equal(late, torch.cat([narrow[:2], wide[2:]]))
    halves = gradients(kind, LEAN, made_before=[0], make=lambda all: OthersMuon(all[rank::2]))
    assert torch.equal(halves, wide)
    alone = gradients(kind, LEAN, made_before=[1] * rank)  # nobody waits for a rank without one
    assert torch.equal(alone, narrow)
    assert not added_patches()


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "fsdp1"])
def test_a_preset_gives_the_bits_of_rules_for_muons_matrices(kind):
    run(follow_muon, kind)


def follow_the_variable(rank):
    return gradients("ddp", "", made_before=[0]), gradients("ddp", LEAN, made_before=[0])


def test_so_does_a_preset_in_a_variable():
    outcome = run(follow_the_variable, environment={"TERSUM_COMPRESSOR": LEAN})
    assert torch.equal(*outcome.results[0]) and outcome.said.count(LINE) == 2


def train_elastically(rank):
    found = []
    for spec in LEAN, FOUR_BITS:
        net = Net()
        optimizer = OthersMuon(net.parameters(), lr=0.1)
        job = tersum.torch.elastic(net, optimizer, listen=f"127.0.0.1:{free_port()}")
        tersum.torch.compress(net, spec)
        for number in job.steps(4):
            optimizer.zero_grad()
            net(batch(number)).backward()
            optimizer.step()
        job.close()
        found.append(flat(net))
    return found


def test_so_does_an_elastic_job():
    secret = {"TERSUM_SECRET": "of this test alone, and long enough"}
    outcome = run(train_elastically, hosts="a", environment=secret)
    assert outcome.said.count(LINE) == 1 and not torch.equal(*outcome.results[0])
