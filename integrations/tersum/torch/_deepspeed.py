"""Identifies the kind of a DeepSpeed engine, and refuses those that Tersum does not support."""

from __future__ import annotations

import sys
import warnings
from typing import Any

import torch.distributed as dist

_TESTED = (0, 20)
_OF_ENGINE = """
    _config _get_gradients_for_reduction _load_checkpoint _take_model_step
    buffered_allreduce_fallback communication_data_type get_data_types gradient_predivide_factor
    has_moe_layers micro_steps mp_world_size pipeline_parallelism postscale_gradients
    seq_data_parallel_group seq_dp_world_size sequence_parallel_size zero_reduce_bucket_size
    zero_round_robin_gradients
""".split()
_OF_UTILITIES = ["all_gather_dp_groups"]
_OF_STAGES_1_AND_2 = """
    _coalesce_grad_reduction _get_compact_grad_partition_slice _use_compact_grad_partition_buffer
    allreduce_bucket bit16_groups bit16_groups_flat clear_grad_attribute clip_grad
    contiguous_gradients cpu_offload dtype flatten get_gradient_for_reduction get_param_comm_dtype
    get_param_id grad_partition_insertion_offset grad_start_offset gradient_average
    gradient_reduction_w_predivide independent_gradient_partition_epilogue
    is_param_in_current_partition loss_scale param_to_partition_ids partition_gradients
    partition_size reduce_bucket_size reduce_independent_p_g_buckets_and_remove_grads reduce_scatter
    setup_buckets use_multi_rank_bucket_allreduce
""".split()
_OF_BF16 = ["bf16_groups", "bf16_groups_flat", "fp32_groups_gradients"]
_OF_STAGE_3 = """
    _add_grad_to_ipg_bucket _grad_accumulation_dtype clip_grad contiguous_gradients fp16_groups
    get_fp32_grad_for_param get_local_fp32_grad_for_param get_param_comm_dtype
    independent_gradient_partition_epilogue loss_scale offload_optimizer partition_grads
    reduce_and_partition_stream reduce_bucket_size reduce_scatter set_fp32_grad_for_param
    set_local_grad_for_param
""".split()
_OF_SHARDED_PARAMETER = [
    "all_gather",
    "all_gather_coalesced",
    "ds_numel",
    "ds_persist",
    "ds_process_group",
    "ds_shape",
    "ds_status",
    "ds_tensor",
]
_OF_SHARDING = ["ZeroParamStatus", "get_allgather_dtype", "is_quantized_partition"]
_OF_CONTEXT = ["_exit", "_params_to_partition", "_partition_params", "_record_deferred_updates"]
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


def will_gather(engine: Any) -> bool:
    """Returns whether the coming forward pass all-gathers weights, and so is collective.

    It does not before ZeRO 3, nor inside a GatheredParameters of the whole model.
    """
    statuses = (getattr(one, "ds_status", None) for one in engine.module.parameters())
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


def _missing_name(engine: Any) -> str | None:
    """Returns the name of the first attribute that Tersum needs and DeepSpeed lacks, or None.

    Which attributes are needed depends on the engine's ZeRO stage and optimizer.
    """
    needed = [(engine, _OF_ENGINE), (sys.modules.get("deepspeed.runtime.utils"), _OF_UTILITIES)]
    if is_stage3(engine):
        needed.append((sharding(), _OF_SHARDING))
        needed.append((getattr(sharding(), "GatheredParameters", None), _OF_CONTEXT))
        needed.append((engine.optimizer, _OF_STAGE_3 if trains(engine) else []))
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
            sharding().is_quantized_partition(one.ds_tensor) for one in parameters
        ),
        "zero_hpz_partition_size: set it to 1, and let Tersum send only the weights' changes": (
            config.zero_hpz_partition_size > 1
            or any(getattr(one, "ds_zero_param_process_group", None) for one in parameters)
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


def refuse_unsupported(engine: Any) -> None:
    """Raises ValueError if compress() does not support this DeepSpeed engine.

    That is so for features such as pipelines or mixture-of-experts layers, and for a release that
    lacks an attribute that Tersum needs.
    """
    version, tested = sys.modules["deepspeed"].__version__, "{}.{}".format(*_TESTED)
    missing = _missing_name(engine)
    _refuse(
        {f"DeepSpeed {version}, which lacks {missing}: it supports DeepSpeed {tested}": missing}
    )
    _refuse(
        {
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
    """Warns if DeepSpeed's release is not the one that Tersum is tested with."""
    version, tested = sys.modules["deepspeed"].__version__, "{}.{}".format(*_TESTED)
    if not version.startswith(f"{tested}."):
        warnings.warn(
            f"tersum.torch is tested with DeepSpeed {tested}, and this is {version}. Compare a "
            "short run with the compressor 'none' to one without Tersum.",
            stacklevel=4,
        )
