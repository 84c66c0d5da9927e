"""Decides for TERSUM_AUTO what Tersum does for a model, without touching that model.

All ranks of a model gather the same facts, and so they come to the same decision. They vote
through the job's backend, and run a trial only if the decision depends on it.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from ... import _agreement, _groups, _marks, _weights
from ..._budget import Budget
from ..._errors import InvalidError
from ..._gradients import local, privacy
from ..._trial import resources
from ..._votes import Objection, Voters
from ..attachment import Attachment
from ..estimates import choices, memory
from ..estimates.choices import NONE, PLAIN, Choices, Facts
from ..estimates.plans import Plan
from ..kinds import kind_of
from ..lines import rdma, reasons
from ..policy import AUTO, RULES, Options, Policy
from ..sizes import Sizes
from .survey import Survey, host_room

_Result = TypeVar("_Result")


class Verdict(NamedTuple):
    """Says how a model is to be set up."""

    options: Options
    gpu_bytes: int  # what that takes of each GPU at most
    plan: Plan
    budget: Budget


class Beside(NamedTuple):
    """Describes the other models of this process."""

    models: list[Any]
    gpu_bytes: int  # what Tersum holds on this GPU for them
    has_trained: bool  # One of them has been trained, so its optimizer exists.


def _require_same_settings(voters: Voters, policy: Policy) -> None:
    """Raises ValueError unless all ranks have the same, valid variables. Collective."""
    spec, fixed, problem = policy.spec, policy.fixed, policy.options.problem
    try:
        _weights.spec_of(fixed.weights), local.spec_of(fixed.accumulation)
    except ValueError as error:
        problem = problem or str(error)
    compressor = _agreement.written_out(fixed.compressor or spec)
    values, names = {**policy.given, AUTO: spec}, (*choices.VARIABLES, RULES, AUTO)
    # Only whether there are rules bears on the decision. The setup compares what they say.
    first = compressor if names[0] in values else ""
    meanings = first, *fixed[1:], str(bool(fixed.compressor)), compressor
    own = [_agreement.Setting("", n, values.get(n, ""), its) for n, its in zip(names, meanings)]
    _agreement.require_same_variables(voters.gather, own, problem)


class Decision:
    """Decides what Tersum does for one model. Its methods are collective."""

    def __init__(self, model: Any, policy: Policy, is_trained: bool, beside: Beside) -> None:
        """Finds the ranks that decide. Unless `is_trained`, they decide only on its weights."""
        self._model, self._is_trained, self._beside = model, is_trained, beside
        self._may_be_first = not (is_trained or beside.has_trained)  # Training may come later.
        self._policy, self._spec, self._fixed = policy, policy.spec, policy.fixed
        self._kind = kind_of(model)
        if is_trained:
            self.groups = self._kind.voting_groups()
        else:
            self.groups = self._kind.shard_groups()
            self._fixed = Choices(NONE, "", NONE)
        self._opened = [one for one in self.groups if not _groups.is_connected(one)]
        self.ranks: frozenset[int] = frozenset()  # all of them, once they have met
        self.has_remote_shards = False  # whether the weights are known to cross hosts
        self._is_asked_for = False  # The user has set a variable that turns something on.

    def meet(self) -> None:
        """Waits for all ranks, and compares their settings.

        Raises Objection if they cannot vote, and ValueError for the user's mistakes.
        """
        self._voters = Voters(self.groups, self._kind.gpu())
        for group in self.groups:
            _agreement.require_same_start(group, "auto", "sync")
        _require_same_settings(self._voters, self._policy)
        is_optional = all(self._voters.gather(self._policy.may_leave_alone))
        self._is_asked_for = self._is_trained and not is_optional
        if self._fixed.weights:  # One spec has several spellings.
            self._fixed = self._fixed._replace(
                weights=_weights.spec_of(self._fixed.weights) or NONE
            )

    def carry_out(self, set_up: Callable[[Verdict], object], undo: Callable[[], None]) -> Verdict:
        """Decides after meet(), and calls set_up() unless the model is better left alone.

        Raises Objection on all ranks if it is, or if set_up() fails on any. Raises ValueError
        instead if what a further variable asks for cannot be done.

        undo: Removes as much as set_up() has done on this rank.
        """
        self._voters.attempt(self._kind.require_no_own_hook)
        try:
            verdict = self._decide()
            self._attempt(lambda: set_up(verdict))
        except BaseException as error:  # The program may catch an interrupt, and go on.
            undo()
            for group in self._opened:
                _groups.disconnect(group)
            if self._is_asked_for and isinstance(error, Objection):
                raise InvalidError(str(error)) from None
            raise
        return verdict

    def _attempt(self, action: Callable[[], _Result]) -> _Result:
        """Does what Voters.attempt() does, for an action that uses Tersum's connections."""

        def hanging_up() -> _Result:
            """Returns action(). If that fails, the other ranks stop waiting for this one."""
            try:
                return action()
            except BaseException as error:
                if not isinstance(error, ValueError):  # All ranks raise those.
                    self._abort()
                raise

        return self._voters.attempt(hanging_up)

    def _abort(self) -> None:
        """Ends the calls of all ranks on the connections that this decision has opened."""
        for group in filter(_groups.is_connected, self._opened):
            _groups.backend_of(group).communicator.abort("the setup has failed")

    def _fitting(self, facts: Facts) -> list[Choices]:
        """Returns the possible choices for which there is enough memory."""
        return memory.fitting(facts, self._spec, self._fixed)

    def _look(self) -> Sizes:
        """Returns the model's sizes. It raises if Tersum does not support the model."""
        for rank, reason in self._voters.unfit.items():
            raise Objection(f"rank {rank} has not loaded Tersum: {reason}")
        self._kind.refuse_unsupported()
        if self._is_trained and privacy.is_at_risk(self._model, self._policy.options.choice):
            raise ValueError(reasons.PRIVATE)
        return self._kind.sizes(self._is_trained)

    def _require_resources(self, survey: Survey) -> None:
        """Raises Objection if the program cannot spare what new connections would take."""
        if reason := resources.shortage([one.size() for one in self._opened], survey.ranks_here):
            force = reasons.how_to_force(survey.facts, self._spec, self._fixed)
            raise Objection(f"{reason}\n{force}" if force else reason)

    def _measure(self, survey: Survey, facts: Facts) -> Facts:
        """Runs the trial for the choices that fit, and returns `facts` with its times.

        If a choice could pay, it connects the ranks, and finds out how much room the hosts have.
        """
        if not self._is_asked_for:
            self._voters.attempt(lambda: self._require_resources(survey))
        wanted = self._fitting(facts)
        survey.try_out(facts, wanted, self._fixed)
        resources.return_freed_memory()
        rdma.say_if_unused(survey.findings())
        facts = facts._replace(seconds=survey.facts.seconds, bits=survey.facts.bits)
        if choices.best_of(facts, self._fitting(facts)) == PLAIN and not self._is_asked_for:
            return facts
        connect = self._voters.connect
        joined = [connect(functools.partial(_groups.backend_of, one)) for one in self.groups]
        if facts.weights is None or facts.is_integrated:
            return facts
        # A model of this size may be trained later, with an optimizer on the CPU.
        to_train = facts.weights.size / facts.weights.element / facts.ranks * self._may_be_first
        models = [self._model, *self._beside.models]
        room = self._attempt(lambda: host_room(models, joined, to_train))
        return facts._replace(host_room=room)

    def _with_room(self, facts: Facts) -> Facts:
        """Returns `facts` with the room that this model may take of a GPU."""
        if any(self._voters.gather(self._may_be_first)):
            return facts._replace(gpu_room=memory.room_before_training(facts))
        # The user who puts a share on the GPU has said that there is room for it.
        given = self._fixed._replace(accumulation=local.spec_of(self._fixed.accumulation))
        return facts._replace(gpu_room=facts.gpu_room + memory.shares_on_gpu(facts, given))

    def _decide(self) -> Verdict:
        """Returns how to set the model up, or raises Objection."""
        own = self._voters.attempt(self._look)
        room = memory.gpu_room(own.gpu) - self._beside.gpu_bytes
        survey = Survey(self._voters, self._model, own, room)
        self.ranks, facts = survey.ranks, self._with_room(survey.facts)
        self.has_remote_shards = facts.weights is not None
        may_be_plain = not self._is_asked_for
        if may_be_plain and self._fitting(facts) == [PLAIN]:
            raise Objection(reasons.of_refusal(facts, survey.findings(), self._spec, self._fixed))
        facts = self._measure(survey, facts)
        survey.facts = survey.facts._replace(host_room=facts.host_room)
        chosen = Choices(*self._voters.gather(choices.best_of(facts, self._fitting(facts)))[0])
        if may_be_plain and chosen == PLAIN:
            raise Objection(reasons.of_refusal(facts, survey.findings(), self._spec, self._fixed))
        chosen = memory.with_shares_on_gpu(facts, chosen, self._fixed)
        variables = chosen.as_variables(own.weights is not None)
        notes = reasons.kept(list(self._policy.given))
        notes += reasons.notes(facts, chosen, self._spec, self._fixed)
        plan = Plan(survey.findings(), chosen, variables, notes)
        # Where a value is empty, the setup reads the user's variable, or takes the spec.
        values = Choices(*("" if given else one for given, one in zip(self._fixed, chosen)))
        if own.weights is None:
            values = Choices(values.compressor)
        options = dataclasses.replace(self._policy.options, **values._asdict())
        budget = memory.budget_of_setup(facts, chosen, self._fixed)
        return Verdict(options, memory.gpu_bytes(facts, chosen), plan, budget)


def plan_of(attachment: Attachment) -> Plan | None:
    """Runs the trial for a model whose options the user has given. Collective.

    The trial decides nothing there, so its failure is only a note. Returns None under sync(), and
    if the ranks cannot vote.
    """
    options, model = attachment.options, attachment.model()
    if options.sync or attachment.size == 1 or _marks.without_launcher(attachment.groups or [None]):
        return None
    chosen = Choices(
        options.choice.spec or NONE,
        _weights.spec_of(options.weights) or NONE,
        local.spec_of(options.accumulation) or NONE,
    )
    try:
        voters = Voters(kind_of(model).voting_groups(), kind_of(model).gpu())
        own = voters.attempt(kind_of(model).sizes)
        survey = Survey(voters, model, own, memory.gpu_room(own.gpu))
    except Objection:  # A group of torchft or of MPI has no store.
        return None
    try:
        if survey.facts.hosts > 1 or not options.is_dense:
            survey.try_out(survey.facts, [chosen], chosen)
    except Objection as objection:
        return Plan(survey.findings(), chosen, notes=[f"Warning: {objection}"])
    rdma.say_if_unused(survey.findings())
    return Plan(survey.findings(), chosen)
