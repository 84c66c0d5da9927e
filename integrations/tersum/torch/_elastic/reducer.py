"""Implements compress() for elastic jobs, whose gradients are averaged across the members."""

from __future__ import annotations

import contextlib
import weakref
from typing import Any, NoReturn

from ... import _momentum, _muon, _patches
from ..._exchange import muon as presets
from ..._output import Log
from .._feedback.job import JobFeedback
from .._feedback.scales import Scales
from .._frameworks import framework_of
from .._gradients import privacy
from .._gradients.forward import Hook
from .._gradients.reducer import Reducer
from .._gradients.rules import Choice
from .._gradients.source import Source
from .._weights import spec_of, untrained
from . import order
from .gradients import ElasticGradients
from .job import Job


def compress_job(
    job: Job,
    choice: Choice,
    has_optimizer: bool = False,
    scaler: Any = None,
    clip: float | None = None,
    check_every: int | None = None,
    weights: str = "",
    follow: bool = True,
) -> Reducer:
    """Implements compress() for a model in an elastic job, and returns the job's reducer.

    It is collective over the model's ranks. Raises ValueError if the job already uses compress() or
    sync(). Compressors do not take over the optimizer's momentum here, because all members would
    need the same value, whatever checkpoint each has loaded.

    has_optimizer: whether compress() got optimizer=, which only enables a warning if the
        compression is too strong for that optimizer.
    scaler: the program's GradScaler, if it was given.
    clip: each gradient is clipped to the L2 norm clip / sqrt(members) before it is sent.
    check_every: the number of steps between comparisons of the members' parameters.
    weights: the spec for the weight all-gathers of a fully_shard() model.
    follow: whether residuals are adjusted for clip_grad_norm_() and for any GradScaler.
    """
    privacy.check(job._member.module, choice)
    spec = spec_of(weights) if job._member.is_sharded else ""
    given = job._state.optimizers if has_optimizer and not job._member.is_sharded else []
    for_muon = _muon.names_among(job._member.module.named_parameters(), job._state.optimizers)
    rules, line = presets.rules_for(for_muon, *choice)
    choice = choice._replace(rules=rules)
    gradients = job._choose(lambda steps: ElasticGradients(steps, choice, clip, check_every))

    def report() -> None:
        """Says on rank 0 what Muon gets, and warns if Adam's gradients are compressed too much."""
        if line and job.rank == 0:
            Log().warning("%s", line)
        for optimizer in given if job.rank == 0 else ():
            _momentum.warn_if_too_coarse(optimizer, job._statistics())

    gradients.after_first_steps = report
    reducer = job._reducer = Reducer(JobControl(job, gradients, scaler, follow, spec))
    return reducer


def compress_by_default(job: Job) -> None:
    """Does compress(model) for a job whose program has called neither compress() nor sync().

    If Tersum was handling only the model's weight all-gathers, it first returns them to FSDP.
    Raises ValueError if a call of compress() before elastic() had other options.
    """
    order.refuse_lost_options(job._state.model)
    untrained.release(job._state.model)
    compress_job(job, Choice.of())


class _SharedScales:
    """Gives the loss scale and clipping history the state dict methods that a job's state needs.

    In this way new members and resumed runs rescale their residuals as the others do.
    """

    def __init__(self, scales: Scales) -> None:
        """Makes state_dict() call scales.save(), and load_state_dict() call scales.load()."""
        self.state_dict, self.load_state_dict = scales.save, scales.load


class JobControl:
    """Does the work of an elastic job's Reducer, whose state is the job's state."""

    has_state = True  # A checkpoint needs state_dict() for the position in the data.

    def __init__(
        self,
        job: Job,
        gradients: ElasticGradients | None = None,
        scaler: Any = None,
        follow: bool = False,
        weights: str = "",
    ) -> None:
        """Installs the hooks of the job's reducer. Collective over the model's ranks.

        gradients: what averages the job's gradients. With None, nothing is installed or
            communicated, and the reducer only passes calls on to the job.
        scaler: the program's GradScaler, which is added to the state that joining ranks get.
        follow: whether residuals are adjusted for clip_grad_norm_() and for any GradScaler.
        weights: the spec for the weight all-gathers of a fully_shard() model, or empty for FSDP's.
        """
        self._job, self.model = job, weakref.ref(job._state.model)
        self._undo = contextlib.ExitStack()
        self._shards: Source | None = None
        if gradients is None:
            return
        state = job._state
        if job._member.is_ddp:
            hook = Hook(gradients.before_forward)
            self._undo.callback(state.model.register_forward_pre_hook(hook).remove)
        if job._member.any(bool(weights)):
            self._shards = (
                framework_of(state.model)
                .load("gradients")
                .gather_weights(state.model, weights or "none")
            )
            assert self._shards is not None
            self._undo.callback(self._shards.close)
        if scaler is not None and not any(scaler is one for one in state.others.values()):
            state.others["GradScaler"] = scaler
        if not job._member.any(job._native.has_state) or not (follow or scaler is not None):
            return
        self._feedback = JobFeedback(job._state, job._member.backends, gradients.residuals)
        state.method_state["compress()"] = _SharedScales(self._feedback.scales)
        gradients.before_backward = self._feedback.before_backward
        if follow:
            self._undo.callback(_patches.CLIPPING.add_method(self._feedback.limit))

    def statistics(self) -> dict[str, int]:
        """Returns the job's traffic counters by name.

        With weights=, the FSDP collectives among this model's ranks count too.
        """
        inside = self._shards.statistics() if self._shards else {}
        return {name: one + inside.get(name, 0) for name, one in self._job._statistics().items()}

    def state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        """Returns job.state_dict(all_ranks). `has_fixed_keys` is ignored."""
        return self._job.state_dict(all_ranks)

    def load_state_dict(self, state: Any) -> None:
        """Restores the job's state, as job.load_state_dict() does."""
        self._job.load_state_dict(state)

    def close(self) -> dict[str, int]:
        """Removes the reducer's hooks, leaves the job, and returns the last counters."""
        counters = self.statistics()
        self._undo.close()
        self._job.close()
        return counters

    @property
    def source(self) -> NoReturn:
        """Raises ValueError, because an elastic job drives its exchanges itself."""
        self.get_step()

    def get_step(self) -> NoReturn:
        """Raises ValueError, which refers the user to job.step."""
        raise ValueError("an elastic job counts its own steps: use job.step and job.state_dict()")

    def set_step(self, step: int) -> NoReturn:
        """Raises that error too."""
        self.get_step()
