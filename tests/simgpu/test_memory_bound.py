"""TERSUM_AUTO's estimate of a GPU's memory is an upper bound, whatever the model."""

import gc
import importlib.util
import os
import re

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from memory_rank import Setup, measure
from rank_processes import preload
from tersum._exchange.sizes import Load, sizes_of
from tersum.torch import _groups
from tersum.torch._attach import sizes
from tersum.torch._attach.driver.survey import Survey
from tersum.torch._attach.estimates import memory
from tersum.torch._attach.estimates.choices import Choices, Facts
from tersum.torch._attach.estimates.plans import Plan
from tersum.torch._attach.kinds import kind_of
from tersum.torch._attach.lines import report
from tersum.torch._counters import Counters, Hosts
from tersum.torch._gradients.exchange import Declared, Exchange
from tersum.torch._gradients.pieces import Piece, PieceSums
from tersum.torch._gradients.rules import Choice
from tersum.torch._votes import Voters
from tersum.torch._weights.delta import Deltas
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

pytestmark = pytest.mark.long

preload("deepspeed.runtime.zero.stage3", "deepspeed.runtime.zero.muon.muon_optimizer")
preload("deepspeed.module_inject.auto_ep_layer")

MIB = 1 << 20
LEAN, MUON, RESIDUALS = "preset:lean", "preset:muon", "preset:small"
# With an eighth of the usual sizes, a model of width 512 has more gradients than may be in flight.
EIGHTH = {"TERSUM_DEVICE_SLICE_BYTES": "2M", "TERSUM_DEVICE_CREDIT_BYTES": "8M"}
CASES = {
    "usual-zero3": ("aabb", Setup("zero3", LEAN, "delta:share=gpu", "local:share=gpu", 128)),
    "usual-fsdp2": ("aabb", Setup("fsdp2", "none", "delta")),
    "usual-one-host": ("aa", Setup("ddp")),
    "usual-one-host-fsdp2": ("aa", Setup("fsdp2")),
    "ddp": ("aabb", Setup("ddp", width=512)),
    "ddp-wide-on-three-hosts": ("abc", Setup("ddp", is_wide=True)),
    "ddp-muon": ("aabb", Setup("ddp", MUON, width=512)),
    "ddp-muon-alone": ("ab", Setup("ddp", MUON, width=512)),
    "ddp-residuals": ("ab", Setup("ddp", RESIDUALS, width=512)),
    "ddp-momentum": ("ab", Setup("ddp", "qint+ef+momentum=0.9", is_wide=True)),
    "ddp-powersgd": ("ab", Setup("ddp", "powersgd+ef")),
    "fsdp2-residuals": ("ab", Setup("fsdp2", RESIDUALS, "delta", width=512)),
    "fsdp1": ("aabb", Setup("fsdp1", LEAN, "delta", width=512)),
    "hsdp": ("aabb", Setup("hsdp")),
    "zero1-wide": ("ab", Setup("zero1", LEAN, "delta", is_wide=True)),
    "zero2-wide": ("ab", Setup("zero2", is_wide=True)),
    "zero2-large-bucket": ("ab", Setup("zero2", width=512, bucket=500_000_000)),
    "zero3-wide": ("ab", Setup("zero3", is_wide=True)),
    "zero3-local": ("ab", Setup("zero3", LEAN, "delta", "local", 512)),
}


def facts_of(gradients, weights, hosts, gpus):
    return Facts(hosts, hosts * gpus, gradients, weights, 4, gpus, fewest_ranks_on_host=gpus)


def measured_and_estimated(rank, setup, hosts):
    """Returns the bytes in the library and in PyTorch's allocator, and the bound of their sum."""
    model, library, tensors = measure(rank, setup)
    found = kind_of(model).sizes()
    facts = facts_of(found.gradients, found.weights, hosts, rank.size // hosts)
    return library, tensors, memory.gpu_bytes(facts, Choices(*setup[1:4]))


@pytest.mark.ci(only=["usual-zero3"])
@pytest.mark.parametrize("case", CASES)
def test_a_gpu_holds_less_than_the_estimate(job, case):
    hosts, setup = CASES[case]
    if setup.entry.startswith("zero") and not importlib.util.find_spec("deepspeed"):
        pytest.skip("needs DeepSpeed")
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0", "LOCAL_RANK": "0"}
    environment.update({} if case.startswith("usual") else EIGHTH)
    options = {"hosts": hosts, "backend": "simnccl", "environment": environment, "timeout": 600}
    ranks = job(measured_and_estimated, setup, len(set(hosts)), **options)
    library, tensors, estimate = max(ranks, key=sum)
    print(f"{case}: {library / MIB:.1f} + {tensors / MIB:.1f} of {estimate / MIB:.1f} MiB")
    assert library + tensors <= estimate <= 2 * (library + tensors) + 64 * MIB


def buffers_taken(rank, cases):
    """Returns the bytes of the GPU that the exchanges of each load take, on new connections."""
    found = []
    for spec, dtype, has_owners, exchanges in cases:
        backend, size = _groups.join(dist.group.WORLD, f"case {len(found)}"), 1 << 26
        declared = [Declared("g", (rank.size * size,), dtype, 0)]
        if has_owners:
            declared = [Declared(f"g{at}", (size,), dtype, 0, at) for at in range(rank.size)]
        before = torch.simgpu.ledger().device
        KEPT.extend(Exchange(backend, Choice.of(spec), rank.device) for _ in range(exchanges))
        for exchange in KEPT[-exchanges:]:
            exchange.plan(declared)
        found.append(torch.simgpu.ledger().device - before)
    return found


KEPT = []  # Nothing may be freed while the next load is measured.


@pytest.mark.ci(only=["aabb"])
@pytest.mark.parametrize("hosts", ["ab", "abc", "aabb", "aabbcc", "aab"])
def test_the_library_knows_its_buffers_within_a_tenth(job, hosts):
    cases = [(LEAN, torch.bfloat16, True, 3), (LEAN, torch.float32, True, 1)]
    cases += [(LEAN, torch.bfloat16, False, 1), (MUON, torch.bfloat16, False, 3)]
    cases += [("none", torch.bfloat16, True, 3), ("none", torch.float32, False, 1)]
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0"}
    ranks = job(buffers_taken, cases, hosts=hosts, backend="simnccl", environment=environment)
    counts, wrong = tuple(map(hosts.count, sorted(set(hosts)))), []
    for (spec, dtype, has_owners, exchanges), taken in zip(cases, map(max, zip(*ranks))):
        elements = exchanges * len(hosts) << 26
        load = Load(counts, 0, 0, spec, elements, elements * dtype.itemsize, exchanges, has_owners)
        bound = sizes_of(load).exchange_bytes
        print(f"{load}: {taken / MIB:.1f} of {bound / MIB:.1f} MiB")
        wrong += [load] * (not taken <= bound <= (1.2 if hosts == "aab" else 1.1) * taken + 4 * MIB)
    assert not wrong


def taken_at_the_setup(rank, dtype, hosts, spec):
    """The library takes all its buffers when it plans, so no gradient need exist."""
    group, size, found = dist.group.WORLD, 1 << 27, []
    backend, seats = _groups.backend_of(group), rank.size // hosts

    def planned(backend, its_spec, **options):
        pieces = [Piece("w", at * size, (size,), dtype, at) for at in range(backend.size())]
        return PieceSums("w", backend, Choice(its_spec, ";"), pieces, ["w"], rank.device, **options)

    kept = [planned(backend, spec), Deltas(group, Hosts(), Counters(), {"w": MIB}, rank.device)]
    found.append(torch.simgpu.ledger().device - torch.accelerator.memory_reserved())
    first = rank.rank - rank.rank % seats
    kept.append(planned(backend.apart([*range(first, first + seats)]), "none", sums_on_gpus=True))
    return *found, torch.simgpu.ledger().device - torch.accelerator.memory_reserved()


@pytest.mark.parametrize("spec", [LEAN, MUON])
@pytest.mark.parametrize(("hosts", "dtype"), [(2, torch.bfloat16), (3, torch.float32)])
def test_the_library_keeps_to_its_bound_for_a_large_model(job, hosts, dtype, spec):
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0"}
    options = {"hosts": "aabbcc"[: 2 * hosts], "backend": "simnccl", "environment": environment}
    ranks = job(taken_at_the_setup, dtype, hosts, spec, **options)
    gradients = sizes.GradientSizes(1 << 33, dtype.itemsize << 33, True, True)
    facts = facts_of(gradients, sizes.WeightSizes(1 << 34, 1 << 34, 2, 2, [], False), hosts, 2)
    for accumulation, taken in zip(("none", "local"), map(max, zip(*ranks))):
        bound = memory._library_bytes(facts, Choices(spec, "delta", accumulation), memory.USUAL)
        print(f"{accumulation}: {taken / MIB:.0f} of {bound / MIB:.0f} MiB")
        assert bound / 1.2 < taken <= bound  # Slices that fuse gradients of fp32 would take more.


class Experts(nn.Module):
    """Its matrix may be cut along a dimension of a mesh, as for tensor or expert parallelism."""

    def __init__(self, mesh, device):
        super().__init__()
        values = torch.zeros(8 if mesh is None else 4, 512, 512, device=device)
        if mesh is not None:
            values = DTensor.from_local(values, mesh, [Shard(0)], run_check=False)
        self.w = nn.Parameter(values)


def with_meshes(way, device):
    """The last dimension of the grid lies inside a host, or with "-across" between the hosts."""
    os.environ["LOCAL_RANK"] = str(device.index)
    world = dist.init_device_mesh(device.type, (4,))
    grid = dist.init_device_mesh(device.type, (2, 2), mesh_dim_names=("fsdp", "inner"))
    if way == "hsdp-across":
        grid = dist.DeviceMesh(device.type, [[0, 2], [1, 3]], mesh_dim_names=("copy", "shard"))
    inner = grid["inner"] if way in ("tensor", "experts") else None
    model = nn.Sequential(*(Experts(inner, device) for _ in range(3)))
    model.append(Experts(inner if way == "tensor" else None, device))
    mesh = grid["fsdp"] if inner is not None else world if way == "plain" else grid
    for module in model[:3]:
        fully_shard(module, mesh=mesh)
    return fully_shard(model, mesh=world if way == "experts" else mesh)


def announced_and_taken(rank, ways):
    """Returns the bytes that the lines name for a host, and this GPU's expected and taken ones."""
    chosen, kept, announced, expected = Choices(LEAN, "delta:share=gpu", "none"), [], 0, 0
    for way in ways:
        model = with_meshes(way, rank.device)
        survey = Survey(
            Voters(kind_of(model).voting_groups(), rank.device), model, kind_of(model).sizes()
        )
        for line in report._weights_line(Plan(survey.findings(), chosen)):
            announced += 1e6 * float(re.search(r"(\S+) MB cache per host in GPU memory", line)[1])
        expected += memory.shares_on_gpu(survey.facts, chosen)
        kept.append(model)
    taken = []
    for weights in "delta", "delta:share=gpu":
        reducers = [tersum.torch.compress(one, LEAN, weights=weights) for one in kept]
        taken.append(torch.simgpu.ledger().device - torch.accelerator.memory_reserved())
        if weights == "delta":  # A pinned share needs one round more in the GPU's buffers.
            gathers = [one for one in gc.get_objects() if type(one) is Deltas and one._gathers]
            taken[0] -= sum(one.rounds().round_bytes for one in gathers)
        for reducer in reducers:
            reducer.close()
    return announced, expected, taken[1] - taken[0]


@pytest.mark.ci(only=["experts"])
@pytest.mark.parametrize("ways", ["tensor", "experts", "hsdp", "hsdp-across", "plain tensor"])
def test_the_first_lines_name_the_shares_that_the_gpus_hold(job, ways):
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0"}
    options = {"hosts": "aabb", "backend": "simnccl", "environment": environment}
    (announced, expected, first), (_, _, second), *_ = job(
        announced_and_taken, ways.split(), **options
    )
    assert (first > 0) == (ways != "hsdp")  # There the shards lie inside a host.
    assert expected == pytest.approx(first, rel=0.02)
    assert announced == pytest.approx(first + second, rel=0.02)


# The embedding and the head have ten times the 7 * 256**2 elements of a layer.
LARGE = {"weights": "delta", "words": 70}
WITH_LARGE_EMBEDDING = {
    "fsdp2-bf16": Setup("fsdp2", **LARGE),
    "fsdp2-fp32": Setup("fsdp2", is_wide=True, **LARGE),
    "fsdp2-muon": Setup("fsdp2", MUON, **LARGE),
    "fsdp2-local": Setup("fsdp2", accumulation="local", **LARGE),
    "fsdp1-bf16": Setup("fsdp1", **LARGE),
    "fsdp1-fp32": Setup("fsdp1", is_wide=True, **LARGE),
    "hsdp-bf16": Setup("hsdp", words=70),
    "hsdp-fp32": Setup("hsdp", is_wide=True, words=70),
    "zero2-bf16": Setup("zero2", bucket=10**7, **LARGE),
    "zero2-muon": Setup("zero2", MUON, bucket=10**7, **LARGE),
    "zero2-fp32": Setup("zero2", is_fp32=True, **LARGE),
    "zero3-bf16": Setup("zero3", bucket=10**7, **LARGE),
    "zero3-fp32": Setup("zero3", is_fp32=True, **LARGE),
    "zero3-converted": Setup("zero3", is_wide=True, **LARGE),
    "zero3-converted-in-bucket": Setup("zero3", is_wide=True, bucket=6 * 10**6, **LARGE),
    "zero3-wide-sums": Setup("zero3", sums_in_fp32=True, **LARGE),
    "zero3-local": Setup("zero3", accumulation="local", **LARGE),
}


def measured_with_the_least_budget(rank, setup):
    """Returns the bytes in the library and in PyTorch's allocator, and the bound of each."""
    facts = facts_of(sizes.GradientSizes(0, 0, True, True), None, 2, 2)
    *_, budget = memory._budgets(facts)
    model, library, tensors = measure(rank, setup, budget)
    found, chosen = kind_of(model).sizes(), Choices(*setup[1:4])
    facts = facts._replace(gradients=found.gradients, weights=found.weights)
    of_library = memory._library_bytes(facts, chosen, budget)
    return library, tensors, of_library, memory._buffer_bytes(facts, chosen, budget) - of_library


@pytest.mark.parametrize("case", WITH_LARGE_EMBEDDING)
def test_a_large_embedding_does_not_raise_the_peak(job, case):
    setup = WITH_LARGE_EMBEDDING[case]
    if setup.entry.startswith("zero") and not importlib.util.find_spec("deepspeed"):
        pytest.skip("needs DeepSpeed")
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0", "LOCAL_RANK": "0"}
    options = {"hosts": "aabb", "backend": "simnccl", "environment": environment, "timeout": 600}
    ranks = job(measured_with_the_least_budget, setup, **options)
    library, tensors, of_library, of_tensors = (max(one) / MIB for one in zip(*ranks))
    print(f"{case}: {library:.1f} of {of_library:.1f}, and {tensors:.1f} of {of_tensors:.1f} MiB")
    assert library <= of_library
    assert tensors <= of_tensors < 2 * setup.words * setup.width**2 / MIB
