"""Checks that PyTorch has the private names that Tersum needs to take over a DDP or FSDP model.

This module imports nothing of Tersum, and loads with any release of PyTorch. So the check can run
before `tersum.torch` is imported. The folder of ZeRO checks DeepSpeed's names.
"""

from __future__ import annotations

import dis
import importlib
import importlib.machinery
import os
import re
import warnings
from collections.abc import Iterator
from types import CodeType
from typing import Any

import torch

OLDEST = (2, 8)  # for DDP, FullyShardedDataParallel and DeepSpeed
OLDEST_FOR_FSDP2 = (2, 9)  # It brought custom collectives.
OLDEST_FOR_ALL = (2, 11)  # for the backend "tersum", sync(), elastic jobs and all else
NEWEST_TESTED = (2, 16)
SUPPORTED = "Tersum supports PyTorch {}.{} to {}.{}".format(*OLDEST, *NEWEST_TESTED)

_C10D = "torch._C._distributed_c10d"
_DCP = "torch.distributed.checkpoint"
_FSDP1 = "torch.distributed.fsdp"
_FSDP2 = "torch.distributed.fsdp._fully_shard"
_WRAPPER = f"{_C10D}:_ProcessGroupWrapper"  # Only builds with Gloo have it.

# This table maps each owner, "module" or "module:Class", to its names. A name is there if the owner
# has or annotates it, or if the module's code stores an attribute of that name on any object.
# Of "a|b" one is enough. A 'name' in quotes is a string in the module's code.
NAMES = {
    # Tensors and autograd
    "torch": "_disable_dynamo",
    "torch._C": """
        DisableTorchFunctionSubclass _DisableFuncTorch _autograd _current_autograd_node
        _current_graph_task_id _storage_Use_Count""",
    "torch._C:_ImperativeEngine": "queue_callback",
    "torch._tensor:Tensor": "_base _post_accumulate_grad_hooks _typed_storage _version",
    "torch.serialization": "_legacy_save _save",
    f"{_DCP}.state_dict_saver": "_stateful_to_state_dict",
    f"{_DCP}.state_dict": "_get_optim_state_dict _init_optim_state _load_optim_state_dict",
    f"{_DCP}.default_planner:DefaultLoadPlanner": "set_up_planner",
    f"{_DCP}.default_planner:DefaultSavePlanner": "set_up_planner",
    "torch.storage:TypedStorage": "_untyped_storage",
    "torch.storage:UntypedStorage": "_cdata",
    "torch.autograd": "_engine_run_backward",
    "torch._C._autograd": "_profiler_type",
    "torch.autograd.profiler": "_disable_profiler _is_profiler_enabled",
    "torch.autograd.profiler:record_function": "_call_end_callbacks_on_future",
    "torch._C._dynamo.eval_frame": "_FrameAction _FrameExecStrategy set_code_exec_strategy",
    "torch.cuda.graphs:CUDAGraph": "capture_begin capture_end",
    "torch.accelerator.graphs:Graph": "capture_begin capture_end",
    "torch.autograd.variable:Variable": "_execution_engine",
    "torch.utils.data.dataloader:_BaseDataLoaderIter": "__next__",
    "torch.utils._python_dispatch": "_disable_current_modes",
    "torch.utils._pytree": "tree_leaves tree_map",
    "torch.nn.modules.module:Module": "_parameters",
    "torch.nn.modules._functions:SyncBatchNorm": "backward",
    "torch.distributed.algorithms.model_averaging.utils": "dist",
    # Optimizers, clipping and loss scales
    "torch.optim.optimizer": """
        hooked register_optimizer_step_post_hook register_optimizer_step_pre_hook""",
    "torch.optim.optimizer:Optimizer": """
        _optimizer_state_dict_post_hooks _optimizer_step_post_hooks load_state_dict
        profile_hook_step state_dict""",
    "torch.optim.lr_scheduler": "_opt_called _wrapped_by_lr_sched",
    "torch.nn.utils.clip_grad": "_clip_grads_with_norm_ clip_grad_value_",
    "torch.amp.grad_scaler:GradScaler": """
        'found_inf_per_device' _maybe_opt_step found_inf grad_scale scale unscale_""",
    f"{_FSDP1}.sharded_grad_scaler:ShardedGradScaler": "scale unscale_",
    # Process groups and meshes
    _C10D: "FlightRecorderHook _dump_fr_trace_file",
    f"{_C10D}:Backend": "_get_sequence_number_for_group register_abort_hook",
    f"{_C10D}:Backend.Options": "_timeout",
    f"{_C10D}:ProcessGroup": """
        _device_types _get_backend _register_backend _set_default_backend _set_group_desc
        _set_group_name""",
    _WRAPPER: "wrapped_pg",
    "torch.distributed": "_spmd_no_typecheck all_reduce",
    "torch.distributed.distributed_c10d": """
        _get_default_store _new_process_group_helper _register_process_group _world
        _update_default_pg init_process_group new_group""",
    "torch.distributed.distributed_c10d:_World": "pg_map",
    "torch.distributed.device_mesh": "_mesh_resources",
    "torch.distributed.device_mesh:DeviceMesh": "_get_root_mesh _pg_registry",
    "torch.distributed.tensor._api:DTensor": "_local_tensor",
    "torch.distributed.tensor.parallel.ddp": "_st_info",
    # DistributedDataParallel
    "torch.nn.parallel.distributed:DistributedDataParallel": """
        _authoritative_rank _comm_hooks _delay_all_reduce_params _divide_by_initial_world_size
        _get_ddp_logging_data _has_rebuilt_buckets _pre_forward _use_python_reducer join_hook
        reducer register_comm_hook require_backward_grad_sync require_forward_param_sync""",
    f"{_C10D}:Reducer": "_check_reducer_finalized",
    "torch.distributed.algorithms.join:Join": "_joinables",
    "torch.distributed.algorithms.join:Joinable": "_join_config",
    "torch.distributed.algorithms.join:_JoinConfig": """
        enable is_first_joinable throw_on_early_termination""",
    # FullyShardedDataParallel. Functions in _init_utils and _runtime_utils set its attributes.
    f"{_FSDP1}.fully_sharded_data_parallel": "_pre_forward_unshard",
    f"{_FSDP1}.fully_sharded_data_parallel:FullyShardedDataParallel": """
        clip_grad_norm_ forward register_comm_hook""",
    f"{_FSDP1}._init_utils": """
        _comm_hook _device_handle _gradient_postdivide_factor _gradient_predivide_factor _handle
        _inter_node_pg _is_root _sync_gradients backward_prefetch compute_device cpu_offload
        forward_prefetch process_group sharding_strategy training_state world_size""",
    f"{_FSDP1}._runtime_utils": "_has_optim_in_backward _unshard_stream",
    f"{_FSDP1}._common_utils": "'_fsdp_flattened'",
    f"{_FSDP1}._common_utils:HandleTrainingState": "BACKWARD_PRE FORWARD",
    f"{_FSDP1}._common_utils:TrainingState": "SUMMON_FULL_PARAMS",
    f"{_FSDP1}.api:ShardingStrategy": "_HYBRID_SHARD_ZERO2",
    f"{_FSDP1}._flat_param:FlatParameter": """
        _cpu_grad _fqns _full_param_padded _is_padding_mask _local_shard _numels_with_padding
        _param_extensions _param_infos _params _post_backward_called _saved_grad_shard _shapes
        _sharded_size _shared_param_infos _shared_params""",
    f"{_FSDP1}._flat_param:ParamInfo": "module param_name",
    f"{_FSDP1}._flat_param:SharedParamInfo": "module param_name",
    f"{_FSDP1}._flat_param:FlatParamHandle": """
        _all_gather_flat_param _alloc_padded_unsharded_flat_param _force_full_precision
        _free_unsharded_flat_param _fwd_bwd_param_dtype _offload_params _reduce_dtype
        _training_state _writeback_orig_params flat_param needs_unshard
        prepare_gradient_for_backward prepare_gradient_for_optim rank uses_sharded_strategy""",
    # fully_shard()
    f"{_FSDP2}._fully_shard:FSDPModule": """
        _get_fsdp_state set_allocate_memory_from_process_group_for_comm set_custom_all_gather
        set_custom_all_reduce set_custom_reduce_scatter set_symm_mem_for_comm""",
    f"{_FSDP2}._fsdp_state:FSDPState": """
        _fsdp_param_groups|_fsdp_param_group _is_root _modules _root_pre_forward _state_ctx""",
    f"{_FSDP2}._fsdp_state:FSDPStateContext": "all_states iter_forward_root",
    f"{_FSDP2}._fsdp_param_group:FSDPParamGroup": """
        _all_gather_comm _all_gather_result _all_reduce_comm _all_reduce_hook
        _post_backward_pending _reduce_scatter_comm _reset_iter_state _reshard_after_forward
        _to_sharded _training_state all_reduce_grads comm_ctx device device_handle
        force_sum_reduction_for_comms fsdp_params gradient_divide_factor is_sharded is_unsharded
        mesh_info modules post_backward pre_forward reduce_grads reshard_after_backward unshard
        unshard_async_op use_training_state""",
    f"{_FSDP2}._fsdp_param_group:FSDPCommContext": "get_all_gather_streams",
    f"{_FSDP2}._fsdp_param:FSDPParam": """
        'fsdp_pre_all_gather' _module_info _orig_size _sharded_local_tensor _sharded_param_data
        _sharded_post_forward_param _unsharded_dtensor_spec|_tp_spec _unsharded_param
        fsdp_placement is_dtensor mp_policy offload_to_cpu padded_sharded_param_size param_dtype
        sharded_param sharded_size unsharded_grad_dtype unsharded_param""",
    f"{_FSDP2}._fsdp_param:ParamModuleInfo": "module param_name shared_modules shared_param_names",
    f"{_FSDP2}._fsdp_common:HSDPMeshInfo": "mesh replicate_process_group shard_process_group",
    f"{_FSDP2}._fsdp_common:TrainingState": "FORWARD",
    f"{_FSDP2}._fsdp_collectives": "_get_gradient_divide_factors _get_param_all_gather_inputs",
    f"{_FSDP2}._fsdp_collectives:AllGatherResult": "all_gather_output all_gather_work",
    f"{_FSDP2}._fsdp_collectives:DefaultAllGather": "allocate",
    f"{_FSDP2}._fsdp_collectives:DefaultReduceScatter": "allocate",
}

# This table maps "module:function" to the local variables that Tersum reads from its frames. An
# entry without variables, or without a function, must only exist. These modules are not imported,
# because some take long.
CODE = {
    f"{_FSDP2}._fsdp_collectives:foreach_all_gather": """
        param_all_gather_input_dtypes param_all_gather_input_numels""",
    f"{_FSDP2}._fsdp_collectives:foreach_reduce": "fsdp_params",
    "torch.utils.cpp_extension:_get_build_directory": "",
    "torch._inductor.cudagraph_trees": "",
}

# Tersum does without these names and owners in releases before the first known to have them.
SINCE = {
    "_all_gather_comm": OLDEST_FOR_FSDP2,
    "_reduce_scatter_comm": OLDEST_FOR_FSDP2,
    "allocate": OLDEST_FOR_FSDP2,
    "set_custom_all_gather": OLDEST_FOR_FSDP2,
    "set_custom_reduce_scatter": OLDEST_FOR_FSDP2,
    "_get_root_mesh": (2, 10),
    "_pg_registry": (2, 11),
    "_reset_iter_state": (2, 13),
    "FlightRecorderHook": (2, 14),
    "_spmd_no_typecheck": (2, 14),
    "_post_backward_pending": (2, 15),
    "unsharded_grad_dtype": (2, 15),
    "_all_reduce_comm": (2, 16),
    "_dump_fr_trace_file": (2, 16),
    "_get_sequence_number_for_group": (2, 16),
    "register_abort_hook": (2, 16),
    "set_allocate_memory_from_process_group_for_comm": (2, 16),
    "set_custom_all_reduce": (2, 16),
    "set_symm_mem_for_comm": (2, 16),
    "torch.accelerator.graphs:Graph": (2, 16),
}


def require_release(
    oldest: tuple[int, int], what: str, error: type[Exception] = ValueError
) -> None:
    """Raises `error` if this PyTorch is older than the `oldest` with which `what` works."""
    if tuple(map(int, torch.__version__.split(".")[:2])) < oldest:
        wanted = "{}.{}".format(*oldest)
        raise error(f"{what} needs PyTorch {wanted} or newer, and this is {torch.__version__}")


def problem_with_pytorch() -> str:
    """Returns why Tersum cannot take over a model with this PyTorch, or "" if it can.

    The text is a clause that can follow "because". A release newer than NEWEST_TESTED passes if it
    has all names. The call imports torch.distributed.fsdp, and neither raises nor warns.
    """
    version = str(getattr(torch, "__version__", "of an unknown release"))
    numbers = re.match(r"(\d+)\.(\d+)(\.0a|\.0\.dev)?", version)
    if numbers is None or (int(numbers[1]), int(numbers[2])) < OLDEST:
        return f"this is PyTorch {version}, and {SUPPORTED}"
    major, minor = int(numbers[1]), int(numbers[2])
    if numbers[3]:  # A build from before a release may lack what that release brings.
        minor -= 1
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            missing = next(_missing_names((major, minor)), "")
    except Exception as error:
        return f"PyTorch {version} cannot be inspected ({error!r}), and {SUPPORTED}"
    if missing:
        return f"PyTorch {version} lacks {missing}, and {SUPPORTED}"
    return ""


def _missing_names(release: tuple[int, int]) -> Iterator[str]:
    """Yields a description of each entry of the tables that is due in `release`, but missing."""
    for owner, text in NAMES.items():
        if owner == _WRAPPER and not torch.distributed.is_gloo_available():
            continue
        since = SINCE.get(owner, (0, 0))
        due = [name for name in text.split() if SINCE.get(name, since) <= release]
        yield from _missing_attributes(owner, due) if due else ()
    for owner, text in CODE.items():
        yield from _missing_code(owner, text.split())


def _missing_attributes(owner: str, entries: list[str]) -> Iterator[str]:
    """Yields a description of each of the entries that this owner of NAMES lacks."""
    module, _, kind = owner.partition(":")
    found = _import(module, kind)
    if found is None:
        yield owner.replace(":", ".")
        return
    absent = [one for one in entries if not any(_has(found, name) for name in one.split("|"))]
    if not absent:
        return
    in_code = _found_in_code(module, {name for one in absent for name in one.split("|")})
    for entry in absent:
        names = entry.split("|")
        if in_code.isdisjoint(names):
            yield "{}.{}".format(kind or module, " or ".join(names).strip("'"))


def _import(module: str, kind: str) -> Any:
    """Returns the module, or its class `kind` if one is named, or None if there is no such."""
    try:
        found = importlib.import_module(module)
        if kind:
            for name in kind.split("."):
                found = getattr(found, name)
    except (ImportError, AttributeError):
        return None
    return found


def _has(owner: Any, name: str) -> bool:
    """Returns whether a module or class has this attribute, or a base class annotates it."""
    if hasattr(owner, name):
        return True
    bases = getattr(owner, "__mro__", ())
    return any(name in getattr(base, "__annotations__", ()) for base in bases)


def _found_in_code(module: str, names: set[str]) -> set[str]:
    """Returns the names that the module's code stores as attributes, or has as 'strings'."""
    missing = set(names)
    for code in _code_in(module):
        missing -= {name for name in missing if name[0] == "'" and name[1:-1] in code.co_consts}
        if not missing.isdisjoint(code.co_names):
            instructions = dis.get_instructions(code)
            missing -= {one.argval for one in instructions if one.opname == "STORE_ATTR"}
    return names - missing


def _missing_code(owner: str, variables: list[str]) -> Iterator[str]:
    """Yields a description of this owner of CODE if it is missing, or of each variable it lacks."""
    module, _, function = owner.partition(":")
    if not function:
        if _loader_of(module) is None:
            yield module
        return
    code = next((one for one in _code_in(module) if one.co_name == function), None)
    if code is None:
        yield f"{module}.{function}"
        return
    for name in variables:
        if name not in code.co_varnames + code.co_cellvars:
            yield f"the local variable {name} of {function}()"


def _loader_of(module: str) -> Any:
    """Returns the loader of a module of PyTorch, or None. It imports none of its packages."""
    packages = module.split(".")[1:-1]
    folders = [os.path.join(root, *packages) for root in torch.__path__]
    spec = importlib.machinery.PathFinder.find_spec(module, folders)
    return None if spec is None else spec.loader


def _code_in(module: str) -> list[CodeType]:
    """Returns the code objects of a module and of all that it defines, or [] if it has none.

    They come from its compiled file, so decorators and the patches of other libraries hide nothing.
    """
    loader = _loader_of(module)
    code = None if loader is None else loader.get_code(module)
    if code is None:
        return []
    found = [code]
    for outer in found:  # The list grows while the loop runs.
        found += [one for one in outer.co_consts if isinstance(one, CodeType)]
    return found
