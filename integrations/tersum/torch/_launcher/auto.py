"""Decides for TERSUM_AUTO what Tersum does for a model, without touching that model.

All ranks of a model gather the same facts, and so they come to the same decision. They use
PyTorch's store for that, and connect through Tersum only if the decision depends on the link.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch.distributed as dist

from .. import _agreement, _groups, _weights
from .._attach import Options, groups_of, others, support
from .._errors import InvalidError
from .._gradients import local
from .._link import Link, members_of, rate_in_words
from .._votes import Objection, Voters
from .._wrappers import is_deepspeed
from . import choices, hardware, link_times, memory, settings, sizes
from .choices import NONE, PLAIN, Choices, Facts
from .settings import AUTO

_MISTAKES = "Mismatch", "InvalidArgument"  # the library's codes for the user's wrong settings
_PORTS = "TERSUM_PORT_RANGE"


class Verdict(NamedTuple):
    """Says how a model is to be set up."""

    options: Options
    gpu_bytes: int  # what that takes of each GPU at most
    words: str  # They end the line that announces the model.


def _require_same_settings(voters: Voters) -> None:
    """Raises ValueError unless all ranks have the same, valid variables. Collective."""
    options, spec, fixed, _ = settings.current
    problem = options.problem
    try:
        _weights.spec_of(fixed.weights), local.spec_of(fixed.accumulation)
    except ValueError as error:
        problem = problem or str(error)
    compressor = _agreement.written_out(fixed.compressor or spec)
    meanings = (compressor if fixed.compressor else "", *fixed[1:], compressor)
    variables = zip((*choices.VARIABLES, AUTO), (*fixed, spec), meanings)
    own = [_agreement.Setting("", *one) for one in variables]
    _agreement.require_same_variables(voters.gather, own, problem)


class Decision:
    """Decides what Tersum does for one model. Its methods are collective."""

    def __init__(self, model: Any, is_trained: bool) -> None:
        """Finds the ranks that decide. Unless `is_trained`, they decide only on its weights."""
        self._model, self._is_trained = model, is_trained
        self._spec, self._fixed = settings.current.spec, settings.current.fixed
        if is_trained:
            self.groups = [*groups_of(model), *support.tensor_parallel_groups(model)]
        else:
            self.groups = others.shard_groups(model)
            self._fixed = Choices(NONE, "", NONE)
        self._opened = [one for one in self.groups if not _groups.is_connected(one)]
        self.ranks: frozenset[int] = frozenset()  # all of them, once they have met
        self._is_asked_for = False  # The user has set a variable that turns something on.

    def carry_out(self, set_up: Callable[[Verdict], object], taken: int) -> None:
        """Decides, and calls set_up() unless the model is better left alone.

        Raises Objection on all ranks if it is, or if set_up() fails on any. Raises ValueError for
        the user's mistakes, and if what a further variable asks for cannot be done.

        taken: The bytes that Tersum holds on this GPU for other models.
        """
        try:
            self._voters = Voters(self.groups)
            for group in self.groups:
                _agreement.require_same_start(group, "auto", "sync")
            _require_same_settings(self._voters)
        except dist.DistBackendError:
            raise
        except RuntimeError as error:  # MPI has no store, and rank 0 may have taken it along.
            raise Objection(f"its ranks cannot agree through PyTorch's store: {error}") from None
        is_optional = all(self._voters.gather(settings.current.options.may_leave_alone))
        self._is_asked_for = self._is_trained and not is_optional
        self._voters.attempt(lambda: support.require_no_own_hook(self._model))
        verdict = self._decide(taken)
        self._attempt(lambda: set_up(verdict), "PeerLost")

    def disconnect(self) -> None:
        """Closes the connections that this decision has opened."""
        for group in self._opened:
            _groups.disconnect(group)

    def _attempt(self, action: Callable[[], Any], *fatal: str) -> Any:
        """Does what Voters.attempt() does, but refuses where the user has asked for Tersum."""
        try:
            return self._voters.attempt(action, fatal)
        except Objection as objection:
            if self._is_asked_for:
                raise InvalidError(str(objection)) from None
            raise

    def _look(self) -> sizes.Sizes:
        """Returns the model's sizes. It raises if Tersum does not support the model."""
        for rank, reason in self._voters.unfit.items():
            raise Objection(f"rank {rank} has not loaded Tersum: {reason}")
        support.refuse_unsupported(self._model)
        return sizes.of(self._model, self._is_trained)

    def _facts(self, own: sizes.Sizes, survey: hardware.Survey, gpu_room: float) -> Facts:
        """Returns what is known without connecting. The largest sizes and least room count."""
        shared = None
        if own.weights is not None and any(map(survey.spans_hosts, own.weights.groups)):
            shared = own.weights._replace(groups=[])
        ranks = self._voters.gather([own.gradients, shared, own.passes, gpu_room])
        gradients, weights, passes, rooms = zip(*ranks)
        hosts = members_of(list(survey.host_of.values()))
        return Facts(
            Link(math.inf, False, 0, len(hosts), len(survey.host_of)),
            survey.rdma,
            sizes.GradientSizes(*max(gradients)),
            sizes.WeightSizes(*max(weights)) if all(weights) else None,
            min(passes),
            survey.ranks_on_host,
            is_deepspeed=is_deepspeed(self._model),
            fast_way=survey.fast_way,
            fewest_ranks_on_host=min(map(len, hosts)),
            gpu_room=max(0, min(rooms)),
        )

    def _measure(self, survey: hardware.Survey, facts: Facts) -> Facts:
        """Connects the ranks, and returns the `facts` with the link and the room on the hosts."""

        def connect(group: dist.ProcessGroup) -> Any:
            """Returns Tersum's connection to the ranks of `group`."""
            try:
                return _groups.backend_of(group)
            except dist.DistBackendError as error:
                if getattr(error, "code", "") in _MISTAKES and "UCX" not in str(error):
                    raise
                cause = str(error).removeprefix("Timed out: ").rstrip(".")
                if _PORTS not in cause:
                    cause += f". Behind a firewall, set {_PORTS} to ports that are open"
                raise Objection(f"Tersum cannot connect its ranks: {cause}") from None

        joined = [self._attempt(functools.partial(connect, one), *_MISTAKES) for one in self.groups]
        if facts.link.hosts == 1:
            return facts
        size = max(facts.gradients.size, getattr(facts.weights, "size", 0))
        link = self._attempt(lambda: hardware.link_of(joined, survey, size))
        if facts.weights is None:
            return facts._replace(link=link)
        room = memory.host_room(self._model, joined)
        return facts._replace(link=link, host_room=room)

    def _decide(self, taken: int) -> Verdict:
        """Returns how to set the model up, or raises Objection."""
        own, voters = self._attempt(self._look), self._voters
        survey = hardware.survey(voters.gather, own.gpu)
        self.ranks = frozenset(survey.host_of)
        facts = self._facts(own, survey, memory.gpu_room(own.gpu) - taken)
        may_be_plain = not self._is_asked_for
        if may_be_plain and all(one == PLAIN for one in self._fitting(facts)):
            raise Objection(self._reason(facts))
        facts = self._measure(survey, facts)
        chosen = Choices(*voters.gather(choices.best_of(facts, self._fitting(facts)))[0])
        if may_be_plain and chosen == PLAIN:
            raise Objection(self._reason(facts))
        chosen = memory.with_shares_on_gpu(facts, chosen, self._fixed)
        words = f". {AUTO} has chosen {chosen.as_variables(own.weights is not None)}"
        if given := [name for name, value in zip(choices.VARIABLES, self._fixed) if value]:
            words += f"; it has kept your {' and '.join(given)}"
        for note in self._notes(facts, chosen):
            words += f"\ntersum:   {note}"
        # Where a value is empty, the setup reads the user's variable.
        values = Choices(*("" if given else one for given, one in zip(self._fixed, chosen)))
        if own.weights is None:
            values = Choices(values.compressor)
        options = dataclasses.replace(settings.current.options, **values._asdict())
        return Verdict(options, memory.gpu_bytes(facts, chosen), words)

    def _fitting(self, facts: Facts) -> list[Choices]:
        """Returns the possible choices for which there is enough memory."""
        offers = choices.offers(facts, self._spec, self._fixed)
        return [one for one in offers if not memory.shortage(facts, one, offers[0])]

    def _shortage(self, facts: Facts) -> str:
        """Returns what memory has ruled out, or else ""."""
        offers = choices.offers(facts, self._spec, self._fixed)
        wanted = min(offers[1:] or offers, key=functools.partial(memory.gpu_bytes, facts))
        if facts.link.probed_bytes:
            wanted = choices.best(facts, self._spec, self._fixed)
        return memory.shortage(facts, wanted, offers[0])

    def _notes(self, facts: Facts, chosen: Choices) -> list[str]:
        """Returns sentences on what has not been chosen, and what it would gain."""
        notes = [self._shortage(facts), *memory.advice(facts, chosen, self._fixed)]
        if not (facts.is_deepspeed or self._fixed.accumulation):
            notes.append(choices.advice_on_accumulation(facts, chosen))
        return [note for note in notes if note]

    def _reason(self, facts: Facts) -> str:
        """Returns why nothing has been chosen, and how the user can overrule that."""
        link, spec = facts.link, self._spec
        if shortage := self._shortage(facts):
            reason = shortage
        elif self._fixed == PLAIN:
            reason = "its variables say so"
        elif link.hosts == 1:
            reason = "its ranks share one host"
            if facts.fast_way:
                reason += f", where nothing beats {facts.fast_way}"
        elif NONE in (spec, self._fixed.compressor) and facts.weights is None:
            reason = "it has no weights sharded across hosts, and only a compressor would save time"
        elif facts.rdma >= min(link.bytes_per_second, link_times.FAST_RDMA):
            reason = f"Tersum would save no time against {rate_in_words(facts.rdma)} of RDMA"
        else:
            reason = (
                f"Tersum would save no time on a link of {rate_in_words(link.bytes_per_second)} "
                f"(measured with {link.probed_bytes / 1e6:.3g} MB)"
            )
        if self._fixed.compressor:
            return reason
        if spec == NONE:
            return f"{reason}. {AUTO}={NONE} chooses nothing lossy"
        return f"{reason}. {Choices(spec).as_variables(False)} compresses it all the same"
