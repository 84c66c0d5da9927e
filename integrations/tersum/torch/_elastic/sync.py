"""sync() in an elastic job: each sync round is a step of the library."""

from __future__ import annotations

import ctypes
import warnings
from typing import Any

import torch

from ... import _waits
from ..._model_sync import ModelSync
from ..._tensors import ELEMENT_TYPES, array_of, as_real, store
from .._replicas import on_host
from .gradients import OUTSIDE, Trained
from .steps import Steps


class Sync:
    """What sync() gives for the model of an elastic job."""

    def __init__(self, steps: Steps, method: str) -> None:
        self._steps, self._trained = steps, Trained(steps.state.model)
        self._values = {name: on_host(p).clone() for name, p in self._trained.named.items()}
        arrays = {name: (array_of(values), None) for name, values in self._values.items()}
        self._library = ModelSync(steps.native, arrays, method, create="sync_create_elastic")
        roll_call = {"(present)": ((1,), ELEMENT_TYPES[torch.float32])}
        self._roll_call = steps.native.add_exchange(roll_call, "none")
        self._present = ctypes.c_float()
        self._counters = dict.fromkeys(("steps", "meetings", "dense_bytes"), 0)
        self._stepped: set[Any] = set()
        self._has_counted = False
        optimizers = steps.state.optimizers
        self._hooks = [one.register_step_pre_hook(self._before_step) for one in optimizers]
        self._hooks += [one.register_step_post_hook(self._after_step) for one in optimizers]
        steps.state.others["sync()"] = _Common(self._library)

    def average(self) -> None:
        """Gives all ranks the average of their parameters.

        Call it on all of them before you evaluate or save the model. Training can go on afterwards.
        """
        steps = self._steps
        if steps.state.for_later is not None or not steps.members:
            return  # it is not where the members are yet, and has trained nothing
        steps.native.set_check(steps.state.place.step)
        steps.native.wait_for_all()
        if not self._meet(self._library.average) and not steps.is_in_batch:
            raise RuntimeError("average(): the elastic job has gone on without this rank")

    def statistics(self) -> dict[str, int]:
        """Counters of this rank.

        steps; meetings: sync rounds; sent_bytes: all that was sent for steps and average();
        dense_bytes: what an all-reduce in fp32 would have sent in these steps.
        """
        return {**self._counters, "sent_bytes": self._steps.native.statistics()["sent_bytes"]}

    def _meet(self, call: Any) -> bool:
        """A call of the library that needs the parameters. False if this rank was refused."""
        for name, parameter in self._trained.named.items():
            self._values[name].copy_(as_real(parameter))
        with _waits.counted():
            self._steps.signals.wait(call)
        for name, parameter in self._trained.named.items():
            store(parameter, self._values[name])
        done = self._steps.native.finished_step()
        return done is None or self._steps.note(done)

    def _count_step(self) -> None:
        self._has_counted = True
        self._steps.state.place.step += 1
        ranks, elements = len(self._steps.members), sum(v.numel() for v in self._values.values())
        self._counters["steps"] += 1
        self._counters["dense_bytes"] += 8 * elements * (ranks - 1) // ranks
        if self._library.needs()[1]:
            self._meet(self._library.after_update)
            self._counters["meetings"] = self._library.statistics()["meetings"]
        else:
            self._library.after_update()

    def _before_step(self, *_: Any) -> None:
        if not self._steps.is_in_batch:
            raise RuntimeError(OUTSIDE)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        self._stepped.add(optimizer)
        if len(self._stepped) == len(self._steps.state.optimizers) and not self._has_counted:
            self._count_step()

    # ---- what Steps calls ----

    def begin_batch(self) -> tuple[int, ...]:
        """Ranks have models of their own, so nothing more must be equal."""
        self._trained.check()
        self._stepped, self._has_counted = set(), False
        return ()

    def end_batch(self) -> None:
        """A step that the program has skipped counts, too."""
        if not self._has_counted:
            self._count_step()

    def replay_batch(self) -> None:
        """No local step, but its schedule goes on. The round brings the others' average."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that the optimizer has not stepped
            self._steps.replay.step_schedulers()
        self._count_step()

    skip_batch = replay_batch

    def hash_state(self) -> int:
        """The library alone computes what is common."""
        return 0

    def end_pass(self) -> None:
        """The samples of ranks that were lost since the last round are dealt again."""
        self._steps.native.set_check(self._steps.state.place.step)
        self._steps.native.wait_for_all()
        self._steps.native.submit(self._roll_call, 0, ctypes.addressof(self._present))
        self._steps.finish()

    def remove_hooks(self) -> None:
        """Leaves model and optimizer alone from now on."""
        for hook in self._hooks:
            hook.remove()


class _Common:
    """The common model, its momentum and the schedule of rounds, for newcomers."""

    def __init__(self, library: ModelSync) -> None:
        self._library = library

    def state_dict(self) -> torch.Tensor:
        return torch.frombuffer(self._library.save(), dtype=torch.uint8)

    def load_state_dict(self, state: torch.Tensor) -> None:
        self._library.load(array_of(state))
