"""What Tersum reads from the engines of DeepSpeed's releases, for which plain objects stand in."""

import operator
import sys
import warnings
from types import SimpleNamespace

import pytest
import torch
from tersum.torch._frameworks.zero import private as _deepspeed

BF16, FP32, FP64 = torch.bfloat16, torch.float32, torch.float64
OPTIMIZERS = {
    0: ("Adam", []),
    1: ("BF16_Optimizer", _deepspeed._OF_BF16),
    2: ("DeepSpeedZeroOptimizer", _deepspeed._OF_STAGES_1_AND_2),
    3: ("DeepSpeedZeroOptimizer_Stage3", [*_deepspeed._OF_STAGE_3, _deepspeed._OF_BUCKETS[1]]),
}


def having(names, kind="Plain", **values):
    base = type(kind, (SimpleNamespace,), {})
    return type("Subclass", (base,), {})(**{**dict.fromkeys(names, 0), **values})


@pytest.fixture(autouse=True)
def deepspeed(monkeypatch):
    """Stands in for DeepSpeed's modules. A process group is a tuple of ranks."""
    names = [*_deepspeed._OF_UTILITIES, *_deepspeed._OF_SHARDING]
    module = having(names, __version__="0.19.0")
    for name in "", ".runtime.utils", ".runtime.zero.partition_parameters":
        monkeypatch.setitem(sys.modules, f"deepspeed{name}", module)
    monkeypatch.setattr(torch.distributed, "get_process_group_ranks", list)
    return module


def engine_of(stage, changes=()):
    """Returns a supported engine with `changes` by path. `last` is one of its parameters."""
    kind, names = OPTIMIZERS[stage]
    first, last = (
        having(_deepspeed._OF_SHARDED_PARAMETER, ds_id=0, ds_process_group=(0, 1)) for _ in "12"
    )
    parameters = {"unsharded": object(), "first": first, "last": last}
    engine = having(_deepspeed._OF_ENGINE, optimizer=having(names, kind), last=last)
    engine.module = SimpleNamespace(named_parameters=parameters.items, parameters=parameters.values)
    engine.parameters = parameters.values  # An engine is a module, too.
    engine.zero = SimpleNamespace(offload_param=None, offload_optimizer=None)
    engine._config = SimpleNamespace(zero_config=engine.zero)
    engine.zero_optimization_stage, engine.seq_data_parallel_group = lambda: stage, (0, 1)
    engine.mp_world_size = engine.sequence_parallel_size = 1
    for path, value in dict(changes).items():
        owner, _, name = path.rpartition(".")
        setattr(operator.attrgetter(owner)(engine) if owner else engine, name, value)
    return engine


@pytest.mark.parametrize(
    ("stage", "path", "value", "words"),
    [
        (0, "pipeline_parallelism", True, "a pipeline engine"),
        (1, "has_moe_layers", True, "mixture-of-experts"),
        (2, "mp_world_size", 2, "tensor or sequence"),
        (2, "sequence_parallel_size", 2, "tensor or sequence"),
        (2, "zenflow", True, "ZenFlow"),
        (2, "is_deepcompile_enabled", lambda: True, "DeepCompile"),
        (3, "zero.zero_quantized_weights", True, "zero_quantized_weights: set"),
        (3, "zero.zero_quantized_nontrainable_weights", True, "nontrainable_weights: set"),
        (3, "zero.zero_quantized_gradients", True, "zero_quantized_gradients: set"),
        (3, "zero.use_all_reduce_for_fetch_params", True, "stage3_use_all_reduce"),
        (3, "last.ds_tensor", SimpleNamespace(ds_quant_scale=1), "quantized partitions"),
        (3, "zero.offload_param", SimpleNamespace(device="nvme"), "NVMe"),
        (3, "zero.offload_optimizer", SimpleNamespace(device="nvme"), "NVMe"),
        (3, "last.nvme_swapper", True, "NVMe"),
        (3, "zero.offload_optimizer", SimpleNamespace(device="cpu", super_offload=True), "Super"),
        (3, "zero.reflow", True, "Reflow"),
        (3, "optimizer.use_muon", True, "Muon in ZeRO 3"),
        (3, "last.ds_process_group", (0,), "MiCS"),
    ],
)
def test_each_unsupported_feature_is_refused_by_its_name(stage, path, value, words):
    _deepspeed.refuse_unsupported(engine_of(stage, {"is_deepcompile_enabled": lambda: False}))
    with pytest.raises(ValueError, match=f"^Tersum does not work with .*{words}"):
        _deepspeed.refuse_unsupported(engine_of(stage, {path: value}))


@pytest.mark.parametrize(
    ("stage", "owner", "name"),
    [
        (0, "engine", "micro_steps"),
        (0, "module", "all_gather_dp_groups"),
        (1, "optimizer", "fp32_groups_gradients"),
        (2, "optimizer", "allreduce_bucket"),
        (3, "optimizer", "partition_grads"),
        (3, "optimizer", "_DeepSpeedZeroOptimizer_Stage3__add_grad_to_ipg_bucket"),
        (3, "module", "get_allgather_dtype"),
        (3, "parameter", "ds_persist"),
    ],
)
def test_a_missing_attribute_is_named(deepspeed, stage, owner, name):
    engine = engine_of(stage)
    owners = {"module": deepspeed, "optimizer": engine.optimizer, "parameter": engine.last}
    delattr(owners.get(owner, engine), name)
    with pytest.raises(ValueError, match=rf"0.19.0, which lacks \w*{name.split('__')[-1]}:"):
        _deepspeed.refuse_unsupported(engine)


def test_old_releases_are_refused_and_new_ones_get_a_warning(deepspeed):
    offloaded = engine_of(2, {"optimizer.cpu_offload": True})
    _deepspeed.refuse_unsupported(offloaded, "local")
    deepspeed.__version__ = "0.18.4+abc123"
    _deepspeed.refuse_unsupported(offloaded)
    for engine in engine_of(2), engine_of(1, {"optimizer.cpu_offload": True}):
        _deepspeed.refuse_unsupported(engine, "local")
    with pytest.raises(ValueError, match="loses micro-batches"):
        _deepspeed.refuse_unsupported(offloaded, "local")
    deepspeed.__version__ = "0.18.3"
    with pytest.raises(ValueError, match="DeepSpeed 0.18.3: it supports"):
        _deepspeed.refuse_unsupported(offloaded)
    major, minor = _deepspeed.NEWEST_TESTED
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        for version in f"{major}.{minor}.9", f"{major}.{minor + 1}.0":
            deepspeed.__version__ = version
            _deepspeed.warn_if_untested()
    assert [f"this is {major}.{minor + 1}.0" in str(one.message) for one in found] == [True]


EARLY = {"is_gradient_accumulation_boundary": lambda: False}
LAST = {"is_gradient_accumulation_boundary": lambda: True}
AVERAGING = {"optimizer.gradient_average": True}
COMPACT = {"optimizer._use_compact_grad_partition_buffer": lambda group: group == 1}


def types_of(sent):
    return {"communication_data_type": sent, "get_data_types": lambda: (BF16, FP32)}


@pytest.mark.parametrize(
    ("function", "stage", "changes", "result"),
    [
        ("will_reduce", 2, EARLY, True),
        ("will_reduce", 1, EARLY, False),
        ("will_reduce", 1, LAST, True),
        ("will_reduce", 1, {**LAST, "inside_no_sync_ctxt": True}, False),
        ("will_reduce", 1, {**EARLY, "optimizer._coalesce_grad_reduction": True}, True),
        ("will_reduce", 0, {**EARLY, "managed_gradient_accumulation": lambda: False}, True),
        ("will_gather", 3, {"last.ds_status": SimpleNamespace(name="NOT_AVAILABLE")}, True),
        ("will_gather", 3, {"last.ds_status": SimpleNamespace(name="AVAILABLE")}, False),
        ("partitioned_parameters", 0, {"optimizer.fp16_groups": ["ab"]}, []),
        ("partitioned_parameters", 1, {"optimizer.bf16_groups": ["ab", "c"]}, [*"abc"]),
        ("partitioned_parameters", 2, {"optimizer.bit16_groups": ["ab", "c"]}, [*"abc"]),
        ("partitioned_parameters", 3, {"optimizer.fp16_groups": ["ab", "c"]}, [*"abc"]),
        ("partitioned_parameters", 3, {"optimizer.fp16_groups": "a", "basic_optimizer": None}, []),
        ("secondary_ranks", 3, {}, 0),
        ("secondary_ranks", 3, {"last.ds_zero_param_process_group": having([], size=lambda: 4)}, 4),
        ("bytes_in_flight", 1, types_of(FP32), 4),
        ("bytes_in_flight", 2, types_of(BF16), 2),
        ("bytes_in_flight", 2, types_of(FP32), 6),
        ("bytes_in_flight", 3, types_of(BF16), 6),
        ("bytes_in_flight", 3, types_of(FP32), 4),
        ("averages", 0, {}, True),
        ("averages", 0, {"gradient_average": False}, False),
        ("averages", 2, {"gradient_average": False}, True),
        ("averages", 2, {"gradient_average": False, **AVERAGING}, False),
        ("without_division", 2, AVERAGING, {"gradient_average": False}),
        ("without_division", 2, {"seq_dp_world_size": 6}, {"sequence_parallel_size": 6}),
    ],
)
def test_an_engine_tells_how_it_will_communicate(function, stage, changes, result):
    assert getattr(_deepspeed, function)(engine_of(stage, changes)) == result


def test_each_release_has_its_own_way_to_accumulate():
    optimizer, found = SimpleNamespace(dtype=BF16, gradient_accumulation_dtype=FP32), []
    for name in "nothing", "_gradient_averaging_world_size", "_grad_accumulation_dtype":
        setattr(optimizer, name, lambda parameter: parameter.dtype)
        found.append(_deepspeed.partition_dtype(optimizer, torch.ones(1, dtype=FP64)))
    assert found == [BF16, FP32, FP64] and not _deepspeed.has_compact_sums(optimizer, 1)
    optimizer = engine_of(2, COMPACT).optimizer
    assert [_deepspeed.has_compact_sums(optimizer, group) for group in (0, 1)] == [False, True]


def test_only_buckets_on_a_gpu_lose_their_memory_and_get_it_back():
    on_cpu, memory = torch.ones(3), torch.ones(3).untyped_storage()
    on_gpu = SimpleNamespace(is_cpu=False, nbytes=12, untyped_storage=lambda: memory)
    buckets = dict(enumerate(SimpleNamespace(buffer=one) for one in (None, on_cpu, on_gpu)))
    for is_used, size in (False, 0), (True, 12):
        _deepspeed.resize_buckets(buckets, is_used)
        assert (on_cpu.untyped_storage().nbytes(), memory.nbytes()) == (12, size)


def test_broadcasts_come_back_after_an_error(deepspeed):
    usual = deepspeed.dist = SimpleNamespace(broadcast=pytest.fail, get_rank=lambda: 3)
    with pytest.raises(KeyError), _deepspeed.without_broadcasts():
        deepspeed.dist.broadcast("sent", async_op=True).wait()
        assert deepspeed.dist.get_rank() == 3
        raise KeyError
    assert deepspeed.dist is usual
