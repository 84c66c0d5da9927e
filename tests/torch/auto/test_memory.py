"""What TERSUM_AUTO would take of a GPU for real models. They lie on the meta device."""

import types

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch._attach import sizes
from tersum.torch._attach.estimates import choices, memory
from tersum.torch._attach.estimates.choices import Choices, Facts
from tersum.torch._attach.kinds import kind_of
from tersum.torch._frameworks.zero import attach as deepspeed
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

LEAN, BF16, FP32 = "preset:lean", torch.bfloat16, torch.float32
CARDS = 24e9, 42.4e9, 85e9
# The width, the inner width, the number of layers, and that of words.
MODELS = {"1B": (2048, 8192, 16, 128_256), "8B": (4096, 12_288, 36, 151_936)}
MODELS["70B"] = 8192, 28_672, 80, 128_256
LAYOUTS = (2, 2), (2, 8), (8, 8)  # hosts, and GPUs in each


def shapes_of(name):
    """Returns the shapes of the embedding, of each layer, and of the head."""
    width, inner, layers, words = MODELS[name]
    layer = [(2 * width + 2048, width), *[(inner, width)] * 3, (width,)]
    return [[(words, width)], *[layer] * layers, [(words, width)]]


def fsdp_facts(name, hosts, gpus, reduced, is_hybrid):
    dist.init_process_group("fake", rank=0, world_size=hosts * gpus, store=FakeStore())
    shape = (hosts, gpus) if is_hybrid else (hosts * gpus,)
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("copy", "shard")[-len(shape) :])
    units = shapes_of(name)[:3] + shapes_of(name)[-1:]  # More layers would take too long.
    model = nn.Sequential(
        *(nn.ParameterList(torch.empty(one, device="meta") for one in unit) for unit in units)
    )
    for index, unit in enumerate(model):
        model[index] = fully_shard(
            nn.Sequential(unit), mesh=mesh, mp_policy=MixedPrecisionPolicy(BF16, reduced)
        )
    found = kind_of(fully_shard(model, mesh=mesh)).sizes()
    dist.destroy_process_group()
    gradients = found.gradients._replace(on_gpus=True)
    if is_hybrid:
        return Facts(hosts, hosts, gradients, None, 1, gpus, False, gpus, shards=gpus)
    return Facts(hosts, hosts * gpus, gradients, found.weights, 1, gpus, False, gpus)


def zero_facts(name, hosts, gpus, stage, bucket, sent=BF16, summed=BF16):
    counts = [torch.Size(one).numel() for unit in shapes_of(name) for one in unit]
    engine = types.SimpleNamespace(
        zero_optimization_stage=lambda: stage,
        zero_reduce_bucket_size=lambda: bucket,
        get_data_types=lambda: (BF16, summed),
        communication_data_type=sent,
        seq_dp_world_size=hosts * gpus,
        optimizer=types.SimpleNamespace(contiguous_gradients=True),
    )
    (held, locally), size = deepspeed._held_by_zero(engine, counts), 2 * sum(counts)
    gradients = sizes.GradientSizes(sum(counts), size, True, True, held=held, held_locally=locally)
    gradients = gradients._replace(without_window=deepspeed._converted_by_zero(engine, counts))
    weights = sizes.WeightSizes(size, size, 2, 2, [], False)
    return Facts(hosts, hosts * gpus, gradients, weights, 4, gpus, True, gpus)


def require_all_choices(facts):
    for card in CARDS:
        facts = facts._replace(gpu_room=memory._OF_GPU * card)
        offers = choices.offers(facts, LEAN, Choices())
        assert offers[-1][:2] == (LEAN, "none" if facts.weights is None else "delta")
        assert not any(memory.shortage(facts, one, offers[0]) for one in offers)
        assert memory.gpu_bytes(facts, offers[-1]) <= 1e9
        with_weights = offers[-1]._replace(accumulation="none")
        assert memory.budget_for(facts, with_weights) == memory.USUAL


def with_fsdp(_):
    for name in MODELS:
        for layout in LAYOUTS:
            for reduced, is_hybrid in (BF16, False), (FP32, False), (FP32, True):
                require_all_choices(fsdp_facts(name, *layout, reduced, is_hybrid))


def test_fsdp2_and_hsdp_fit_a_gigabyte_on_every_card():
    run_ranks(with_fsdp, ranks=1, backend=None)


@pytest.mark.parametrize("stage", [2, 3])
@pytest.mark.parametrize("name", MODELS)
def test_zero_fits_a_gigabyte_with_any_bucket(name, stage):
    for layout in LAYOUTS:
        for bucket in 1, MODELS[name][0] ** 2, 500_000_000:
            require_all_choices(zero_facts(name, *layout, stage, bucket))


@pytest.mark.parametrize(("sent", "summed"), [(FP32, FP32), (BF16, FP32), (FP32, BF16)])
def test_so_does_zero3_if_it_converts_gradients(sent, summed):
    for name in MODELS:
        for bucket in MODELS[name][0] ** 2, 500_000_000:
            require_all_choices(zero_facts(name, 2, 2, 3, bucket, sent, summed))


def test_a_reference_model_that_runs_first_leaves_room_for_the_trained_one():
    facts = zero_facts("8B", 2, 8, 3, 500_000_000)._replace(gpu_room=memory._OF_GPU * CARDS[0])
    first = facts._replace(gpu_room=memory.room_before_training(facts))
    weights = memory.with_shares_on_gpu(first, choices.ONLY_WEIGHTS, Choices())
    assert not memory.shortage(first, weights, choices.PLAIN)
    facts = facts._replace(gpu_room=facts.gpu_room - memory.gpu_bytes(first, weights))
    assert memory.budget_for(facts, Choices(LEAN, "delta", "none")) == memory.USUAL
