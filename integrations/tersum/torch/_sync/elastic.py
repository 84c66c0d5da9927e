"""Implements sync() for an elastic job, in which each sync round is one step of the library."""

from __future__ import annotations

import contextlib
import ctypes
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from ... import _devices, _patches
from ..._model_sync import ModelSync
from ..._steps import waiting
from ..._tensors import ELEMENT_TYPES, array_of, as_real, digests_of
from .._elastic.gradients import STEP_OUTSIDE_LOOP, Trainable, has_zero_lr
from .._elastic.packing import pack, unpack
from .._elastic.state import Progress
from .._elastic.steps import Steps
from .._replicas import are_equal, local
from .._wrappers import parameters_of
from .warm_up import WarmUp

# With these words in a spec, the members' weights still differ after a sync round.
_PARTIAL_ROUNDS = "delay", "fragments", "streaming", "easgd"


class ElasticSync:
    """What sync() returns in an elastic job, whose members (model replicas) may join and leave."""

    def __init__(self, steps: Steps, method: str, job: Any) -> None:
        """Gives the library copies of the trained parameters, and hooks the job's optimizers.

        steps: the state machine that drives the job's loop, and calls this object for each batch.
        method: the spec of the method, such as "diloco:steps=100".
        job: the object that elastic() has returned.

        Raises ValueError if the job has a grace time, and objects that a replay cannot update.
        """
        unreplayed = steps.replay.needs_loop()
        if unreplayed and job._has_grace:
            raise ValueError(
                f"under sync(), a rank that is left behind cannot update state[{unreplayed[0]!r}] "
                "for the steps that it misses: leave grace out"
            )
        self._waits_for_newcomers = bool(unreplayed)
        self._job, self._steps, self._member = job, steps, steps.member
        self._member.reshard()
        self._trained = Trainable(self._member.module)
        self._device = self._member.device_for(method)
        self._values = {
            name: torch.empty(one.shape, dtype=one.dtype, device=self._device).copy_(one)
            for name, one in self._parts().items()
        }
        arrays = {name: (array_of(values), None) for name, values in self._values.items()}
        self._stream = _devices.current_stream(self._device)  # the program's, at the last round
        self._library = ModelSync(steps.native, arrays, method, self._on_gpu, "sync_create_elastic")
        roll_call = {f"(present with {self._member.kind})": ((1,), ELEMENT_TYPES[torch.float32])}
        self._roll_call = steps.native.add_exchange(roll_call, "none")
        self._present = ctypes.c_float()
        self._counters = dict.fromkeys(("steps", "meetings", "setup_bytes"), 0)
        self.dense_bytes = 0
        self._has_replayed = False  # since the last sync round
        self._stepped: set[Any] = set()
        self._has_counted = False
        self._before_batch: dict[str, torch.Tensor] = {}  # copies of the gradients that waited
        optimizers = steps.state.optimizers
        self._hooks = [one.register_step_pre_hook(self._before_step) for one in optimizers]
        self._hooks += [one.register_step_post_hook(self._after_step) for one in optimizers]
        self._warm_up: WarmUp | None = None
        if self._needs_gradients():
            self._warm_up = WarmUp(steps, self._trained, method, self._needs_gradients)
        self._shared = steps.state.method_state["sync()"] = _SharedState(self._library, method)
        self._shared.complete = lambda: self._run_round(self._library.average)
        self._shared.waiting_gradients = self._waiting_gradients
        self._shared.has_local_steps = self._has_local_steps
        self._averaged_step = 0  # the job's last step after which all members had the same weights
        self._has_whole_rounds = not any(one in method for one in _PARTIAL_ROUNDS)

    def _has_local_steps(self) -> bool:
        """Returns whether the members may have made steps that the others' weights lack."""
        step = self._steps.state.progress.step
        return not self._needs_gradients() and step != self._averaged_step

    def _needs_gradients(self) -> bool:
        """Returns whether the next step averages gradients, as in a warm-up or under "bsp"."""
        return self._library.needs()[0]

    def _parts(self) -> dict[str, torch.Tensor]:
        """Returns views of this rank's nonempty shares of the trained parameters, by name.

        A share is the local shard under FSDP, some rows under DDP, and otherwise the whole tensor.
        Complex numbers are viewed as real pairs.
        """
        parts = {name: self._member.part(p) for name, p in self._trained.named.items()}
        return {name: one for name, one in parts.items() if one.numel()}

    @contextlib.contextmanager
    def _on_gpu(self) -> Iterator[int | None]:
        """Makes the GPU of the weights' copies current, and yields the last round's stream handle.

        It yields None if the copies are on the CPU.
        """
        with _devices.on_device(self._device):
            yield _devices.handle_of(self._stream)

    def average(self) -> None:
        """Replaces the trained parameters and the buffers on all ranks by their average.

        Call it on all ranks before you evaluate or save the model. Training can go on afterwards.
        It does nothing on a rank that has not yet joined or caught up. Outside a batch, it raises
        RuntimeError if the job has gone on without this rank.
        """
        steps = self._steps
        if steps.state.deferred is not None or not steps.members:
            return  # This rank has not caught up with the members, and has trained nothing.
        steps.native.set_check(steps.state.progress.step)
        steps.native.wait_for_all()
        if self._run_round(self._library.average):
            self._average_buffers()
            self._averaged_step = steps.state.progress.step
        elif not steps.is_in_batch:
            raise RuntimeError("average() failed: the elastic job has continued without this rank")

    def _gather(self, own: Any) -> list[Any]:
        """All-gathers `own` over the members, and returns a list, the oldest member's first."""
        steps = self._steps
        found = steps.signals.wait(lambda: steps.native.gather(pack([steps.index, own])))
        pairs = [unpack(one, self._member.model) for one in found]
        return [one for _, one in sorted(pairs, key=lambda pair: pair[0])]

    @torch.no_grad()
    def _average_buffers(self) -> None:
        """Averages the model's buffers that differ between members, in place. Collective.

        Buffers that are not floating-point get the values of the oldest member.
        """
        buffers = [local(one) for one in self._member.module.buffers()]
        if not buffers:
            return
        by_buffer = zip(buffers, *self._gather(digests_of(buffers)))
        differing = [buffer for buffer, *found in by_buffer if len(set(found)) > 1]
        if not self._member.any(bool(differing)):
            return
        for buffer, *found in zip(differing, *self._gather(differing)):
            is_float = buffer.is_floating_point()
            buffer.copy_(torch.stack(found).double().mean(0) if is_float else found[0])

    def statistics(self) -> dict[str, int]:
        """Returns a dict of this rank's counters.

        steps: the batches, including those without an optimizer step.
        meetings: the sync rounds.
        sent_bytes: all bytes sent for steps and for average().
        dense_bytes: the bytes that an all-reduce in fp32 would have sent in these steps.
        setup_bytes: always 0, because the state sent to joining ranks is not counted.
        """
        sent = self._steps.native.statistics()["sent_bytes"]
        return {**self._counters, "sent_bytes": sent, "dense_bytes": self.dense_bytes}

    def close(self) -> None:
        """Leaves the job, as job.close() does. Call average() first."""
        self._job.close()

    def set_steps(self, steps: int) -> None:
        """Sets the number of batches between sync rounds. Call it on all ranks, between epochs."""
        self._shared.set_steps(steps)

    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the job's state_dict(), which includes the state of the sync rounds.

        all_ranks: if True, the result has the state of all ranks, and all must make the call.
        """
        state: dict[str, Any] = self._job.state_dict(all_ranks)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a result of state_dict() by job.load_state_dict(). Call it before any step."""
        self._job.load_state_dict(state)

    @torch.no_grad()
    def _run_round(self, call: Any, frozen: Sequence[str] = ()) -> bool:
        """Copies the parameters to the library, runs `call` on them, and copies the results back.

        `call` is the library's average() or after_update(), and blocks for the other members.
        Returns False if the job has gone on without this rank's contribution, and else True.

        frozen: names of parameters that must keep their values. It raises RuntimeError if the round
            would change one. Keeping it is not enough, because a rank that catches up on missed
            steps skips the loop's body, and so cannot know what was frozen there.
        """
        self._member.reshard()
        parts, self._stream = self._parts(), _devices.current_stream(self._device)
        for name, part in parts.items():
            self._values[name].copy_(part)
        with waiting():
            self._steps.signals.wait(call)
        moved = [name for name in frozen if not are_equal(parts[name], self._values[name])]
        for name, part in parts.items():
            if name not in moved:
                part.copy_(self._values[name])
        self._member.gather_rows(list(map(as_real, self._trained.named.values())))
        done = self._steps.native.finished_step()
        has_counted = done is None or self._steps.record(done)
        if moved:
            raise RuntimeError(
                f"{moved[0]} is frozen, but in an elastic job the sync method would keep changing "
                "it: freeze it before sync(), or start a new job with it frozen"
            )
        return has_counted

    def _count_step(self) -> None:
        """Counts one local step, and runs a sync round if one is due, which blocks for the others.

        In the last step of a warm-up, it averages the parameters and starts the method from them.
        """
        self._has_counted = True
        self._steps.state.progress.step += 1
        ranks, elements = len(self._steps.members), sum(v.numel() for v in self._values.values())
        self._counters["steps"] += 1
        self.dense_bytes += 8 * elements * (ranks - 1) // ranks
        is_warming_up, needs_parameters = self._library.needs()
        if is_warming_up and needs_parameters:
            self._end_warm_up()
        elif needs_parameters:
            self._run_round(self._library.after_update, self._frozen())
            self._has_replayed = False
            self._counters["meetings"] = self._library.statistics()["meetings"]
        else:
            self._library.after_update()
        if is_warming_up or (needs_parameters and self._has_whole_rounds):
            self._averaged_step = self._steps.state.progress.step

    def _end_warm_up(self) -> None:
        """Ends the initial steps that average gradients, and starts the sync method. Collective.

        It first averages the parameters, unless a member had no batch in this step. The method must
        start from identical weights on all members, even if their hardware differs.
        """
        if not self._steps.has_idle_member:  # An idle member has missed this update.
            self._steps.native.wait_for_all()
            self._run_round(self._library.average)
        self._run_round(self._library.after_update)

    def _frozen(self) -> list[str]:
        """Returns the names of the frozen parameters that are as the last sync round left them.

        A loop such as a GAN's freezes a parameter only for a part of each batch. So a rank that has
        left batches out cannot tell, and returns none.
        """
        named, parts = self._trained.named, {} if self._has_replayed else self._parts()
        return [
            name
            for name, part in parts.items()
            if not named[name].requires_grad and are_equal(part, self._values[name])
        ]

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        """Raises RuntimeError if the optimizer steps outside the job's loop with a nonzero lr."""
        if not self._steps.is_in_batch and not has_zero_lr(optimizer):
            raise RuntimeError(STEP_OUTSIDE_LOOP)

    @_patches.uncompiled
    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Notes an optimizer's step in a batch. When all have stepped, it counts one local step.

        That happens once per batch, and may run a sync round.
        """
        if not self._steps.is_in_batch:
            return
        self._stepped.add(optimizer)
        if len(self._stepped) == len(self._steps.state.optimizers) and not self._has_counted:
            self._count_step()

    # ---- what Steps calls ----

    def share_gradients(self) -> bool:
        """Averages the gradients of the optimizers that did not step in the last batch. Collective.

        It does so only while the method averages gradients. Returns whether it has averaged any.
        """
        return self._warm_up is not None and self._warm_up.share_gradients()

    def begin_batch(self) -> tuple[int, ...]:
        """Resets the per-batch state. Returns (), as it has no numbers that ranks must agree on.

        Raises RuntimeError if a parameter has been unfrozen since sync().
        """
        self._trained.check()
        if self._waits_for_newcomers:  # in the next sync round
            self._steps.native.wait_for_all()
        self._before_batch = {name: one.clone() for name, one in self._unapplied().items()}
        self._stepped, self._has_counted = set(), False
        if self._warm_up is not None:
            self._warm_up.begin_batch()
        return ()

    def end_batch(self) -> None:
        """Ends a batch, and counts it as a step if the optimizers' steps have not already done so.

        So a sync round that is due runs even if the program has skipped an optimizer's step.
        """
        if self._warm_up is not None:
            self._warm_up.end_batch()
        if not self._has_counted:
            self._count_step()
        self._before_batch = {}  # Or the next batch would make its copy beside this one.

    def checkpoint_progress(self) -> Progress:
        """Returns the job's position, at which a checkpoint that is made now would resume.

        The result is not a copy.
        """
        return self._steps.state.progress

    def _unapplied(self) -> dict[str, torch.Tensor]:
        """Returns by name the gradients of the optimizers that made no step in the last batch."""
        idle = (one for one in self._steps.state.optimizers if one not in self._stepped)
        held = {parameter for one in idle for parameter in parameters_of(one)}
        named = self._trained.named.items() if held else ()
        return {name: p.grad.detach() for name, p in named if p in held and p.grad is not None}

    def _waiting_gradients(self) -> dict[str, torch.Tensor]:
        """Returns the accumulated gradients for a checkpoint, which repeats an open batch."""
        is_open = self._steps.is_in_batch and not self._has_counted
        return self._before_batch if is_open else self._unapplied()

    def replay_batch(self) -> None:
        """Catches up on a step that the others have made without this rank, without training.

        It steps the learning rate schedulers and counts the step, which may run a sync round. The
        weights catch up in the next round.
        """
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that the optimizer has not stepped
            self._steps.replay.step_schedulers()
        self._has_replayed = True
        self._count_step()

    def skip_batch(self) -> None:
        """Takes part in a step for which no sample is left for this rank.

        It adds zeros to any averaging of gradients, steps the schedulers, and counts the step.
        """
        if self._warm_up is not None:
            self._warm_up.skip_batch()
        self.replay_batch()

    def hash_state(self) -> int:
        """Returns 0. The library alone computes the shared state, so nothing needs checking."""
        return 0

    def end_epoch(self) -> None:
        """Waits for all members in a small exchange at the end of an epoch. Collective.

        This finds those that were lost since the last sync round, so their samples are reassigned.
        """
        self._steps.native.set_check(self._steps.state.progress.step)
        self._steps.native.wait_for_all()
        self._steps.native.submit(self._roll_call, 0, ctypes.addressof(self._present))
        self._steps.finish()

    def remove_hooks(self) -> None:
        """Removes the hooks from the optimizers, and any that gradient averaging has installed."""
        for hook in self._hooks:
            hook.remove()
        if self._warm_up is not None:
            self._warm_up.remove_hooks()


class _SharedState:
    """Saves and loads the global model, its momentum and the round schedule for joining ranks."""

    def __init__(self, library: ModelSync, method: str) -> None:
        """Takes the library's object, and the spec from which that was made."""
        self._library, self._method, self._steps = library, method, 0
        # It completes a round in flight and averages the weights, and returns whether that counted.
        self.complete: Callable[[], bool] = bool
        self.waiting_gradients: Callable[[], dict[str, torch.Tensor]] = dict  # of this member
        self.has_local_steps: Callable[[], bool] = bool  # which only their own member has

    @property
    def has_delay(self) -> bool:
        """Whether the spec sets a delay, with which this state may differ between members.

        During a delay, the state can include the weights that this member has sent. The default
        delay of streaming-diloco does not count, because that method keeps no such copy.
        """
        return "delay" in self._method

    def set_steps(self, steps: int) -> None:
        """Sets the number of steps between sync rounds, and remembers it for state_dict()."""
        self._library.set_steps(steps)
        self._steps = steps

    def state_dict(self) -> dict[str, Any]:
        """Returns the library's state as a uint8 tensor, and the value of set_steps() or 0."""
        library = torch.frombuffer(self._library.save(), dtype=torch.uint8)
        return {"library": library, "steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores a result of state_dict(), including the value of set_steps() if it has one."""
        if state["steps"]:
            self.set_steps(state["steps"])
        self._library.load(array_of(state["library"]))
