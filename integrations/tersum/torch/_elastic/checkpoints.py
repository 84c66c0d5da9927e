"""Saves and loads job.state_dict(), with which a job resumes after all its members were lost.

The state supplements those of the model and the optimizer, and has this layout:

    {"job": (bytes,), "shard 0": (bytes,), ...}

"job" has the format's number and the position in the data. "shard n" belongs to rank n within a
member. It has the state that all members share, and a part for each member that has contributed
one: its residuals, random number generators and buffers. If the first member saves alone, it also
has the residuals that it has fetched from the others. The bytes are wrapped in tuples because
torch.distributed.checkpoint loads a tensor only into another of the same size.

Members of the resumed job are numbered in the order of their arrival, so the parts are reassigned.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import warnings
from collections.abc import Mapping
from typing import Any

import torch

from ..._elastic import Step
from ..._elastic.assigner import Assigner
from ..._library import Error
from ..._names import renamed
from ..._tensors import as_real
from .. import _interruptions
from .._replicas import local
from . import generators
from .packing import as_bytes, as_tensor, pack, unpack
from .state import VELOCITIES, Progress
from .steps import Steps

FORMAT = 1
_LOST = "a member was lost while the elastic job was resuming: restart it"
_HURRIED_BYTES = 1 << 28  # of the other members' residuals, which may delay an exit
_Parts = dict[int, dict[str, Any]]  # by member


def _real_values(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns views of this rank's floating-point parameters and stored buffers, by name."""
    stored = model.state_dict().keys()
    buffers = [(name, one) for name, one in model.named_buffers() if name in stored]
    views = {name: as_real(local(one)) for name, one in (*model.named_parameters(), *buffers)}
    return {name: one for name, one in views.items() if one.is_floating_point()}


def _warn(text: str) -> None:
    """Issues a UserWarning that points to the caller's line."""
    warnings.warn(text, stacklevel=2)


class Checkpoints:
    """Saves an elastic job's state, and applies a loaded one when this rank joins the job.

    A member is one process, or all ranks of a DDP or FSDP model. A member's "part" of a checkpoint
    has what only that member knows: its residuals, random number states and buffers.
    """

    def __init__(self, steps: Steps) -> None:
        """Sets `steps.after_begin`, so that the job's first step finishes loading a checkpoint."""
        self._steps, self._state, self._member = steps, steps.state, steps.member
        self._loaded: Mapping[str, Any] | None = None  # until this rank is in the job
        self._parts: _Parts = {}
        self._fetched: _Parts = {}  # These have only residuals.
        self._step = 0  # the step of the loaded checkpoint
        self._had_local_steps = False  # Its members had different weights.
        self._left: tuple[torch.Tensor, _Parts] | None = None  # the residuals at before_leave()
        steps.after_begin = self._after_begin

    @property
    def _is_sync(self) -> bool:
        """Whether the job uses sync() rather than compress()."""
        return "sync()" in self._state.method_state

    def _unpack_entry(self, value: Any) -> Any:
        """Deserializes one value of job.state_dict(), which is a uint8 tensor in a 1-tuple.

        Raises ValueError if it is damaged or not safe to load.
        """
        try:
            return unpack(as_bytes(value[0]), self._state.model)
        except (RuntimeError, EOFError, OSError) as error:
            raise ValueError("the job's state is damaged: load an earlier checkpoint") from error

    def _gather(self, data: bytes) -> list[bytes]:
        """Returns the `data` of all members that make this call, in no fixed order. It blocks."""
        return self._steps.signals.wait(lambda: self._steps.native.gather(data))

    def _gather_parts(self, own: _Parts) -> _Parts:
        """All-gathers the members' dictionaries `own`, and returns them merged. It blocks.

        Each maps a member's index to that member's saved state, such as its residuals.
        """
        found = [unpack(one, self._state.model) for one in self._gather(pack(own))]
        return {index: part for parts in found for index, part in parts.items()}

    # ---- saving ----

    def before_leave(self, is_exiting: bool) -> None:
        """Keeps this rank's residuals, and on the first member the others', for a later save().

        That checkpoint is of this step. A member that inherits the residuals has them from its next
        step on, so no checkpoint has them twice.

        is_exiting: whether the process is about to end. It then does not wait for a large fetch.
        """
        with contextlib.suppress(Error, MemoryError):  # save() then refuses.
            own = as_tensor(self._steps.native.save())
            is_small = len(own) * (len(self._steps.members) - 1) <= _HURRIED_BYTES
            self._left = own, self._fetch() if is_small or not is_exiting else {}

    def _lacking_after_leave(self, all_ranks: bool) -> str:
        """Returns what a checkpoint should have, but cannot get since this rank has left, or ""."""
        steps, has_state = self._steps, self._steps.native.has_state
        if self._left is None:
            return "the residuals, since this rank has left inside a step" * has_state
        if not all_ranks or len(steps.members) < 2:
            return ""
        rounds = self._state.method_state.get("sync()")
        if rounds and rounds.has_local_steps():
            return "the other members' steps since the last sync round"
        return "the other members' residuals" * (has_state and not self._left[1])

    def save(self, progress: Progress, all_ranks: bool, is_closed: bool) -> dict[str, Any]:
        """Returns the result of job.state_dict(), for a job that is to resume at `progress`.

        A checkpoint that has been loaded but not yet applied is returned as it is.

        all_ranks: whether to gather the state of all ranks, which is collective. It warns if some
            members are missing.
        is_closed: whether this rank has left the job. Then the residuals are those of
            before_leave(). If it lacks any state, it raises RuntimeError, or after a signal warns.
        """
        if self._loaded is not None:
            return dict(self._loaded)
        steps, state = self._steps, self._state
        index, assigner = max(0, steps.index), steps.checkpoint_assigner
        if is_closed and (lacking := self._lacking_after_leave(all_ranks)):
            text = f"job.state_dict() cannot get {lacking}: call it before job.close()"
            if not (steps.signals.is_terminated or _interruptions.is_urgent()):
                raise RuntimeError(text)
            _warn(text)
        self._member.reshard()
        parts = {index: self._own_part(with_program=all_ranks and self._is_sync)}
        if all_ranks and steps.members and state.deferred is None and not is_closed:
            parts = self._gather_parts(parts)
            if len(parts) < len(steps.members):
                _warn(
                    f"state_dict(all_ranks=True) has the residuals of {len(parts)} of "
                    f"{len(steps.members)} members: the others were lost, or have not called it"
                )
        rounds = state.method_state.get("sync()")
        waiting = rounds.waiting_gradients() if rounds else state.accumulated_gradients(progress)
        fetched = self._left[1] if self._left else {} if all_ranks else self._fetch()
        shard = {
            "parts": parts,
            "fetched": fetched,
            "has_local_steps": bool(rounds and rounds.has_local_steps()),
            "held": state.held,
            "gradients": waiting,
            "method": {name: one.state_dict() for name, one in state.method_state.items()},
        }
        job = {
            "format": FORMAT,
            "place": dataclasses.asdict(progress),
            "has_residuals": steps.native.has_state,
            "left": assigner.left,
            "dealt": [assigner.pending.get(one, []) for one in steps.members] or [[]],
            "member": index,
            "ranks": self._member.size,
        }
        own = as_tensor(pack(shard))
        shards = enumerate(self._member.gather(own)) if all_ranks else [(self._member.rank, own)]
        return {"job": (as_tensor(pack(job)),), **{f"shard {n}": (one,) for n, one in shards}}

    def _fetch(self) -> _Parts:
        """Returns the other members' residuals on the first one, if it can get all of them."""
        try:
            fetched = enumerate(self._steps.native.fetch(), 1)
            return {index: {"library": as_tensor(saved)} for index, saved in fetched}
        except (Error, MemoryError):  # The resume warns.
            return {}

    def _own_part(self, with_program: bool) -> dict[str, Any]:
        """Returns this rank's own state for a checkpoint: residuals, random states and buffers.

        with_program: whether to add the result of _save_program(), such as the model's state dict,
            which differs between members under sync().
        """
        model = self._state.model
        stored = model.state_dict().keys()
        part = {
            "library": self._left[0] if self._left else as_tensor(self._steps.native.save()),
            "generators": generators.save(model),
            "buffers": {name: one for name, one in model.named_buffers() if name in stored},
        }
        if with_program:
            part["program"] = self._save_program()
        return part

    def _save_program(self) -> torch.Tensor:
        """Serializes what differs between the members of a job with sync(), as a uint8 tensor.

        That is the model, its accumulated gradients, the optimizers and the program's other
        objects. With a delay it is also the state of sync(), which has the weights that this member
        has sent in a round in flight.
        """
        program, rounds = self._state.program_state(), self._state.method_state["sync()"]
        program["gradients"] = rounds.waiting_gradients()
        if rounds.has_delay:
            program["sync()"] = rounds.state_dict()
        return as_tensor(pack(program))

    def _load_program(self, saved: torch.Tensor) -> None:
        """Restores a result of _save_program(). It warns if that is too old to cover a delay."""
        program = unpack(as_bytes(saved), self._state.model)
        rounds = self._state.method_state["sync()"]
        program["model"] = self._with_present_names(program["model"])
        self._state.load_program_state(program)
        self._state.set_gradients(program.get("gradients", {}))
        if "sync()" in program:
            rounds.load_state_dict(program["sync()"])
        elif rounds.has_delay and len(self._steps.members) > 1:
            _warn(
                "this checkpoint is older than Tersum 1.1.0, and lacks the weights that each "
                "member had sent. If a sync round was in flight, the difference between the "
                "members' weights may count twice in that round"
            )

    def _with_present_names(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Returns a saved state dict of the model, with the names that the model has now."""
        keys = self._state.model.state_dict().keys()
        return saved if keys == saved.keys() else renamed(saved, keys)

    # ---- loading ----

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restores the step and the position in the data from a result of job.state_dict().

        The rest is kept, and applied by prepare() and the job's first step. Raises RuntimeError if
        this rank has already joined, and ValueError if `saved` is not a job's state, is damaged or
        has a newer format.
        """
        if self._steps.members:
            raise RuntimeError(
                "this rank has already joined the elastic job: call load_state_dict() before the "
                "first job.batches() or job.steps()"
            )
        if not (isinstance(saved, Mapping) and "job" in saved and len(saved) > 1):
            raise ValueError("not the state of an elastic job: pass the result of job.state_dict()")
        job = self._unpack_entry(saved["job"])
        if job["format"] > FORMAT:
            raise ValueError(
                f"the job's state has format {job['format']}, and this version reads formats up to "
                f"{FORMAT}: upgrade Tersum"
            )
        state, progress = self._state, Progress(**job["place"])
        progress.resumes = {"dealt": job["dealt"]}
        state.progress, state.assigner = progress, Assigner(job["left"])
        state.calls = progress.call - progress.is_in_call
        self._loaded, self._step = saved, progress.step

    @property
    def is_between_calls(self) -> bool:
        """Whether load() has a checkpoint not yet applied that was saved outside job.batches()."""
        return self._loaded is not None and not self._state.progress.is_in_call

    def prepare(self) -> None:
        """Applies what all members share of the checkpoint from load(), before this rank joins.

        That is the state of compress() or sync(), and any accumulated gradients. Residuals follow
        in the job's first step. It is collective over this member's ranks, even without a
        checkpoint, and does nothing once they have joined.

        Nothing is applied if those ranks have loaded different steps, or, with a warning, if only
        one of checkpoint and job uses sync(). Under sync() it raises ValueError unless each rank
        finds its own state, saved by a member of the same size.
        """
        saved, self._loaded = self._loaded, None
        if self._steps.members:
            return
        if len(set(self._member.gather_ints(self._step if saved else -1))) > 1:
            self._state.progress.resumes, self._step = None, 0  # A running job will supply these.
            return
        if saved is None:
            return
        state, job = self._state, self._unpack_entry(saved["job"])
        key = f"shard {self._member.rank}"
        is_own = key in saved and job["ranks"] == self._member.size
        shard = self._unpack_entry(saved[key if is_own else max(saved)])
        if self._is_sync != ("sync()" in shard["method"]):
            _warn(
                "the checkpoint and this job differ in whether they use sync(), so only the "
                "position in the data is restored"
            )
            return
        if job["has_residuals"] and not self._steps.native.has_state:
            _warn("this compressor keeps no residuals, so the job drops the saved residuals")
        self._steps.native.load([as_bytes([*shard["parts"].values()][0]["library"])], False)
        if self._is_sync and self._member.any(not is_own):
            raise ValueError(
                f"sync() needs the saved state of all {job['ranks']} ranks of a member: start "
                "members of that size, and load each rank's own job.state_dict(), or one saved "
                "with all_ranks=True"
            )
        if is_own or not self._member.is_sharded:
            state.held = renamed(shard["held"], dict(state.model.named_parameters()))
            state.set_gradients(shard["gradients"])
        for name in state.method_state.keys() & shard["method"].keys():
            if is_own or name != VELOCITIES:  # Velocities belong with the residuals.
                state.method_state[name].load_state_dict(shard["method"][name])
        self._had_local_steps = shard.get("has_local_steps", self._is_sync)
        self._parts = shard["parts"] if is_own else {}
        self._fetched = shard.get("fetched", {}) if is_own else {}
        if self._is_sync and "program" not in self._parts[job["member"]]:
            self._parts[job["member"]]["program"] = self._save_program()

    def _after_begin(self, step: Step) -> None:
        """Runs when a step has begun. In a job's very first, it resumes from any loaded checkpoint.

        That is collective. It raises ValueError if this member's ranks are at different steps, and
        warns if this rank has loaded a later step than the job starts from.
        """
        progress, loaded = self._state.progress, (self._parts, self._fetched)
        self._parts, self._fetched = {}, {}
        if step.number == 0 and len(set(found := self._member.gather_ints(progress.step))) > 1:
            raise ValueError(
                f"the ranks of the job's first member have loaded different steps, {found}: load "
                "the same checkpoint on all ranks, and delete it only once all have saved the next"
            )
        if step.number == 0 and self._step > progress.step:
            _warn(
                f"this rank has loaded step {self._step}, but the job starts from its first "
                f"member's step {progress.step}: load the same checkpoint on all ranks"
            )
        resumes, progress.resumes = progress.resumes, None
        if resumes is not None and step.number == 0:
            self._resume(resumes["dealt"], *(loaded if self._step == progress.step else ({}, {})))
        self._step = 0

    def _resume(self, assigned: list[Any], parts: _Parts, fetched: _Parts) -> None:
        """Gives the saved members' residuals and samples to the present members. Collective.

        If the members match the saved ones in number and size, and all saved states were loaded,
        each takes one. Otherwise the residuals that are available are spread over them, and under
        sync() all get the mean of the available models. Samples that were assigned but had not yet
        counted are assigned anew, unless a model that has trained on them continues.

        assigned: those samples' ranges for each saved member.
        parts: the members' own states that this rank has loaded, by their saved index.
        fetched: the same for those that have only residuals. They stand in for parts that all lack.
        """
        steps, assigner = self._steps, self._state.assigner
        offer = json.dumps([steps.index, [[*parts], [*fetched]]]).encode()
        offers = dict(map(json.loads, self._gather(offer)))
        holders, stand_ins = (
            [sorted(who for who in offers if n in offers[who][kind]) for n in range(len(assigned))]
            for kind in (0, 1)
        )
        fits = all(holders) and len(offers) == len(steps.members) == len(assigned)
        if self._member.any(not fits):
            givers = [who or others for who, others in zip(holders, stand_ins)]
            own = [n for n, who in enumerate(givers) if who and who[n % len(who)] == steps.index]
            found = [n for n, who in enumerate(holders) if who]
            self._warn_of_missing(all(givers), all(holders))
            if self._is_sync and self._member.any(len(found) > 1):
                self._take_mean({n: parts[n] for n in own if n in parts}, found)
            self._take_residuals([(fetched | parts)[n] for n in own])  # No gather works after that.
            counted = dict.fromkeys(found, steps.members[0])
        else:
            self._take_own_part(parts, holders)
            counted = dict(enumerate(steps.members))
        for index, ranges in enumerate(assigned):
            if index in counted and ranges and self._is_sync:
                assigner.pending.setdefault(counted[index], []).extend(ranges)
            else:
                assigner.left = sorted(assigner.left + ranges)

    def _warn_of_missing(self, has_residuals: bool, has_parts: bool) -> None:
        """Warns on the job's rank 0 if what only some saved members knew is lost. Collective.

        has_residuals, has_parts: whether the present members have loaded those of all saved ones.
        """
        native = self._steps.native
        lost = ["some residuals"] * self._member.any(native.has_state and not has_residuals)
        has_steps = self._had_local_steps and self._state.progress.last_step  # not in batches()
        if self._member.any(not has_parts) and has_steps:
            lost.append("any steps that other members had made since the last sync round")
        if lost and self._steps.index == self._member.rank == 0:
            _warn(
                f"the elastic job resumes without {' and '.join(lost)}. To keep all state, save "
                "job.state_dict(all_ranks=True), or let each rank save and load its own. Then "
                "start members of the same size"
            )

    def _take_residuals(self, own: list[dict[str, Any]]) -> None:
        """Loads the residuals of some saved members into this one, if compressors keep any.

        It is collective. `own` has the states of the saved members that this one takes over.
        """
        native = self._steps.native
        if self._member.any(native.has_state):
            residuals = [as_bytes(part["library"]) for part in own]
            self._steps.signals.wait(lambda: native.load(residuals, False))

    @torch.no_grad()
    def _take_mean(self, own: _Parts, found: list[int]) -> None:
        """Gives all members the mean of the saved members' models under sync(). Collective.

        The optimizers stay those of the first member. Raises RuntimeError if a member is lost.

        own: the saved members' states that this member contributes.
        found: the saved indices of all states that any member contributes.
        """
        model, rounds = self._state.model, self._state.method_state["sync()"]
        programs = {n: unpack(as_bytes(part["program"]), model) for n, part in own.items()}
        programs = self._gather_parts(
            {
                n: {k: one[k] for k in one.keys() & {"model", "sync()"}}
                for n, one in programs.items()
            }
        )
        if self._member.any(sorted(programs) != found):
            raise RuntimeError(_LOST)
        self._member.reshard()
        means: dict[str, torch.Tensor] = {}
        for count, index in enumerate(reversed(found), 1):  # The first one's integers stay.
            program = programs.pop(index)
            model.load_state_dict(self._with_present_names(program["model"]))
            if "sync()" in program:  # A round in flight corrects each member's weights differently.
                rounds.load_state_dict(program["sync()"])
                if not rounds.complete():
                    raise RuntimeError(_LOST)
            for name, values in _real_values(model).items():
                own_values = values.to("cpu", torch.promote_types(values.dtype, torch.float32))
                mean = means.setdefault(name, own_values.clone())
                mean.copy_(mean.where(mean == own_values, mean.lerp(own_values, 1 / count)))
        for name, values in _real_values(model).items():
            values.copy_(means[name])

    def _take_own_part(self, parts: _Parts, holders: list[list[int]]) -> None:
        """Restores the state of the saved member that had this member's index. Collective.

        That is its residuals, buffers and random states, and under sync() its model and optimizers.
        Members that lack theirs get it from another. Raises RuntimeError if that one has been lost.

        parts: the members' own states that this rank has loaded, by their saved index.
        holders: for each saved index, the indices of the present members that have loaded it.
        """
        state, index = self._state, self._steps.index
        asked = [n for n, who in enumerate(holders) if n not in who]
        if self._member.any(bool(asked)):
            parts = parts | self._gather_parts(
                {n: parts[n] for n in asked if holders[n][0] == index}
            )
        if self._member.any(index not in parts):
            raise RuntimeError(_LOST)
        part = parts[index]
        self._steps.native.load([as_bytes(part["library"])], True)
        if "program" in part and self._is_sync:
            self._load_program(part["program"])
        buffers = dict(state.model.named_buffers())
        with torch.no_grad():
            for name, saved in renamed(part["buffers"], buffers).items():
                if name in buffers:
                    buffers[name].copy_(saved)
        generators.load(state.model, part["generators"])
