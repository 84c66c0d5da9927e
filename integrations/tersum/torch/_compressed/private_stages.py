"""Reroutes the messages of pipeline stages, using undocumented parts of PyTorch's pipelining.

A schedule asks a stage for lists of P2POp, and starts each with isend() or irecv() on the op's
group. Both only call that group's send() or recv(). So replacing an op's group reroutes that op,
and nothing changes for other stages or for the process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import torch
import torch.distributed as dist

_FORWARD = ("get_fwd_send_ops", "get_fwd_recv_ops")
_BACKWARD = ("get_bwd_send_ops", "get_bwd_recv_ops")
_COMPUTE = "forward_one_chunk"
_ALL = (*_FORWARD, *_BACKWARD, _COMPUTE)


class Carrier(Protocol):
    """An object that stands in for a process group, to send and receive a pipeline's tensors.

    It has only what schedules, isend() and irecv() use.
    """

    group_name: str

    def note_outputs(self, outputs: list[torch.Tensor]) -> None:
        """Looks at the tensors that a stage has computed, before they are detached and sent."""
        ...

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        """Starts to send the list's one tensor to `peer`, a rank within the group."""
        ...

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> dist.Work:
        """Starts to receive into the list's one tensor from `peer`, a rank within the group."""
        ...


class _CarriedOp(dist.P2POp):
    """A P2POp whose `group` is not a real process group, but a stand-in such as Tersum's."""

    def __repr__(self) -> str:  # for PyTorch's log; that of P2POp needs a real group
        """Describes the op without using its group."""
        return f"P2POp({self.op.__name__} through Tersum, peer={self.peer}, {self.tensor.shape})"


def is_stage(value: Any) -> bool:
    """Returns whether `value` is a PipelineStage, or a result of build_stage()."""
    return all(callable(getattr(value, name, None)) for name in _ALL)


def group_of(stage: Any) -> dist.ProcessGroup:
    """Returns the process group of the stage's pipeline."""
    group: dist.ProcessGroup | None = dist.group.WORLD if stage.group is None else stage.group
    if group is None:
        raise ValueError("there is no process group: call dist.init_process_group() first")
    return group


def position_of(stage: Any) -> tuple[int, int]:
    """Returns the index of a stage, and the number of stages on all ranks."""
    return stage.stage_index, stage.num_stages


def is_diverted(stage: Any) -> bool:
    """Returns whether this stage's tensors are currently rerouted by divert()."""
    return hasattr(getattr(stage, _FORWARD[0]), "carrier")


def divert(stage: Any, carrier: Carrier, forward_tag: int, backward_tag: int) -> None:
    """Patches a pipeline stage, so that it sends and receives its tensors through `carrier`.

    Activations get `forward_tag`, and gradients `backward_tag`. Shapes and other metadata keep
    using the stage's group. All stages of a schedule need the same carrier, because a batch of ops
    has one group.
    """
    group = group_of(stage)

    def carried(op: dist.P2POp, tag: int) -> dist.P2POp:
        """Returns a copy of `op` that goes through the carrier, with this tag."""
        result: Any = _CarriedOp(op.op, op.tensor, op.peer, group, tag)
        result.group = carrier
        return result  # type: ignore[no-any-return]

    def diverted(make_ops: Callable[..., list[dist.P2POp]], tag: int) -> Any:
        """Wraps a stage's method for making ops, so that its ops go through the carrier."""

        def make_carried_ops(*args: Any, **kwargs: Any) -> list[dist.P2POp]:
            """Calls the stage's original method, and returns its ops rerouted to the carrier."""
            return [carried(op, tag) for op in make_ops(*args, **kwargs)]

        vars(make_carried_ops).update(carrier=carrier, original=make_ops)
        return make_carried_ops

    for names, tag in ((_FORWARD, forward_tag), (_BACKWARD, backward_tag)):
        for name in names:
            setattr(stage, name, diverted(getattr(stage, name), tag))
    compute = getattr(stage, _COMPUTE)

    def compute_and_tell(*args: Any, **kwargs: Any) -> Any:
        """Returns the stage's outputs for a micro-batch, and shows `carrier` the local parts."""
        result = compute(*args, **kwargs)
        outputs = result if isinstance(result, (tuple, list)) else [result]
        parts = [one.to_local() if hasattr(one, "to_local") else one for one in outputs]
        carrier.note_outputs([one for one in parts if isinstance(one, torch.Tensor)])
        return result

    vars(compute_and_tell).update(original=compute)
    setattr(stage, _COMPUTE, compute_and_tell)


def restore(stage: Any) -> None:
    """Makes a stage use its own process group again. divert() must be in effect for it."""
    for name in _ALL:
        setattr(stage, name, getattr(stage, name).original)
