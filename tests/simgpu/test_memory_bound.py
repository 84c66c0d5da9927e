"""TERSUM_AUTO's estimate of a GPU's memory is an upper bound, and leaves room for real jobs."""

import importlib.util
import types

import pytest
import torch
from memory_rank import Setup, measure
from rank_processes import preload
from tersum.torch._launcher import memory, sizes
from tersum.torch._launcher.choices import Choices, Facts

preload("deepspeed.runtime.zero.stage3", "deepspeed.runtime.zero.muon.muon_optimizer")
preload("deepspeed.module_inject.auto_ep_layer")

MIB = 1 << 20
LEAN, RESIDUALS = "preset:lean", "preset:small"
# With an eighth of the usual sizes, a model of width 512 has more gradients than may be in flight.
EIGHTH = {"TERSUM_DEVICE_SLICE_BYTES": "2M", "TERSUM_DEVICE_CREDIT_BYTES": "8M"}
CASES = {
    "usual-zero3": ("aabb", Setup("zero3", LEAN, "delta:share=gpu", "local:share=gpu", 128)),
    "usual-fsdp2": ("aabb", Setup("fsdp2", "none", "delta")),
    "usual-one-host": ("aa", Setup("ddp")),
    "usual-one-host-fsdp2": ("aa", Setup("fsdp2")),
    "ddp": ("aabb", Setup("ddp", width=512)),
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


def llama(width, inner, layers, is_tied=False):
    """Returns the number of elements of each parameter of a Llama 3."""
    square, words = width * width, 128_256 * width
    layer = [square, square // 4, square // 4, square, *[width * inner] * 3, width, width]
    return [words, *layer * layers, width, *([] if is_tied else [words])]


@pytest.mark.parametrize("stage", [2, 3])
@pytest.mark.parametrize(
    ("counts", "bucket", "mib"),
    [
        (llama(2048, 8192, 16, is_tied=True), 2048**2, 24_564),
        (llama(4096, 14_336, 32), 4096**2, 81_559),
        (llama(4096, 14_336, 32), 500_000_000, 81_559),
        (llama(8192, 28_672, 80), 8192**2, 81_559),
    ],
    ids=["1B", "8B", "8B-default-bucket", "70B"],
)
def test_real_models_fit_with_the_trainers_settings(stage, counts, bucket, mib):
    engine = types.SimpleNamespace(
        zero_optimization_stage=lambda: stage,
        zero_reduce_bucket_size=lambda: bucket,
        get_data_types=lambda: (torch.bfloat16, torch.bfloat16),
        communication_data_type=torch.bfloat16,
    )
    held, locally = sizes._held_by_zero(engine, counts)
    size = 2 * sum(counts)
    gradients = sizes.GradientSizes(sum(counts), size, True, True, held=held, held_locally=locally)
    facts = facts_of(gradients, sizes.WeightSizes(size, size, 2, 2, [], False), 4, 8)
    needed = memory.gpu_bytes(facts, Choices(LEAN, "delta", "local"))
    assert 2 * max(counts) < needed <= memory._OF_GPU * mib * MIB
