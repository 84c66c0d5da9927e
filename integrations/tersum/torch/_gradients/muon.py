"""Gives the buffers with Muon's matrices the compressor that a preset stands for there.

A spec that names its bits stays, and gets a warning if they are few. docs/reference/performance.md
has the measurements.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from ... import _muon
from ..._exchange import muon as presets
from ..._library import Error
from ..._output import Log
from .. import _groups
from .._agreement import written_out
from .._compressed import compressed_bytes
from .._frameworks import framework_of
from .rules import Choice, rules_of
from .source import Source

_WARNING = (
    "tersum: Warning: Muon learns more slowly with fewer than 8 bits. preset:muon avoids that"
)
_ENOUGH_BITS = 8
_said = WeakIdKeyDictionary()  # for each Muon, the lines that have been about it


class _Gradient(NamedTuple):
    """A parameter whose gradient the model's source exchanges."""

    parameter: Tensor
    spec: str
    name: str = ""  # in the exchanges. Under fully_shard() these name runs of parameters instead.


def _has_few_bits(spec: str) -> bool:
    """Returns whether a valid spec sends fewer bits for an element than Muon needs."""
    method = written_out(spec).partition("+")[0]
    sample = torch.empty(1 << 14, dtype=torch.float32, device="cpu")
    try:
        return 8 * compressed_bytes(method, sample) < _ENOUGH_BITS * len(sample)
    except Error:  # Methods with a state or with rounds of their own all send far less.
        return True


def _on_any_rank(flags: Sequence[Any], backends: Sequence[_groups.Backend]) -> list[Any]:
    """Returns for each of the flags, which may be nested, whether a rank has set it. Collective."""
    vote = torch.tensor(flags, dtype=torch.uint8, device="cpu")
    for backend in backends:
        _groups.all_reduce(backend, vote, "max")
    return vote.tolist()


def _size(optimizer: Any) -> int:
    """Returns the number of an optimizer's parameters."""
    return sum(len(group["params"]) for group in getattr(optimizer, "param_groups", ()))


class MuonWatch:
    """Notices the Muons that update one compressed model. It does not keep the model alive."""

    def __init__(
        self, model: Any, source: Source, choice: Choice, optimizers: Sequence[Any], speaks: bool
    ) -> None:
        """Stores its arguments. Call look() next.

        source: The object that exchanges the model's gradients.
        choice: Its compressor, and rules that match the names in its exchanges.
        optimizers: Those that compress() was given. A DeepSpeed engine has its own.
        speaks: Whether this rank prints the lines.
        """
        self._model, self._source = weakref.ref(model), weakref.ref(source)
        self._spec, self._rules, self._speaks = choice.spec, rules_of(choice), speaks
        framework = framework_of(model)
        given = framework.optimizers(optimizers)
        self._given = [weakref.ref(one) for one in given if len(given) == 1 and _muon.is_muon(one)]
        self._sizes = WeakIdKeyDictionary()  # of the Muons, at the last look()
        self._lines: set[str] = set()
        # DDP's ranks wait for each other in the first step anyway, so they all look once more.
        self._looks_due = 2 if framework.is_replicated else 1
        self.has_presets = False  # Some rank has a spec that Muon would change.

    def _muons(self) -> list[Any]:
        """Returns the Muons of the process."""
        return _muon.living(one() for one in self._given)

    def has_news(self) -> bool:
        """Returns whether this rank has made a Muon, or extended one, since the last look()."""
        is_new = (self._sizes.get(one) != _size(one) for one in self._muons())
        return self._looks_due > 0 or any(is_new)

    def _gradients(self) -> list[_Gradient]:
        """Returns the model's gradients, in the same order on all ranks."""
        source = self._source()
        assert source is not None
        if (specs := source.specs()) is not None:
            return [_Gradient(param, spec or self._spec) for param, spec in specs]
        names = framework_of(self._model()).parameter_names()
        return [
            _Gradient(p, next((r.spec for r in self._rules if r.matches([name])), self._spec), name)
            for p, name in names.items()
        ]

    def _matrices(self, muons: list[Any], parameters: list[Tensor]) -> set[Tensor]:
        """Returns those of the parameters that this rank updates with Muon."""
        found = {one for muon in muons for one in _muon.matrices_of(muon)}.intersection(parameters)
        copies = [] if found else [p for one in self._given for p in _muon.matrices_of(one())]
        # The model's only optimizer may have master weights. ZeRO's are flat, so it marks its own.
        shapes = {one.shape for one in copies}
        marked = (p for p in parameters if copies and getattr(p, "use_muon", p.shape in shapes))
        return found or set(marked)

    def look(self, backends: Sequence[_groups.Backend]) -> None:
        """Plans the exchanges for the matrices that any rank gives to Muon. Collective.

        Call it between steps. An all-reduce on each of `backends` must reach all ranks.
        """
        muons, gradients = self._muons(), self._gradients()
        self._sizes = WeakIdKeyDictionary({one: _size(one) for one in muons})
        self._looks_due -= 1
        own = self._matrices(muons, [one.parameter for one in gradients])
        wider = [presets.line_for(one.spec) for one in gradients]
        has_muon, self.has_presets = _on_any_rank([bool(own), any(wider)], backends)
        if not has_muon:
            return
        flags = [(one.parameter in own, not line) for one, line in zip(gradients, wider)]
        widened, lines = [], set()
        for one, line, (is_muons, stays) in zip(gradients, wider, _on_any_rank(flags, backends)):
            if is_muons and not stays:
                widened.append(one)
                lines.add(line)
            elif is_muons and self._speaks and _WARNING not in lines and _has_few_bits(one.spec):
                lines.add(_WARNING)
        self._widen(widened)
        self._say(lines, [one for one in muons if not own.isdisjoint(_muon.matrices_of(one))])

    def _widen(self, gradients: list[_Gradient]) -> None:
        """Tells the exchanges that Muon takes these gradients, by name if they have one."""
        if (source := self._source()) is not None:
            source.note_muon({one.name or one.parameter for one in gradients})

    def _say(self, lines: set[str], muons: list[Any]) -> None:
        """Prints the lines that have not been printed for this model, or for all these Muons."""
        for line in sorted(lines - self._lines) if self._speaks else ():
            if not (muons and all(line in _said.get(one, ()) for one in muons)):
                Log().warning("%s", line)
            for one in muons:
                _said.setdefault(one, set()).add(line)
        self._lines |= lines
