"""Provides the optax transformation that averages gradients, its counters and its checkpoints."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from .._exchange.checkpoint import about
from .._library import Error, InvalidArgument, Mismatch
from .._xla.digests import call_if, digests_if
from .._xla.private import (
    HostCall,
    jax,
    states_of_callers,
    steps_skipped_by_caller,
    wait_for_calls,
)
from .._xla.steps import StepCall
from . import _job
from ._averager import FIRST_STAMP, Averager, Saved
from ._steps import Check, Handle, IsCheckDue, Step
from ._trees import Flat, leaves_of, with_muon

if TYPE_CHECKING:
    import optax  # type: ignore[import-untyped]

_NAME = "average_gradients"
_NO_STATE = bytes(1)  # Orbax refuses an empty array.


class AverageState(NamedTuple):
    """The optax state of average_gradients().

    Its `stamp` is a number that identifies the last step, and is equal on all ranks.
    """

    stamp: jax.Array


class _Update:
    """The optax update function that average_gradients() returns, as a callable object."""

    def __init__(self, averager: Averager) -> None:
        """Keeps `averager`, which does the averaging and holds the residuals between steps."""
        self.handle = Handle(averager)

    def __deepcopy__(self, _memo: Any) -> _Update:
        """Returns itself, as deepcopy does for the update function of other transformations."""
        return self

    def init(self, params: Any) -> AverageState:
        """Returns the optax state of average_gradients() before the first step."""
        with contextlib.suppress(ValueError, TypeError):  # Only gradients need to be arrays.
            leaves = leaves_of(params)
            self.handle.first_leaves = [leaf for leaf in leaves if "float" in leaf.dtype]
        return AverageState(jax.numpy.full((), FIRST_STAMP, np.uint32))

    def __call__(self, updates: Any, state: Any, params: Any = None) -> tuple[Any, AverageState]:
        """Returns `updates` averaged over all ranks, and the new state. All ranks must call it.

        The second update fails if `params` differ between the ranks, or if they are missing and
        broadcast() has never run. Raises InvalidArgument for a leaf of integers or booleans, and
        warns if it runs inside optax.apply_if_finite().
        """
        flat = Flat(updates)
        for leaf in flat.leaves:
            if "float" not in leaf.dtype:
                raise InvalidArgument(
                    f"{leaf} is not a float gradient: replace it with None, or use optax.masked()"
                )
        skipped = steps_skipped_by_caller()
        if skipped is not None:
            warnings.warn(
                "tersum.jax: apply_if_finite() around average_gradients() sees only this rank's "
                "gradients, so an overflow on some ranks ends the job. Use "
                "optax.chain(average_gradients(...), optax.apply_if_finite(...))",
                stacklevel=1,
            )
        _job.world()  # so that a bad setting raises here, and not as an error of XLA
        leaves, replicas = with_muon(flat.leaves, states_of_callers()), flat.counterparts_in(params)
        stamp = jax.numpy.asarray(state.stamp, np.uint32)
        first = [stamp, np.int32(0) if skipped is None else skipped]
        if replicas:  # XLA would copy all weights unless the step came after their digests.
            (is_due,) = HostCall(_NAME, IsCheckDue(self.handle, leaves))([stamp])
            digests = digests_if(is_due != 0, list(replicas.values()))
            first.append(digests)
        call = StepCall(_NAME, Step(self.handle, leaves, bool(replicas)))
        (stamp, must_check), results = call(first, [stamp, np.False_], flat.arrays)
        if replicas:  # It comes last, since other devices would wait for the results if it failed.
            check = HostCall(_NAME, Check(self.handle, leaves, tuple(replicas)))
            call_if(must_check, lambda: check([digests])[0])
        return flat.tree_of(results), AverageState(stamp)


def average_gradients(
    compressor: str | None = None,
    rules: Mapping[str, str] | None = None,
    *,
    momentum: float | None = None,
) -> optax.GradientTransformation:
    """Returns an optax transformation that replaces gradients by their average over all ranks.

    Put it first in the chain, or after clipping if the compressor has error feedback. Under `jit`,
    each gradient leaves as soon as it exists. Create one for each optimizer state, outside `jit`,
    because it owns the residuals of error feedback. With those, an average also holds what earlier
    steps have kept back, and clipping it would discard a part of that. Remove a loss scale from the
    gradients before they get here, as flax's DynamicScale does.

    If Muon is in the same optax.chain(), or in one around it, its matrices get 8 bits from the
    presets with fewer.

    Leaves may be floats of 16 to 64 bits, complex numbers or None. Low-rank compressors see a leaf
    with more than two axes as the matrix that is closest to a square.

    A step with an overflow on any rank gives all ranks a result that is not finite, and changes no
    residual. Inside optax.apply_if_finite() each rank would decide alone, so Tersum warns of that,
    and raises an error once the ranks have skipped different steps. If you discard the result of
    update() and call it with the previous state, the residuals go back too. That works only for the
    last step, and statistics() counts it in `dropped_steps`.

    Gradients that are scaled, cast or clipped by value still leave early. They leave together if
    update() runs eagerly, or in a `jit` function or lax.cond() that lacks the backward pass. The
    first layers have the highest priority, in the order of the program that makes the first step.
    A compressor with state takes the order of the tree, so that any program can resume. On several
    devices, XLA first gathers all gradients on the first one.

    compressor: a spec like "preset:lean". With None, TERSUM_COMPRESSOR applies, and without that
        nothing is compressed.
    rules: specs by pattern of a leaf's path, such as {"*.bias": "none"}. They override
        `compressor`. With None, TERSUM_COMPRESSOR_RULES applies.
    momentum: the momentum of the optax.sgd() that follows. Aggressive compressors train better if
        they know it, and those that apply their own momentum require it.

    Raises tersum.InvalidArgument if `compressor` is neither a string nor None, or if `momentum` is
    negative or at least 1.

    Example:

        average = tersum.jax.average_gradients("preset:lean")
        optimizer = optax.chain(average, optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
    """
    if not isinstance(compressor, (str, type(None))):
        raise InvalidArgument(
            f'the compressor is a {type(compressor).__name__}: pass a spec like "preset:lean", '
            "and join transformations with optax.chain()"
        )
    if momentum is not None and not 0 <= momentum < 1:
        raise InvalidArgument(f"momentum is {momentum}: it must be in [0, 1), or None")
    momentum = None if momentum is None else float(momentum)
    try:  # The collectives and horovod.keras do without it.
        import optax
    except ImportError as error:
        raise ImportError(f"tersum.jax needs optax ({error}): pip install optax") from error
    update = _Update(Averager(compressor, rules or {}, momentum))
    return optax.GradientTransformation(update.init, update)


def _handle(average: optax.GradientTransformation) -> Handle:
    """Returns the object that leads to the residuals and counters of an average_gradients().

    It first waits for the calls that this thread has dispatched. Raises InvalidArgument if
    `average` is any other transformation, even a chain around that one.
    """
    update = getattr(average, "update", None)
    if not isinstance(update, _Update):
        raise InvalidArgument("pass the result of average_gradients(), not a chain around it")
    wait_for_calls()
    return update.handle


def statistics(average: optax.GradientTransformation) -> dict[str, int]:
    """Returns this rank's counters: steps, sent_bytes, dense_bytes and others.

    Call it outside `jit`. `average` must be the result of average_gradients() itself: a chain
    around it raises tersum.InvalidArgument.

    Example:

        counters = tersum.jax.statistics(average)
        print(counters["dense_bytes"] / counters["sent_bytes"])
    """
    return _handle(average).averager.statistics()


def _parts(saved: Any) -> dict[str, Any]:
    """Returns {"": a uint8 array of `saved`}, which is one rank's entry in a state dict."""
    return {"": np.frombuffer(saved if len(saved) else _NO_STATE, np.uint8)}


def _without_residuals(reason: str) -> dict[str, Any]:
    """Warns, and returns a state that lets the resume say the same."""
    warnings.warn(f"the checkpoint lacks the residuals: {reason}", stacklevel=3)
    return {"exchanges": [_parts(b"")], "failure": np.frombuffer(reason.encode(), np.uint8)}


def _state_of(handle: Handle, opt_state: Any, stamps: list[int], all_ranks: bool) -> dict[str, Any]:
    """Implements state_dict()."""
    world, owner = _job.world(), handle.owner_of(stamps)
    exchanges, velocities = owner.save(stamps)
    # A state of other ranks was loaded, and no step has used it yet.
    is_loaded = [about(one)[:2] for one in exchanges] not in ([], [(world.rank, world.size)])
    lines = ["state_dict(all_ranks=True)", f"the stamps {stamps}"]
    is_fresh = all_ranks and _job.agree(world, lines, [not exchanges])[0]
    if is_fresh and handle.first_leaves:
        exchanges, velocities = owner.save_first(with_muon(handle.first_leaves, opt_state))
    own = exchanges[0] if exchanges and not is_loaded else b""
    gathered = _job.gather_arrays(world, own) if all_ranks else []
    if not (is_fresh or is_loaded or all(map(len, gathered))):
        return _without_residuals("only some ranks have loaded them, and no step has shared them")
    state = {"velocities": velocities} if velocities else {}
    if is_loaded or all_ranks:
        return {"exchanges": list(map(_parts, exchanges if is_loaded else gathered)), **state}
    return {"exchange": {f"rank {world.rank} of {world.size}": _parts(own)}, **state}


def state_dict(
    average: optax.GradientTransformation, opt_state: Any, all_ranks: bool = False
) -> dict[str, Any]:
    """Returns the residuals of error feedback as NumPy arrays, in the layout of tersum.torch.

    average: the result of average_gradients().
    opt_state: the optimizer state that goes into the same checkpoint.
    all_ranks: whether to gather the state of all ranks, which must then all call it. A job with any
        number of ranks can load such a state. Its arrays have the same shapes in each step, even
        before the first. With False it returns only this rank's state.

    If a rank is dead or memory is short, it warns, and returns a state without residuals.

    Raises tersum.InvalidArgument if `opt_state` has no state of average_gradients(), or is not the
    state that the residuals belong to.

    Example:

        residuals = tersum.jax.state_dict(average, opt_state, all_ranks=True)
    """
    handle = _handle(average)
    nodes = jax.tree.leaves(opt_state, is_leaf=lambda node: isinstance(node, AverageState))
    stamps = [int(node.stamp) for node in nodes if isinstance(node, AverageState)]
    if not stamps:
        raise InvalidArgument("opt_state has no AverageState: pass the state of the optimizer")
    try:
        return _state_of(handle, opt_state, stamps, all_ranks)
    except (InvalidArgument, Mismatch):
        raise
    except (Error, MemoryError) as error:
        return _without_residuals(str(error) or "the host lacks the memory for them")


def _listed(items: Any) -> Any:
    """Returns a list that Flax has stored as a dict with the keys "0", "1", ... as a list again."""
    is_list = isinstance(items, Mapping) and "0" in items
    return [items[str(index)] for index in range(len(items))] if is_list else items


def _exchanges_in(state: Any) -> list[bytes]:
    """Returns the serialized residuals of each rank that a result of state_dict() contains.

    Raises InvalidArgument if `state` does not have that layout.
    """
    try:
        found = _listed(state["exchanges"]) if "exchanges" in state else state["exchange"].values()
        return [np.asarray(parts[""], np.uint8).tobytes() for parts in found]
    except (TypeError, KeyError, IndexError, AttributeError, ValueError):
        raise InvalidArgument("the state is not a result of tersum.jax.state_dict()") from None


def _require_own_or_all(exchanges: list[bytes]) -> None:
    """Raises InvalidArgument unless these serialized states are this rank's, or a whole job's.

    This rank's own must come from a job of the same size, whereas a whole job may have any size. An
    empty list passes. So do damaged bytes, which the next step reports on all ranks.
    """
    world = _job.world()
    try:
        owners = sorted(about(one)[:2] for one in exchanges)
    except InvalidArgument as error:
        if error.reason != "Damaged":
            raise
        return  # the next step reports the damage on all ranks
    are_all = owners == [(rank, len(owners)) for rank in range(len(owners))]
    if not are_all and owners != [(world.rank, world.size)]:
        whose = ", ".join(f"rank {rank} of {size}" for rank, size in owners)
        raise InvalidArgument(
            f"this state was saved by {whose}, but this is rank {world.rank} of {world.size}: load "
            "this rank's own state, or one from state_dict(..., all_ranks=True)"
        )


def load_state_dict(
    average: optax.GradientTransformation,
    state: Mapping[str, Any] | Sequence[Mapping[str, Any]] | None,
) -> None:
    """Restores the residuals that state_dict() returned. It does not communicate.

    Call it on all ranks. If `state` has the residuals of all ranks, a call on one rank is enough.

    average: the result of average_gradients().
    state: this rank's own state, one saved with all_ranks=True, or a list of every rank's state.
        With None the run resumes without residuals, which is an error otherwise.

    Raises tersum.InvalidArgument if `state` is none of these. The next step checks that it fits the
    gradients.

    Example:

        tersum.jax.load_state_dict(average, residuals)
    """
    averager = _handle(average).averager
    if state is None:
        averager.load(Saved([], {}))
        return
    found = _listed(state)
    states = list(found) if isinstance(found, Sequence) else [found]
    if not states:
        raise InvalidArgument("the list of states is empty: pass every rank's state")
    exchanges = [saved for one in states for saved in _exchanges_in(one) if len(saved) > 1]
    if failures := [np.asarray(one["failure"], np.uint8) for one in states if "failure" in one]:
        reason = failures[0].tobytes().decode(errors="replace")
        message = f"training resumes without the residuals of compression: {reason}"
        warnings.warn(message, stacklevel=2)
        exchanges = []
    _require_own_or_all(exchanges)
    velocities = states[0].get("velocities", {})
    copies = {name: np.array(one, np.float32, order="C") for name, one in velocities.items()}
    averager.load(Saved(exchanges, copies))
