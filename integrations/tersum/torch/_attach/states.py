"""Holds the table that leads from a model's state, an event and the policy to an action."""

from __future__ import annotations

import dataclasses
import enum
from enum import auto

from .estimates.choices import NONE
from .policy import Policy


class State(enum.Enum):
    """Says what Tersum holds of a model, and why."""

    SEEN = auto()  # Tersum holds nothing, and has decided nothing.
    PASSED = auto()  # It has not been trained, and keeps its own all-gathers.
    WEIGHTS = auto()  # It has not been trained, and Tersum runs its all-gathers.
    ADAPTED = auto()  # An adapter has set it up, and the launcher has not seen it run since.
    TAKEN = auto()  # The launcher has applied compress() or sync().
    ONLY_WEIGHTS = auto()  # It is trained, and the job's backend keeps its gradients.
    DECLINED = auto()  # It is trained, and Tersum would gain nothing or does not support it.
    RELEASED = auto()  # It does something that Tersum cannot share, so Tersum has let go for good.
    OWN = auto()  # The program has set it up, by a call or through an adapter.
    WITHDRAWN = auto()  # A rank has left the job alone. Tersum keeps what it held before.


class Event(enum.Enum):
    """Says what has happened to a model. Those in LOCAL may reach one rank alone."""

    MADE = auto()  # DDP or DeepSpeed has wrapped it.
    RAN = auto()  # It begins a forward pass with gradients.
    SCORED = auto()  # A part of it needs its sharded weights for the first time.
    LOADED = auto()  # Its DeepSpeed engine has loaded a checkpoint.

    GATHERS = auto()  # A part of it begins its first all-gather without being trained.
    GATHERS_AGAIN = auto()  # That part does so again.
    GATHERS_BESIDE = auto()  # A part does so after the takeover of a trained model on its ranks.
    CLOSED = auto()  # A part does so after the setup of another model has closed Tersum's.
    TRAINS = auto()  # All ranks are in a training pass, or in a framework's call for training.
    UNFROZEN = auto()  # In such a pass it trains much more than when it got no compressor.
    CAPTURED = auto()  # One of its collectives is captured into a CUDA graph.
    PRIVATE = auto()  # Opacus has begun to train it, and its compressor would break the privacy.
    OWN_SETUP = auto()  # The program has called compress() or sync(), or uses DeMo or a hook.
    OWN_HOOK = auto()  # The program registers a communication hook.
    OWN_COLLECTIVE = auto()  # The program replaces a collective of fully_shard().
    OWN_REDUCER = auto()  # Its DDP has no buckets, since the compiler reduces the gradients.


class Action(enum.Enum):
    """Names what the driver does. driver/actions.py has a function for each."""

    NOTHING = auto()
    LIST = auto()  # Lists the model as not counted, until a line names it.
    NOTE_PASS = auto()
    NOTE_LOAD = auto()
    NOTE_GATHER = auto()
    DECIDE_WEIGHTS = auto()  # Takes the all-gathers if a trial shows that this pays.
    TAKE_WEIGHTS = auto()  # Takes them without a trial.
    FORGET_WEIGHTS = auto()  # Forgets the decision on them, so that another may follow.
    DECIDE = auto()  # Takes over whatever a trial shows to pay.
    SET_UP = auto()  # Takes over as the launcher's variables say, or refuses.
    ADAPT = auto()  # Takes over as an adapter's options say, or refuses.
    RENEW = auto()  # Gives a model that is taken over its new optimizers.
    REOPEN = auto()  # Forgets the decision, so that the same pass decides anew.
    RELEASE = auto()  # Gives the model all its own collectives back.
    STEP_ASIDE = auto()  # Leaves the model to the program.
    WARN = auto()  # Says that a collective bypasses Tersum, and keeps the others.


@dataclasses.dataclass
class Notes:
    """What the table must know of a model beside its state. All its ranks have the same."""

    copied: float | None = None  # If Tersum has only its all-gathers: the fraction with a copy.
    is_barred: bool = False  # Tersum cannot take them alone, or has had its gradients.
    is_tried: bool = False  # A decision on them has begun.
    is_settled: bool = False  # The launcher looks at them again only if the model is trained.
    is_bypassed: bool = False  # A line has said that the program has replaced a collective.


LOCAL = frozenset({Event.MADE, Event.RAN, Event.SCORED, Event.LOADED})
UNTRAINED = frozenset({State.SEEN, State.PASSED, State.WEIGHTS})
UNDECIDED = UNTRAINED | {State.ADAPTED}  # The launcher still looks for the first training step.
_REVISABLE = frozenset({State.TAKEN, State.ONLY_WEIGHTS, State.DECLINED})
_GATHERS = frozenset({Event.GATHERS, Event.GATHERS_AGAIN, Event.GATHERS_BESIDE})
_NOT_HELD = frozenset({State.SEEN, State.PASSED, State.DECLINED})

# An action returns one of these states, which the driver then sets, or it returns None.
OUTCOMES = {
    Action.DECIDE_WEIGHTS: {State.WEIGHTS, State.PASSED, State.WITHDRAWN},
    Action.TAKE_WEIGHTS: {State.WEIGHTS, State.PASSED},
    Action.FORGET_WEIGHTS: {State.SEEN},
    Action.DECIDE: {State.TAKEN, State.ONLY_WEIGHTS, State.DECLINED, State.WITHDRAWN},
    Action.SET_UP: {State.TAKEN},
    Action.ADAPT: {State.ADAPTED, State.OWN},
    Action.REOPEN: {State.SEEN, State.WEIGHTS},
    Action.RELEASE: {State.RELEASED},
    Action.STEP_ASIDE: {State.OWN},
}


def _on_gather(state: State, event: Event, policy: Policy, notes: Notes) -> Action:
    """Returns the action for an all-gather of a model that has not been trained.

    TERSUM_AUTO waits for a second one, so that a single pass costs no trial. Beside a model that it
    has taken over it decides at once, and anew, since no memory need be kept for that any more.
    """
    if policy.fixed.weights == NONE or notes.is_barred:
        return Action.NOTHING
    if policy.is_launcher and (notes.is_settled or notes.copied == 1):  # A partial copy may grow.
        return Action.NOTHING
    if policy.fixed.weights or not policy.chooses:
        return Action.TAKE_WEIGHTS
    if event is Event.GATHERS_BESIDE:
        return Action.DECIDE_WEIGHTS
    if state is not State.SEEN or notes.is_tried:  # An error that is caught gives no second try.
        return Action.NOTHING
    return Action.DECIDE_WEIGHTS if event is Event.GATHERS_AGAIN else Action.NOTE_GATHER


def _on_training(state: State, policy: Policy) -> Action:
    """Returns the action for a model that is trained."""
    if not policy.is_launcher:
        return Action.ADAPT
    if state in UNTRAINED:
        return Action.DECIDE if policy.chooses else Action.SET_UP
    return Action.RENEW if state is State.TAKEN else Action.NOTHING


def action(state: State, event: Event, policy: Policy, notes: Notes) -> Action:
    """Returns what the driver does when a model in this state meets this event."""
    is_held = state is State.TAKEN or notes.copied is not None
    if event in (Event.MADE, Event.SCORED) and state is State.SEEN:
        return Action.LIST
    if event is Event.RAN and state in UNDECIDED:
        return Action.NOTE_PASS
    if event is Event.LOADED and state in UNDECIDED:
        return Action.NOTE_LOAD
    if event in _GATHERS and state in UNTRAINED:
        return _on_gather(state, event, policy, notes)
    if event is Event.GATHERS and state is State.WITHDRAWN and not policy.is_launcher:
        return _on_gather(state, event, policy, notes)  # The failed rank knows no such state.
    if event is Event.CLOSED and state is State.WEIGHTS:
        return Action.FORGET_WEIGHTS
    if event is Event.TRAINS:
        return _on_training(state, policy)
    if event is Event.UNFROZEN and state in _REVISABLE and policy.chooses:
        return Action.REOPEN
    if event is Event.CAPTURED and (is_held or state in _NOT_HELD) and policy.yields_to_graphs:
        return Action.RELEASE
    if event is Event.OWN_SETUP and state in UNDECIDED:
        return Action.STEP_ASIDE
    if event in (Event.OWN_HOOK, Event.PRIVATE) and state is State.TAKEN and policy.may_leave_alone:
        return Action.RELEASE
    if event is Event.OWN_COLLECTIVE and is_held and not notes.is_bypassed:
        return Action.RELEASE if policy.may_leave_alone else Action.WARN
    if event is Event.OWN_REDUCER and state is State.SEEN and policy.may_leave_alone:
        return Action.RELEASE
    return Action.NOTHING
