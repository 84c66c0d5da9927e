"""The reducer whose ranks are the members of an elastic job."""

from __future__ import annotations

import contextlib
import weakref
from typing import Any, NoReturn

from ... import _momentum, _patches
from .._elastic import Job
from .._elastic.gradients import Gradients
from .clipping import Lengths
from .exchange import Choice
from .forward import Hook
from .reducer import Reducer
from .scales import Scales
from .shards import Shards


def attach(
    job: Job, choice: Choice, has_optimizer: bool, clip: float | None, check_every: int | None
) -> Gradients:
    """Compressors take over no momentum: all members need the same, whatever each has loaded."""
    given = job._state.optimizers if has_optimizer and not job._member.is_sharded else []
    gradients = job._choose(lambda steps: Gradients(steps, choice, clip, check_every))

    def warn_if_too_coarse() -> None:
        for optimizer in given if job.rank == 0 else ():
            _momentum.warn_if_too_coarse(optimizer, job._statistics())

    gradients.after_first_steps = warn_if_too_coarse
    return gradients


class _SharedScales:
    """All members decide alike, so newcomers and checkpoints need what Scales has seen."""

    def __init__(self, scales: Scales) -> None:
        self.state_dict, self.load_state_dict = scales.save, scales.load


class ElasticReducer(Reducer):
    """Its state is the job's. Without `gradients` it only has the counters of the job."""

    def __init__(
        self,
        job: Job,
        gradients: Gradients | None = None,
        scaler: Any = None,
        follow: bool = False,
        weights: str = "",
    ) -> None:
        """weights: the spec of the all-gathers inside the member; empty: FSDP's own."""
        self._job, self._model = job, weakref.ref(job._state.model)
        self._is_ddp = False  # gradients that are clipped are always those of all members
        self._scales, self._versions, self._last_counters = None, {}, None
        self._undo = contextlib.ExitStack()
        self._shards: Shards | None = None
        if gradients is None:
            return
        job._reducer, state = self, job._state
        if job._member.is_ddp:
            hook = Hook(gradients.before_forward)
            self._undo.callback(state.model.register_forward_pre_hook(hook).remove)
        if job._member.any(bool(weights)):
            self._shards = Shards(state.model, None, weights or "none")
            self._undo.callback(self._shards.close)
        if scaler is not None and not any(scaler is one for one in state.others.values()):
            state.others["GradScaler"] = scaler
        if not job._member.any(job._native.has_state) or not (follow or scaler is not None):
            return
        self._scales = Scales(job._member.backends, gradients.scale_residuals)
        state.of_method["compress()"] = _SharedScales(self._scales)
        gradients.before_pass = self._begin_pass
        if follow:
            self._listen(_patches.CLIPPING, self._limit)

    def _begin_pass(self) -> Lengths | None:
        assert self._scales is not None
        self._scales.scaler = self._job._state.scaler
        self._scales.follow()
        return self._scales.lengths_of_pass(None)  # weights have other versions on a newcomer

    def statistics(self) -> dict[str, int]:
        """As with fixed members. With weights=, FSDP's collectives in the member count, too."""
        if self._last_counters is not None:
            return dict(self._last_counters)
        inside = self._shards.statistics() if self._shards else {}
        return {name: one + inside.get(name, 0) for name, one in self._job._statistics().items()}

    def _state_dict(self, all_ranks: bool, has_fixed_keys: bool) -> dict[str, Any]:
        return self._job.state_dict(all_ranks)

    def load_state_dict(self, state: Any) -> None:
        """That of the job."""
        self._job.load_state_dict(state)

    def close(self) -> None:
        """Leaves the job, as its own close() does."""
        if self._last_counters is None:
            self._last_counters = self.statistics()
            self._undo.close()
            self._job.close()

    @property
    def has_state(self) -> bool:
        """A checkpoint always needs state_dict(), for the place in the data."""
        return True

    def _open_source(self) -> NoReturn:
        raise ValueError(
            "an elastic job counts its steps itself: use job.step and its state_dict()"
        )
