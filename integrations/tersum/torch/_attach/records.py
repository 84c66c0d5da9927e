"""Keeps one record for each wrapped model. It outlives the model, so the last lines can name it."""

from __future__ import annotations

import collections
import dataclasses
import weakref
from typing import Any, Protocol

from .estimates.plans import Plan
from .policy import Options
from .states import UNDECIDED, Notes, State


class Loaded(Protocol):
    """A checkpoint that a framework has loaded before Tersum has set its model up."""

    @property
    def note(self) -> dict[str, Any] | None:
        """What Tersum has saved in it, if anything."""

    @property
    def has_residuals(self) -> bool:
        """Whether the run is meant to go on with residuals."""

    def restore(self, source: Any, /) -> None:
        """Does to the model's Source what a load after the setup would have done. Collective."""


@dataclasses.dataclass(eq=False)
class Record:
    """All that Tersum knows of one model. It holds only names, numbers and a reason."""

    name: str
    state: State = State.SEEN
    reason: str = ""  # why Tersum does not handle it, or only in part. It decides nothing.

    # These are notes on what the program has done.
    is_replicated: bool = False  # DDP has wrapped it.
    thread: int = 0  # It has run the last forward pass with gradients before the decision, if any.
    loaded: Loaded | None = None  # what a DeepSpeed engine has loaded before the decision
    resumed: str | None = None  # the compressor that its checkpoint names; "": it names none
    has_scored: bool = False  # A part of it has needed its sharded weights.
    gathered: set[int] = dataclasses.field(default_factory=set)  # the parts that have gathered
    is_saved_by_framework: bool = False  # or else a Carrier saves its state with the optimizer's

    # These come from its decisions.
    plan: Plan | None = None
    options: Options | None = None  # those of compress() or sync()
    weights: str = ""  # the spec of its all-gathers, if Tersum has or had only these
    backends: tuple[str, ...] = ()  # the names of those that carry its other calls
    gpu_bytes: int = 0
    is_trained: bool = False  # TERSUM_AUTO has decided on its gradients.
    notes: Notes = dataclasses.field(default_factory=Notes)  # `copied` is looked up each time.
    takeovers: int = 0  # So many of the job's takeovers have been compared with its ranks.
    uncompressed_elements: int | None = None  # It trained so many when it got no compressor.

    # These serve the last lines.
    is_unannounced: bool = False  # It spans hosts, and no line has named it yet.
    is_counted: bool = False  # This rank has announced it, and counts it as a model of its own.
    missing: str = ""  # the part of its traffic that Tersum does not see
    ranks: int = 0  # of a model that this rank counts
    hosts: int = 1
    on_gpus: bool = False
    no_sync: str = ""  # as in Framework
    counters: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)

    @property
    def is_decided(self) -> bool:
        """Whether the launcher has taken the model over for training, or has left it alone."""
        return self.state not in UNDECIDED


every: list[Record] = []  # in the order in which the models were first seen
living: weakref.WeakKeyDictionary[Any, Record] = weakref.WeakKeyDictionary()


def name_of(model: Any) -> str:
    """Returns the class names of a model and of what it wraps, as in "DeepSpeedEngine of GPT"."""
    inner = getattr(model, "module", model)
    return " of ".join(dict.fromkeys(type(one).__name__ for one in (model, inner)))


def record_of(model: Any) -> Record:
    """Returns the model's record, which the first call makes."""
    if (record := living.get(model)) is None:
        record = living[model] = Record(name_of(model))
        every.append(record)
    return record
