"""Stores residuals in optimizer.state_dict(), the one thing that every training script saves.

They are fetched only when that state is pickled or copied, because scripts also call state_dict()
in every step to read the learning rate. PyTorch ignores the extra key, so the checkpoint also loads
without Tersum.
"""

from __future__ import annotations

import collections
import functools
import traceback
import weakref
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from .... import _torch_private
from ... import _groups
from ..._gradients.forward import weakly
from ..._gradients.tap import all_parameters
from ..._sync import own
from ..._wrappers import parameters_of
from .. import boundary, checkpoints, optimizer_state
from ..attachment import Attachment, State
from ..optimizer_state import optimizers_of
from .collector import Collector

KEY = "tersum"

_carriers: weakref.WeakKeyDictionary[Carrier, None] = weakref.WeakKeyDictionary()  # an ordered set
# This holds the states from load_state_dict() until each model's forward pass takes its own. The
# key is a parameter of the model, since the program may replace the optimizer first.
_loaded: dict[torch.Tensor, list[State]] = {}
# These parameters' optimizer has loaded a state since their last forward pass, with our key or not.
_reloaded: set[torch.Tensor] = set()
_watches: list[weakref.ref[Optimizer]] = []
_lost_keys: list[bool] = []  # not empty once a state has been loaded in a way that drops our key


class _LazyStates(dict[str, Any]):
    """A placeholder in optimizer.state_dict() that becomes Tersum's states when pickled or copied.

    Until then it is empty, so that torch.distributed.checkpoint neither saves nor expects it.
    """

    loaded: Mapping[str, list[State]] = {}
    # The keys come from key_in(). Each Carrier has its count of forward passes at state_dict().
    carriers: Mapping[str, tuple[Carrier, int]] = {}

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Fetches each model's states now, which may block, and pickles them as an OrderedDict."""
        states = {key: carrier.save(forwards) for key, (carrier, forwards) in self.carriers.items()}
        return collections.OrderedDict, (), None, None, iter({**states, **self.loaded}.items())


def on_save(state: dict[str, Any], optimizer: Optimizer, /, *_: Any, **__: Any) -> None:
    """Adds a placeholder under the key "tersum" to `state`, the result of optimizer.state_dict().

    The placeholder fetches Tersum's states when it is pickled or copied. Nothing is added if no
    model's state is saved with this optimizer.
    """
    if _carriers:  # An error must not silently cost a checkpoint its residuals.
        boundary.cross()
    lazy = _LazyStates()
    indexed = enumerate(parameters_of(optimizer) if _loaded else ())
    lazy.loaded = {str(index): _loaded[one] for index, one in indexed if one in _loaded}
    lazy.carriers = {
        key: (carrier, carrier.forwards)
        for carrier in list(_carriers)
        if (key := carrier.key_in(optimizer)) is not None and key not in lazy.loaded
    }
    if lazy.loaded or lazy.carriers:
        state[KEY] = lazy


def _forget_with_optimizers(*_: object) -> None:
    """Lets go of the loaded parameters that no optimizer has, now and whenever one is freed."""
    holders = optimizers_of(_reloaded, optimizer_state.living())
    _reloaded.intersection_update(one for its in holders for one in parameters_of(its))
    for parameter in _loaded.keys() - _reloaded:
        del _loaded[parameter]
    _watches[:] = [weakref.ref(one, _forget_with_optimizers) for one in holders]


def on_load(_: None, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
    """Keeps Tersum's part of the state that an optimizer has loaded, for its models' next step.

    It also notes a load that has no such part. It ignores a state whose placeholder was never
    pickled or copied, and one that has neither Tersum's key nor any per-parameter state.
    """
    saved = state_dict.get(KEY)
    if isinstance(saved, _LazyStates) or (saved is None and not state_dict.get("state")):
        return
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    if any(name.startswith("torch.distributed.checkpoint") for name in callers):
        _lost_keys[:] = [True]
    for index, parameter in enumerate(parameters_of(optimizer)):
        _reloaded.add(parameter)
        _loaded.pop(parameter, None)
        if saved and str(index) in saved:
            _loaded[parameter] = saved[str(index)]
    optimizer_state.note(None, optimizer)  # A copy of an optimizer is not known yet.
    _forget_with_optimizers()


def catch_up(living: list[Any]) -> None:
    """Notes the optimizers among `living`. If one has loaded a state, Tersum's part is lost."""
    found = [one for one in living if Optimizer in type(one).__mro__]
    found = list(filter(_torch_private.is_initialised, found))
    for optimizer in sorted(found, key=lambda one: [p.shape for p in parameters_of(one)]):
        optimizer_state.note(None, optimizer)
        on_load(None, optimizer, {"state": optimizer.state})
    _lost_keys[:] = [True] * bool(_reloaded)


def note_resume(model: Any) -> None:
    """Notes the compressor in what a model's optimizers have loaded, as far as that can tell."""
    reloaded = [one for one in all_parameters(model) if one in _reloaded] if _reloaded else []
    found = [_loaded[one] for one in reloaded if one in _loaded]
    if any(found) or (reloaded and not (found or _lost_keys)):
        checkpoints.note_resume([model], max(found, key=len, default=[])[:1])


def has_loaded() -> bool:
    """Returns whether an optimizer has loaded a state of Tersum's that no model has taken yet."""
    return bool(_loaded)


def release(model: Any) -> bool:
    """Forgets what a model's optimizers have loaded. Returns whether that had residuals."""
    parameters = all_parameters(model)
    _reloaded.difference_update(parameters)
    states = [state for one in parameters for state in _loaded.pop(one, ())]
    _forget_with_optimizers()  # A framework may have given them other parameters.
    return any("step" not in state for state in states)


def warn_if_loaded_directly(attachment: Attachment, optimizer: Any) -> None:
    """Warns of missing residuals if the program has loaded a DeepSpeed optimizer's state itself.

    Call it when the engine is taken over. Only load_checkpoint() restores its residuals.
    """
    inner = getattr(optimizer, "optimizer", optimizer)
    parameters = parameters_of(inner) if _reloaded and isinstance(inner, Optimizer) else []
    if attachment.has_state and any(one in _reloaded for one in parameters):
        attachment.resume_without("only the engine's save_checkpoint() saves them")


def load_own_weights(model: Any, method: str) -> None:
    """Restores this rank's own weights under sync(), before a DDP model's first forward pass.

    They come from a state that an optimizer has loaded, if that was saved with the same rank, world
    size and sync() `method`. DDP's next broadcast of buffers is then skipped.
    """
    expected = model.process_group.rank(), model.process_group.size(), method
    for parameter in all_parameters(model) if _loaded else ():
        for state in _loaded.get(parameter, ()):
            if (state["rank"], state["size"], state["sync"]) == expected:
                own.load(model.module, [], state["own"])
                model.require_forward_param_sync = False  # or DDP would broadcast rank 0's buffers


class Carrier:
    """Saves and restores one model's residuals or sync() state within optimizer.state_dict()."""

    def __init__(self, attachment: Attachment) -> None:
        """Makes optimizers save the model's state from now on, unless nothing is compressed.

        It is collective for a DDP model with residuals, which rank 0 must be able to fetch.
        """
        self._attachment, self.forwards = attachment, 0
        self._parameters = all_parameters(attachment.model())
        needs_others = (
            attachment.is_replicated and not attachment.options.sync and attachment.has_state
        )
        if not attachment.options.sync:
            attachment.handle._before_change = weakly(self._before_exchange)
            attachment.handle._take_loaded = weakly(self._restorer)
        self._collector = Collector(attachment) if needs_others else None
        if not attachment.options.is_dense:
            _carriers[self] = None

    def key_in(self, optimizer: Optimizer) -> str | None:
        """Returns this model's key in the optimizer's state, or None if that does not carry it.

        The key is the index, within the optimizer, of the model's first parameter that is trainable
        now and has an optimizer. If all are frozen, it is the first that has an optimizer. Only
        that optimizer carries the state, or its wrapper if any.
        """
        if self._attachment.is_closed:
            return None
        outer = optimizers_of(self._parameters, optimizer_state.living())
        held = {parameter for one in outer for parameter in parameters_of(one)}
        candidates = [parameter for parameter in self._parameters if parameter in held]
        first = max(candidates, key=lambda parameter: parameter.requires_grad, default=None)
        its = parameters_of(optimizer) if optimizer in outer else []
        return next((str(i) for i, parameter in enumerate(its) if parameter is first), None)

    def save(self, forwards: int) -> list[State]:
        """Returns the results of Attachment.save() that this rank should pickle, as a list.

        Under DDP with residuals, rank 0 fetches those of all ranks, and the others get none.
        Otherwise each rank gets its own. Inside a step the list is empty, with a warning.

        forwards: The value of `self.forwards` when state_dict() was called. If a forward pass has
            run since, the list is empty, and rank 0 warns if more than a step number is lost.
        """
        attachment = self._attachment
        if forwards != self.forwards:
            if attachment.rank == 0:
                attachment.warn_of_checkpoint(
                    "training has continued since optimizer.state_dict(): save it at once, or keep "
                    "it with copy.deepcopy()"
                )
            return []
        saved = self._collector.collect() if self._collector else attachment.save(False)
        if isinstance(saved, str):
            attachment.warn_of_checkpoint(saved)
            return []
        return saved if isinstance(saved, list) else [saved]

    def _take_loaded(self) -> list[State] | None:
        """Removes and returns the Tersum states that an optimizer has loaded for this model.

        Returns None if nothing was loaded, and an empty list if a checkpoint had no states for it.
        After the first forward pass, a checkpoint without this model's key gives None too.
        """
        found = [
            _loaded.pop(one) for one in (self._parameters if _loaded else ()) if one in _loaded
        ]
        # A load counts once, or a later wrapper of these parameters would resume a second time.
        has_loaded = bool(_reloaded) and not _reloaded.isdisjoint(self._parameters)
        if has_loaded:
            _reloaded.difference_update(self._parameters)
        if found:
            return next(filter(None, found), [])
        return [] if has_loaded and not self.forwards else None

    def _agree(self, states: list[State] | None) -> list[State] | str:
        """Returns the states that this rank should load, or the reason why no rank can. Collective.

        If each rank has its own state or those of all ranks, it keeps what it has. Otherwise, under
        DDP, rank 0 sends all ranks' states if it has them. The list is empty if no rank has loaded
        a checkpoint.

        states: What this rank's optimizers have loaded, or None if they have loaded nothing.
        """
        attachment = self._attachment
        origins = [(state["rank"], state["size"]) for state in states or ()]
        is_own = origins == [(attachment.rank, attachment.size)]
        is_whole = bool(origins) and (
            len(origins) == origins[0][1] or all("step" in s for s in states or ())
        )
        moment = states[0].get("moment") if states else None
        found = attachment.all_gather([states is not None, is_own, is_whole, moment])
        if not any(has_loaded for has_loaded, *_ in found):
            return []
        if all(its or whole for _, its, whole, _ in found):
            if len({moment for *_, moment in found}) > 1:
                return "a signal has made the ranks save in different steps"
            return states or []
        if found[0][2] and attachment.is_replicated:
            backend = _groups.backend_of(attachment.group)
            empty = torch.empty(0, dtype=torch.uint8, device="cpu")
            data = checkpoints.to_bytes(states) if backend.rank() == 0 else empty
            shared: list[State] = checkpoints.from_bytes(_groups.all_gather_bytes(backend, data)[0])
            return shared
        return "the loaded optimizer state does not include Tersum's state for all ranks"

    def _restore(self, loaded: list[State] | None, have_all: bool = True) -> None:
        """Applies a result of _take_loaded(). If that is incomplete, the run resumes without it.

        have_all: Whether all ranks call it. If not, the others go on with the present state, as
            after a broadcast of it or a test of a checkpoint, and so does this rank.
        """
        if not have_all:
            return
        chosen = self._agree(loaded)
        if isinstance(chosen, str):
            self._attachment.resume_without(chosen)
        elif chosen:
            self._attachment.load(chosen)
        self._attachment.complete_load()

    def _restorer(self) -> Callable[[bool], None] | None:
        """Returns what restores the state that this rank has loaded, for the step's vote on it."""
        loaded = self._take_loaded()
        return None if loaded is None else functools.partial(self._restore, loaded)

    def _before_exchange(self) -> None:
        """Runs before a step changes the residuals. Those of DDP wait until rank 0 has begun it."""
        if self._collector is not None:
            self._collector.wait_for_rank_0()
        self._attachment.complete_load()

    def before_forward(self, thread: int) -> None:
        """Counts a forward pass with gradients. The first call restores what has been loaded.

        That call is collective. Later loads wait for the vote of the next exchange, but sync() has
        none. With residuals, DDP's rank 0 also tells the others that the step has begun.

        thread: The id of the thread that runs the forward pass.
        """
        if self in _carriers and (self._attachment.options.sync or not self.forwards):
            loaded = self._take_loaded()
            if loaded is not None or not self.forwards:
                self._restore(loaded)
        self.forwards += 1
        if self._collector is not None:
            self._collector.before_forward(thread)
