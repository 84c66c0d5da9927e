"""Identifies a DeepSpeed engine, refuses unsupported ones, and hides how its releases differ."""

from __future__ import annotations

import contextlib
import re
import sys
import types
from collections.abc import Iterator
from typing import Any, cast

import torch
import torch.distributed as dist

from ...._output import warn

OLDEST, NEWEST_TESTED = (0, 18, 4), (0, 20)
SUPPORTED = "it supports DeepSpeed {}.{}.{} to {}.{}".format(*OLDEST, *NEWEST_TESTED)
_OF_ENGINE = """
    _config _get_gradients_for_reduction _load_checkpoint _take_model_step
    buffered_allreduce_fallback communication_data_type get_data_types gradient_predivide_factor
    has_moe_layers micro_steps mp_world_size pipeline_parallelism postscale_gradients
    seq_data_parallel_group seq_dp_world_size sequence_parallel_size zero_reduce_bucket_size
    zero_round_robin_gradients
""".split()
_OF_UTILITIES = ["all_gather_dp_groups"]
_OF_STAGES_1_AND_2 = """
    allreduce_bucket bit16_groups bit16_groups_flat clear_grad_attribute clip_grad
    contiguous_gradients cpu_offload dtype flatten get_gradient_for_reduction get_param_comm_dtype
    get_param_id grad_partition_insertion_offset grad_start_offset
    gradient_reduction_w_predivide independent_gradient_partition_epilogue
    is_param_in_current_partition loss_scale param_to_partition_ids partition_gradients
    partition_size reduce_bucket_size reduce_independent_p_g_buckets_and_remove_grads reduce_scatter
    sequence_parallel_size setup_buckets use_multi_rank_bucket_allreduce
""".split()
_OF_BF16 = ["bf16_groups", "bf16_groups_flat", "fp32_groups_gradients"]
_OF_STAGE_3 = """
    clip_grad contiguous_gradients dtype fp16_groups fp32_partitioned_groups_flat
    get_fp32_grad_for_param get_local_fp32_grad_for_param get_param_comm_dtype
    gradient_accumulation_dtype independent_gradient_partition_epilogue ipg_buckets loss_scale
    offload_optimizer partition_grads reduce_and_partition_stream reduce_bucket_size reduce_scatter
    set_fp32_grad_for_param set_local_grad_for_param
""".split()
_OF_SHARDED_PARAMETER = [
    "all_gather",
    "all_gather_coalesced",
    "ds_numel",
    "ds_persist",
    "ds_process_group",
    "ds_secondary_tensor",
    "ds_shape",
    "ds_status",
    "ds_tensor",
]
_OF_SHARDING = ["GatheredParameters", "ZeroParamStatus", "dist", "get_allgather_dtype"]
# ZeRO 3 has one of these methods, by its release.
_OF_BUCKETS = ["_add_grad_to_ipg_bucket", "_DeepSpeedZeroOptimizer_Stage3__add_grad_to_ipg_bucket"]
# Tersum does without these in releases that lack them.
_OF_NEWER_RELEASES = """
    _coalesce_grad_reduction _get_compact_grad_partition_slice _grad_accumulation_dtype
    _gradient_averaging_world_size _running_engine_backward _use_compact_grad_partition_buffer
    backward_prologue gradient_average
""".split()
_SWITCHES_OF_STAGE_3 = {
    "zero_quantized_weights": "zero_quantized_weights",
    "zero_quantized_nontrainable_weights": "zero_quantized_nontrainable_weights",
    "zero_quantized_gradients": "zero_quantized_gradients",
    "use_all_reduce_for_fetch_params": "stage3_use_all_reduce_for_fetch_params",
}


def is_a(value: Any, name: str) -> bool:
    """Returns whether the class of `value`, or one of its base classes, is called `name`."""
    return any(kind.__name__ == name for kind in type(value).__mro__)


def has_partitions(engine: Any) -> bool:
    """Returns whether the engine uses ZeRO 1 or 2 with partitioned gradient reduction.

    It is False for ZeRO 1 with bf16 weights and fp32 gradients, which all-reduces whole gradients.
    """
    return is_a(engine.optimizer, "DeepSpeedZeroOptimizer")


def is_stage3(engine: Any) -> bool:
    """Returns whether the engine uses ZeRO 3, where each rank keeps a part of the weights."""
    return bool(engine.zero_optimization_stage() == 3)


def trains(engine: Any) -> bool:
    """Returns whether the engine was given an optimizer.

    An engine for a frozen model may have a stand-in of DeepSpeed's instead, which does not count.
    """
    return getattr(engine, "basic_optimizer", engine.optimizer) is not None


def partitioned_parameters(engine: Any) -> list[torch.Tensor]:
    """Returns the parameters whose gradients ZeRO reduces, or [] if the engine is without ZeRO."""
    if not trains(engine) or engine.zero_optimization_stage() == 0:
        return []
    names = "bit16_groups", "bf16_groups", "fp16_groups"
    found = (getattr(engine.optimizer, name, None) for name in names)
    groups: list[list[torch.Tensor]] = next(filter(None, found), [])
    return [parameter for group in groups for parameter in group]


def will_gather(module: Any) -> bool:
    """Returns whether the forward pass of an engine, or of a module in it, all-gathers weights.

    It does not before ZeRO 3, nor inside a GatheredParameters of the whole model.
    """
    statuses = (getattr(one, "ds_status", None) for one in module.parameters())
    return any(getattr(one, "name", "") == "NOT_AVAILABLE" for one in statuses)


def will_reduce(engine: Any) -> bool:
    """Returns whether the coming backward pass leads to a reduction of gradients across ranks."""
    is_coalescing = getattr(engine.optimizer, "_coalesce_grad_reduction", False)
    if engine.zero_optimization_stage() >= 2 or is_coalescing:
        return True
    if getattr(engine, "inside_no_sync_ctxt", False):
        return False
    is_managed = getattr(engine, "managed_gradient_accumulation", lambda: True)()
    return not is_managed or bool(engine.is_gradient_accumulation_boundary())


def sharding() -> Any:
    """Returns DeepSpeed's module that partitions ZeRO 3 parameters, or None if not imported."""
    return sys.modules.get("deepspeed.runtime.zero.partition_parameters")


def sharded_parameters(engine: Any) -> dict[str, Any]:
    """Returns the parameters that ZeRO 3 has partitioned, by name."""
    return {name: one for name, one in engine.module.named_parameters() if hasattr(one, "ds_id")}


def secondary_ranks(engine: Any) -> int:
    """Returns over how many consecutive ranks hpZ shards a second copy of the weights, or 0.

    The parameters tell it, since zero.Init() has a configuration of its own.
    """
    parameters = sharded_parameters(engine).values()
    groups = (getattr(one, "ds_zero_param_process_group", None) for one in parameters)
    return next((int(group.size()) for group in groups if group is not None), 0)


def bucket_method(optimizer: Any) -> str:
    """Returns the name of the method with which ZeRO 3 puts a gradient into a bucket."""
    return next((name for name in _OF_BUCKETS if hasattr(optimizer, name)), _OF_BUCKETS[0])


def partition_dtype(optimizer: Any, parameter: Any) -> torch.dtype:
    """Returns the dtype to which ZeRO 3 rounds its part of a gradient before it accumulates it."""
    if hasattr(optimizer, "_grad_accumulation_dtype"):
        dtype = optimizer._grad_accumulation_dtype(parameter)
    elif hasattr(optimizer, "_gradient_averaging_world_size"):
        dtype = optimizer.gradient_accumulation_dtype
    else:
        dtype = optimizer.dtype
    return cast(torch.dtype, dtype)


def resize_buckets(buckets: dict[Any, Any], is_used: bool) -> None:
    """Frees the GPU memory of ZeRO 3's `ipg_buckets`, or gives it back to them if it `is_used`."""
    for bucket in buckets.values():
        if bucket.buffer is not None and not bucket.buffer.is_cpu:
            size, storage = bucket.buffer.nbytes if is_used else 0, bucket.buffer.untyped_storage()
            if storage.nbytes() != size:
                storage.resize_(size)


def bytes_in_flight(engine: Any) -> float:
    """Returns the bytes of a GPU that each element of a gradient takes while Tersum sums it."""
    stage, sent = engine.zero_optimization_stage(), engine.communication_data_type
    own, summed = engine.get_data_types()
    if stage == 2 and sent != own:  # The owner keeps the gradient beside its copy.
        return float(sent.itemsize + own.itemsize)
    if stage == 3 and sent != summed:  # A rank may hold only its own parts, and converts them.
        return float(sent.itemsize + summed.itemsize)
    return float(sent.itemsize)


def averages(engine: Any) -> bool:
    """Returns whether the engine divides the sum of its gradients by the number of ranks."""
    if has_partitions(engine) and not hasattr(engine.optimizer, "gradient_average"):
        return True
    return bool(getattr(engine, "gradient_average", True))


def without_division(engine: Any) -> dict[str, Any]:
    """Returns attributes with which the optimizer of ZeRO 1 or 2 does not divide its buckets."""
    if hasattr(engine.optimizer, "gradient_average"):
        return {"gradient_average": False}
    return {"sequence_parallel_size": engine.seq_dp_world_size}  # It divides by their quotient.


def has_compact_sums(optimizer: Any, group: int) -> bool:
    """Returns whether ZeRO 2 accumulates this group's gradients in one buffer of its own."""
    uses = getattr(optimizer, "_use_compact_grad_partition_buffer", None)
    return uses is not None and bool(uses(group))


class _WithoutBroadcast:
    """Poses as DeepSpeed's module for communication, but its broadcast() sends nothing."""

    def __init__(self, module: Any) -> None:
        self.module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(self.module, name)

    def broadcast(self, *_: Any, **__: Any) -> Any:
        """Returns a handle of a call that has ended."""
        return types.SimpleNamespace(wait=lambda: None)


@contextlib.contextmanager
def without_broadcasts() -> Iterator[None]:
    """Returns a context in which GatheredParameters keeps each rank's own values at its exit."""
    module = sharding()
    usual, module.dist = module.dist, _WithoutBroadcast(module.dist)
    try:
        yield
    finally:
        module.dist = usual


def _release() -> tuple[int, ...]:
    """Returns the three numbers of DeepSpeed's version."""
    return tuple(map(int, re.findall(r"\d+", sys.modules["deepspeed"].__version__)[:3]))


def loses_micro_batches(engine: Any) -> bool:
    """Returns whether the engine keeps only the first and the last gradient of each step.

    That is a fault of ZeRO 2 with offload_optimizer before 0.19. Local accumulation would bring
    back those of the other hosts alone, and so weigh the hosts unequally.
    """
    is_offloaded = getattr(engine.optimizer, "cpu_offload", False)
    return bool(is_offloaded and engine.zero_optimization_stage() == 2 and _release() < (0, 19))


def reads_unfinished_weights(engine: Any) -> bool:
    """Returns whether a blocking all-gather of several parameters may return too early.

    Before 0.19.8, ZeRO 3 starts one call for each parameter, and waits only for the last. That is
    enough on a GPU's stream, but Gloo's threads finish their calls in any order.
    """
    is_on_gloo = dist.get_backend(engine.seq_data_parallel_group) == "gloo"
    is_on_cpus = torch.device(engine.device).type == "cpu"
    return (is_on_gloo or is_on_cpus) and _release() < (0, 19, 8)


def _missing_name(engine: Any) -> str | None:
    """Returns the name of the first attribute that Tersum needs and DeepSpeed lacks, or None.

    Which attributes are needed depends on the engine's ZeRO stage and optimizer.
    """
    needed = [(engine, _OF_ENGINE), (sys.modules.get("deepspeed.runtime.utils"), _OF_UTILITIES)]
    if is_stage3(engine):
        needed.append((sharding(), _OF_SHARDING))
        if trains(engine):
            needed.append((engine.optimizer, [*_OF_STAGE_3, bucket_method(engine.optimizer)]))
        needed += [(one, _OF_SHARDED_PARAMETER) for one in sharded_parameters(engine).values()]
    elif has_partitions(engine):
        needed.append((engine.optimizer, _OF_STAGES_1_AND_2))
    elif is_a(engine.optimizer, "BF16_Optimizer"):
        needed.append((engine.optimizer, _OF_BF16))
    return next((name for one, names in needed for name in names if not hasattr(one, name)), None)


def _remedies_of_stage3(engine: Any) -> dict[str, Any]:
    """Returns a dict that tells which unsupported ZeRO 3 features the engine uses.

    Each key is a text "feature: remedy", and its value is truthy if the feature is in use.
    zero.Init() has a configuration of its own, so the parameters are checked as well.
    """
    config, parameters = engine._config.zero_config, sharded_parameters(engine).values()
    offloads = config.offload_param, config.offload_optimizer
    ranks = dist.get_process_group_ranks(engine.seq_data_parallel_group)
    groups = {one.ds_process_group for one in parameters}
    return {
        **{
            f"{key}: set it to false": getattr(config, name, False)
            for name, key in _SWITCHES_OF_STAGE_3.items()
        },
        "quantized partitions: remove weight quantization from the configuration": any(
            hasattr(one.ds_tensor, "ds_quant_scale") for one in parameters
        ),
        "offloading to NVMe: set its device to cpu": (
            any(one is not None and one.device == "nvme" for one in offloads)
            or any(getattr(one, "nvme_swapper", None) for one in parameters)
        ),
        "SuperOffload: set super_offload to false": getattr(offloads[1], "super_offload", False),
        "Reflow: remove reflow from the configuration": getattr(config, "reflow", None),
        "Muon in ZeRO 3: use stage 2": getattr(engine.optimizer, "use_muon", False),
        "parameters that are sharded across different ranks than the engine's, as in MiCS: shard "
        "them across all": any(dist.get_process_group_ranks(one) != ranks for one in groups),
    }


def _refuse(remedies: dict[str, Any]) -> None:
    """Raises ValueError for the first "feature: remedy" key whose value is true."""
    for remedy, applies in remedies.items():
        if applies:
            raise ValueError(f"Tersum does not work with {remedy}")


def refuse_unsupported(engine: Any, accumulation: str = "") -> None:
    """Raises ValueError if compress() does not support this DeepSpeed engine.

    That is so for features such as pipelines or mixture-of-experts layers, and for a release that
    lacks an attribute that Tersum needs.
    """
    version = sys.modules["deepspeed"].__version__
    _refuse({f"DeepSpeed {version}: {SUPPORTED}": _release() < OLDEST})
    missing = _missing_name(engine)
    _refuse({f"DeepSpeed {version}, which lacks {missing}: {SUPPORTED}": missing})
    _refuse(
        {
            "local accumulation under ZeRO 2 with offload_optimizer in DeepSpeed 0.18, which loses "
            "micro-batches: upgrade to 0.19": accumulation and loses_micro_batches(engine),
            "a pipeline engine: use a model without PipelineModule": engine.pipeline_parallelism,
            "DeepSpeed's mixture-of-experts layers: use fully_shard()": engine.has_moe_layers,
            "tensor or sequence parallelism: use data parallelism alone": (
                engine.mp_world_size > 1 or engine.sequence_parallel_size > 1
            ),
            "ZenFlow: remove zenflow from the configuration": getattr(engine, "zenflow", False),
            "DeepCompile: set compile.deepcompile to false": (
                hasattr(engine, "is_deepcompile_enabled") and engine.is_deepcompile_enabled()
            ),
        }
    )
    if is_stage3(engine):
        _refuse(_remedies_of_stage3(engine))


def warn_if_untested() -> None:
    """Warns if DeepSpeed's release is newer than those that Tersum is tested with."""
    version, tested = sys.modules["deepspeed"].__version__, "{}.{}".format(*NEWEST_TESTED)
    if _release()[:2] > NEWEST_TESTED:
        warn(
            f"tersum.torch is tested with DeepSpeed up to {tested}, and this is {version}. Compare "
            "a short run with the compressor 'none' to one without Tersum.",
            stacklevel=4,
        )


def loss_scale(engine: Any) -> float:
    """Returns the factor by which DeepSpeed has multiplied the loss."""
    scaler = getattr(engine.optimizer, "torch_autocast_gradscaler", None) or getattr(
        engine, "torch_autocast_z0_gradscaler", None
    )
    return float(scaler.get_scale() if scaler else getattr(engine.optimizer, "loss_scale", 1))
