"""The same parameters, optimizer and objects on all ranks."""

import torch

from tersum._tensors import as_real, store

from .. import _objects
from ._checkpoints import GROUP_KEYS, drop_from_groups, residuals_in_groups
from ._reducer import broadcasting
from .mpi_ops import broadcast_async_, global_process_set, rank, synchronize


def broadcast_parameters(params, root_rank):
    """Gives all ranks the tensors of rank `root_rank`. params: a dictionary, as model.state_dict() returns it, or a list of
    tensors or of pairs (name, tensor)."""
    if isinstance(params, dict):
        named = sorted(params.items())
    elif isinstance(params, list):
        named = [entry if isinstance(entry, tuple) else (None, entry) for entry in params]
    else:
        raise ValueError(f"broadcast_parameters() takes a dictionary or a list, not a {type(params).__name__}")
    handles, named = [], [(name, tensor) for name, tensor in named if torch.is_tensor(tensor)]
    with broadcasting(tensor for _, tensor in named):
        for name, tensor in named:
            whole = as_real(tensor.data).contiguous()
            handles.append((tensor, whole, broadcast_async_(whole, root_rank, name)))
        for tensor, whole, handle in handles:
            synchronize(handle)
            store(tensor.data, whole)


def _empty_state(parameter, shape, dtype, on_cpu):
    """Memory for a tensor that an optimizer keeps of a parameter, laid out like that if it has the same shape."""
    device = "cpu" if on_cpu else parameter.device
    if shape == parameter.shape:
        return torch.empty_like(parameter, dtype=dtype, device=device)
    return torch.empty(shape, dtype=dtype, device=device)


def _checkpoint_steps(optimizer):
    """The steps of the checkpoint whose residuals an optimizer has loaded and not yet used, or None."""
    loaded = residuals_in_groups(optimizer, rank())
    if loaded is None and hasattr(optimizer, "_reducer"):
        loaded = optimizer._reducer.plan.loaded
    return None if loaded is None or loaded.is_snapshot else loaded.steps


def _forget_checkpoint(optimizer):
    drop_from_groups(optimizer)
    if hasattr(optimizer, "_reducer"):
        optimizer._reducer.plan.forget_loaded()


def broadcast_optimizer_state(optimizer, root_rank, model=None):
    """Gives all ranks the state and the options of the optimizer of rank `root_rank`. If that has loaded a checkpoint,
    each rank goes on with its residuals from there. If it has no state yet, none is created. model: not needed."""
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ValueError("broadcast_optimizer_state() cannot take an LBFGS optimizer: broadcast_object() can take its "
                         "state_dict()")
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    tensors, others = {}, {}
    for number, parameter in enumerate(parameters):
        for key, value in optimizer.state.get(parameter, {}).items():
            (tensors if torch.is_tensor(value) else others)[number, key] = value
        if not optimizer.state and parameter.requires_grad and parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)  # programs expect that of an optimizer without state
    described = {place: (value.shape, value.dtype, value.is_cpu) for place, value in tensors.items()}
    options = [{key: value for key, value in group.items() if key not in ("params", *GROUP_KEYS)} for group in optimizer.param_groups]
    steps = _checkpoint_steps(optimizer)
    described, others, options, root_steps = broadcast_object((described, others, options, steps), root_rank, "optimizer")
    if steps not in (None, root_steps):  # the next step hands out whatever a rank has loaded
        _forget_checkpoint(optimizer)
    if rank() != root_rank:
        for parameter in parameters:
            optimizer.state.pop(parameter, None)
        tensors = {place: _empty_state(parameters[place[0]], *description) for place, description in described.items()}
        for (number, key), value in {**tensors, **others}.items():
            optimizer.state[parameters[number]][key] = value
        for group, values in zip(optimizer.param_groups, options):
            group.update(values)
    broadcast_parameters([(f"{key}.{number}", value) for (number, key), value in tensors.items()], root_rank)


def broadcast_object(obj, root_rank=0, name=None, process_set=global_process_set):
    """The object of rank `root_rank`, on all ranks. It must be one that can be pickled."""
    return _objects.broadcast_object(obj, root_rank, name=name, process_set=process_set)


def allgather_object(obj, name=None):
    """The objects of all ranks, as a list."""
    return _objects.allgather_object(obj, name=name)
