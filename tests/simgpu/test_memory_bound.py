"""TERSUM_AUTO's estimate of a GPU's memory is an upper bound, whatever the model."""

import importlib.util

import pytest
import torch
import torch.distributed as dist
from memory_rank import Setup, measure
from rank_processes import preload
from tersum.torch import _groups
from tersum.torch._counters import Counters, Hosts
from tersum.torch._gradients.pieces import Piece, PieceSums
from tersum.torch._gradients.rules import Choice
from tersum.torch._launcher import memory, sizes
from tersum.torch._launcher.choices import Choices, Facts
from tersum.torch._weights.delta import Deltas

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
    found = sizes.of(model, is_trained=True)
    facts = facts_of(found.gradients, found.weights, hosts, rank.size // hosts)
    return library, tensors, memory.gpu_bytes(facts, Choices(*setup[1:4]))


@pytest.mark.soak(but=["usual-zero3"])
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


@pytest.mark.soak(only=["3-dtype1-preset:lean", "3-dtype1-preset:muon"])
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
        assert bound / 2 < taken <= bound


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
    found, chosen = sizes.of(model, is_trained=True), Choices(*setup[1:4])
    facts = facts._replace(gradients=found.gradients, weights=found.weights)
    of_library = memory._library_bytes(facts, chosen, budget)
    return library, tensors, of_library, memory._buffer_bytes(facts, chosen, budget) - of_library


@pytest.mark.soak(but=["fsdp2-fp32", "zero3-bf16"])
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
