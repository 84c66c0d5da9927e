"""The sizes that TERSUM_AUTO reads from a model, and the facts on which its ranks agree."""

import ctypes
import functools
import math
import os
import re
import sys
import types
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _groups
from tersum.torch._attach.driver import survey as surveys
from tersum.torch._attach.driver.survey import Survey, host_room
from tersum.torch._attach.kinds import kind_of
from tersum.torch._counters import Counters, Hosts
from tersum.torch._votes import Voters
from tersum.torch._weights.delta import Deltas
from torch import nn
from torch.distributed import fsdp

BF16, FP32 = torch.bfloat16, torch.float32
ALL, TRAINED = 12_712, 12_680


def layers(has_frozen_bias=True):
    """Its parameters have 8192 and 128, 4096 and 32, and 256 and 8 elements."""
    model = nn.Sequential(nn.Linear(64, 128), nn.Linear(128, 32), nn.Linear(32, 8))
    model[1].bias.requires_grad_(not has_frozen_bias)
    return model


def require(found, **expected):
    assert {name: getattr(found, name) for name in expected} == pytest.approx(expected)


def fsdp2(*shape, **options):
    model, names = layers(), ("replicas", "shards")[-len(shape) :]
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=names)
    for module in model[0], model[1], model:
        fsdp.fully_shard(module, mesh=mesh, **options)
    return model


def fsdp1(strategy, **options):
    options.update(device_id=torch.device("cpu"), sharding_strategy=fsdp.ShardingStrategy[strategy])
    model, wrap = layers(False), functools.partial(fsdp.FullyShardedDataParallel, **options)
    model[0], model[1] = wrap(model[0]), wrap(model[1])
    return wrap(model)


def check_ddp():
    model = nn.parallel.DistributedDataParallel(layers())
    found = kind_of(model).sizes()
    require(found.gradients, elements=TRAINED, size=4 * TRAINED, tensors=5, small_elements=392)
    require(found.gradients, dtype="float32", is_scattered=False, on_gpus=False, held=0)
    assert found[1:] == (None, 1, None, [(dist.group.WORLD, False)])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TERSUM_COMPRESS_MIN_BYTES", "1K")
        patch.setenv("TERSUM_DEVICE_SLICE_BYTES", "2M")
        patch.setenv("TERSUM_DEVICE_CREDIT_BYTES", "3K")
        found = kind_of(model).gradients()
    require(found, small_elements=136, slice_bytes=2 << 20, credit_bytes=3 << 10)


def check_dtypes(rank):
    """The fraction that is predicted to stay uncompressed is that of the bytes which are sent."""
    from tersum.torch import compress

    for kind, dtypes, expected in (
        ("ddp", [torch.complex64] * 2, 0),
        ("ddp", [torch.float64] * 2, 1),
        ("ddp", [torch.complex128, FP32], 4 / 5),
        ("ddp", [torch.float64, BF16], 4 / 5),
        ("fsdp2", [torch.float64, FP32], 2 / 3),
    ):
        model = Powers(dtypes)
        if kind == "ddp":
            model = nn.parallel.DistributedDataParallel(model)
        else:
            for module in *model.layers, model:
                fsdp.fully_shard(module, mesh=dist.init_device_mesh("cpu", (2,)))
        found = kind_of(model).gradients()
        assert found.size == 128 * 128 * sum(dtype.itemsize for dtype in dtypes)
        assert found.small_elements / found.elements == pytest.approx(expected, abs=1e-3)
        assert found.dtype == ("bfloat16" if BF16 in dtypes else "float32")
        assert ("float64" in found.dtypes) == (expected > 0)
        reducer = compress(model, "preset:lean")
        model().backward()
        counters = reducer.statistics()
        dense = found.size if kind == "ddp" else found.size / 2  # A reduce-scatter sends half.
        saved = (counters["dense_bytes"] - counters["sent_bytes"]) / dense
        assert 0.7 * (1 - expected) <= saved <= 1 - expected, (kind, dtypes, counters)


class Powers(nn.Module):
    """Has a layer for each dtype, and returns the sum of their squared outputs."""

    def __init__(self, dtypes):
        super().__init__()
        self.dtypes = dtypes
        self.layers = nn.ModuleList(nn.Linear(128, 128, False, dtype=dtype) for dtype in dtypes)

    def forward(self):
        pairs = zip(self.layers, self.dtypes)
        return sum(net(torch.randn(128, dtype=dtype)).abs().square().sum() for net, dtype in pairs)


def test_each_gradient_counts_by_its_own_dtype():
    run_ranks(check_dtypes, backend="gloo")


def check_fsdp():
    window = 5 * 4 * 8320  # Five gradients of the largest inner module are in flight.
    found = kind_of(model := fsdp2(4)).sizes()
    require(found.gradients, elements=TRAINED, small_elements=264, is_scattered=True)
    require(found.gradients, held=window, held_locally=2 * window, is_all_reduced=False)
    require(found.weights, size=4 * ALL, trained=4 * TRAINED, gathers=2, has_replicas=False)
    found = kind_of(model).sizes(is_trained=False)
    require(found.weights, size=4 * ALL, trained=0, gathers=1, element=4)
    assert found.gradients.size == 0
    found = kind_of(fsdp2(4, mp_policy=fsdp.MixedPrecisionPolicy(BF16, BF16))).sizes()
    require(found.gradients, size=2 * TRAINED, dtype="bfloat16", small_elements=4096 + 264)
    require(found.weights, size=2 * ALL, element=2)
    found = kind_of(fsdp2(2, 2)).sizes()
    require(found.gradients, is_scattered=False, held=window + 4 * TRAINED // 2)
    assert found.weights.has_replicas

    mixed = fsdp.MixedPrecision(param_dtype=BF16, reduce_dtype=FP32)
    found = kind_of(fsdp1("FULL_SHARD", mixed_precision=mixed)).sizes()
    require(found.gradients, elements=ALL, size=4 * ALL, tensors=3, is_scattered=True, held=window)
    require(found.weights, size=2 * ALL, trained=2 * ALL, element=2, gathers=2, has_replicas=False)
    model = fsdp1("FULL_SHARD", use_orig_params=True).requires_grad_(False)
    model.module[0].weight.requires_grad_()  # The last rank has a smaller part of it.
    found = kind_of(model).sizes()
    require(found.gradients, elements=8192, tensors=1, trained_fraction=8192 / 8320)
    require(found.weights, trained=4 * 8192)
    assert kind_of(fsdp1("SHARD_GRAD_OP")).weights().gathers == 1
    found = kind_of(fsdp1("NO_SHARD")).sizes()
    require(found.gradients, elements=ALL, is_scattered=False, held=2 * window)
    assert found.weights is None


def check_survey(rank):
    """Ranks 0 and 1 share a host. The other two have one each."""
    voters, model = Voters([dist.group.WORLD]), fsdp2(4)
    own = kind_of(model).sizes()._replace(passes=[3, 4, 2, 5][rank])
    own = own._replace(gradients=own.gradients._replace(credit_bytes=[1, 7, 2, 3][rank]))
    survey = Survey(voters, model, own, [90, 80, 70, 100][rank])
    require(survey.facts, hosts=3, ranks=4, passes=2, ranks_on_host=2, fewest_ranks_on_host=1)
    require(survey.facts, gpu_room=70, shards=1, owns_step=False)
    require(survey.findings(), hosts=3, ranks_here=[2, 2, 1, 1][rank], link_rate=math.inf)
    assert (survey.facts.gradients.credit_bytes, survey.facts.weights.size) == (7, 4 * ALL)
    assert Survey(voters, model, own, rank - 1).facts.gpu_room == 0
    # Only the second group of shards crosses hosts, and the first ranks must follow it.
    model = fsdp2(2, 2)
    facts = Survey(voters, model, kind_of(model).sizes()).facts
    require(facts, hosts=2, ranks=2, shards=1, weights=None)


def check_survey_of_replicas(rank):
    """The ranks that hold a copy of the model lie on one host."""
    os.environ["TERSUM_HOST_ID"] = "aabb"[rank]
    model = fsdp2(2, 2)
    survey = Survey(Voters([dist.group.WORLD]), model, kind_of(model).sizes())
    require(survey.facts, hosts=2, ranks=2, shards=2, weights=None)
    survey.result = types.SimpleNamespace(link=5)
    assert survey.link_rate == 10  # Two groups have shared the link.


def check_host_room(rank):
    """Each host has 1 MB. The first has two ranks, whose optimizers will grow."""
    surveys.get = lambda *arguments: max(0, 10**6 - arguments[-1] // 2)
    room = functools.partial(host_room, [layers()], [_groups.backend_of()])
    assert room() == 10**6 - 2 * 12 * TRAINED / 2
    assert room(to_train=20_000) == 10**6 - 2 * 16 * 20_000 / 2
    assert room(to_train=10**6) == 0


def check_all(me):
    check_ddp()
    check_fsdp()
    check_survey(me.rank)
    check_host_room(me.rank)
    check_survey_of_replicas(me.rank)


@pytest.mark.long
def test_ddp_and_fsdp_models_have_their_sizes_and_the_tightest_rank_counts():
    run_ranks(check_all, hosts="aabc", backend="gloo")


def hosts_in_containers(me):
    """Returns Python's hosts and the library's, and the room of a host, for ranks in containers."""
    ipc_namespace = 0x0800_0000
    if me.rank > 1 and ctypes.CDLL(None).unshare(ipc_namespace) != 0:
        os.environ["TERSUM_HOST_ID"] = f"container {me.rank}"  # Only root may make a namespace.
    dist.init_process_group("gloo")
    model = fsdp2(4)
    facts = Survey(Voters([dist.group.WORLD]), model, kind_of(model).sizes()).facts
    deltas = Deltas(dist.group.WORLD, Hosts(), Counters(), {}, me.device)
    deltas.all_gather(
        "w", torch.empty(4 << 20, dtype=torch.uint8), torch.ones(1 << 18).view(torch.uint8)
    ).wait()
    counted = deltas.statistics()
    deltas.close()
    return facts.weight_parts[0].on_hosts, counted["link_sent_bytes"], counted["capacity_bytes"]


def test_containers_of_one_machine_are_hosts_and_share_its_memory():
    available = int(re.search(r"MemAvailable: +(\d+)", Path("/proc/meminfo").read_text())[1]) << 10
    for on_hosts, sent, capacity in run_ranks(hosts_in_containers, ranks=4, backend=None):
        assert on_hosts == (2, 1, 1) and round(sent / 2**20) == 2  # Two other hosts get its part.
        assert 0 < capacity < 1.5 * available / 4 / 2


class Engine(nn.Module):
    """Stands in for a DeepSpeed engine of 4 ranks, with bf16 weights and 3 micro-batches."""

    seq_dp_world_size = 4
    seq_data_parallel_group = types.SimpleNamespace(size=lambda: 4)

    def __init__(self, stage, bucket=1000, sent=BF16, summed=BF16, round_robin=False):
        super().__init__()
        with torch.device("meta"):
            counts = 3000, 5000, 100, *[4000] * 8, 900
            self.module = nn.ParameterList(torch.empty(one, dtype=BF16) for one in counts)
        self.module[-1].requires_grad_(False)
        kind = type("DeepSpeedZeroOptimizer" if stage in (1, 2) else "Other", (), {})
        self.optimizer, self.communication_data_type = kind(), sent
        self.optimizer.contiguous_gradients = False
        self.zero_optimization_stage = lambda: stage
        self.zero_reduce_bucket_size = lambda: bucket
        self.zero_round_robin_gradients = lambda: round_robin
        self.get_data_types = lambda: (BF16, summed)
        self.gradient_accumulation_steps = lambda: 3


@pytest.mark.parametrize(
    ("options", "passes", "weights", "gradients"),
    [
        ((0,), 1, None, dict(is_scattered=False, is_all_reduced=True, held=0, size=80_200)),
        ((0, 1000, FP32), 1, None, dict(size=160_400, held=160_400, without_window=160_400)),
        ((1,), 1, (80_200, 80_200, 0), dict(is_scattered=True, owners_in_flight=1)),
        ((2,), 3, (80_200, 80_200, 0), dict(held=12_000, held_locally=20_000, small_elements=100)),
        ((2,), 3, (80_200, 80_200, 0), dict(is_all_reduced=True, owners_in_flight=100 / 401)),
        (
            (2, 30_000),
            3,
            (80_200, 80_200, 0),
            dict(owners_in_flight=300 / 401, held_locally=80_200),
        ),
        ((2, 1000, BF16, BF16, True), 3, (80_200, 80_200, 0), dict(owners_in_flight=0.5)),
        ((2, 1000, FP32), 3, (80_200, 80_200, 0), dict(held=56_000, without_window=20_000)),
        ((3,), 3, (82_000, 80_200, 2), dict(is_all_reduced=False, small_elements=40_100)),
        ((3, 4000, FP32), 3, (82_000, 80_200, 2), dict(owners_in_flight=1, without_window=18_000)),
    ],
)
def test_each_stage_of_zero_has_its_sizes(monkeypatch, options, passes, weights, gradients):
    module = types.SimpleNamespace(DeepSpeedEngine=Engine)
    monkeypatch.setitem(sys.modules, "deepspeed.runtime.engine", module)
    found = kind_of(Engine(*options)).sizes()
    require(found.gradients, elements=40_100, tensors=11, forbids_local=False, **gradients)
    assert found.passes == passes and (found.weights is None) == (weights is None)
    if weights:
        require(found.weights, element=2, **dict(zip(("size", "trained", "gathers"), weights)))
