"""Enumerates the table of states, events and policies, and checks what a record may hold."""

import dataclasses
import gc
import itertools
import pickle
import re
from pathlib import Path

import pytest
from tersum.torch._attach import Options, Policy, records, states
from tersum.torch._attach.driver import actions
from tersum.torch._attach.estimates.choices import ONLY_WEIGHTS, Choices, Facts
from tersum.torch._attach.estimates.plans import Findings, Plan
from tersum.torch._attach.lines import ending, report
from tersum.torch._attach.records import Record
from tersum.torch._attach.sizes import GradientSizes
from tersum.torch._attach.states import OUTCOMES, Action, Event, Notes, State
from tersum.torch._trial import REDUCE, Result
from torch import nn

pytestmark = pytest.mark.everyday

LEAN = Options("preset:lean", {}, "", False, "")
UNASKED = Policy(LEAN, True, "preset:lean", chooses=True, may_leave_alone=True)
ASKED = dataclasses.replace(UNASKED, may_leave_alone=False)
BY_HAND, ADAPTER = Policy(LEAN, is_launcher=True), Policy(LEAN)
POLICIES = [
    UNASKED,
    dataclasses.replace(UNASKED, fixed=Choices(weights="none")),
    dataclasses.replace(ASKED, fixed=Choices("fp16")),
    dataclasses.replace(ASKED, fixed=Choices(weights="delta")),
    dataclasses.replace(ASKED, options=dataclasses.replace(LEAN, overlap=True)),
    BY_HAND,
    Policy(Options("", {}, "local", False, ""), is_launcher=True),
    ADAPTER,
]
NOTES = [Notes(), Notes(0.5), Notes(1), Notes(is_barred=True), Notes(is_tried=True)]
NOTES += [Notes(is_settled=True), Notes(1, is_bypassed=True)]


def action(state, event, policy, notes=NOTES[0]):
    return states.action(state, event, policy, notes)


TABLE = {
    key: action(*key[:2], POLICIES[key[2]], NOTES[key[3]])
    for key in itertools.product(State, Event, range(len(POLICIES)), range(len(NOTES)))
}
SETUPS = {Action.DECIDE, Action.DECIDE_WEIGHTS, Action.TAKE_WEIGHTS, Action.SET_UP, Action.ADAPT}


def successors(state, event, policy):
    found = [action(state, event, policy, notes) for notes in NOTES]
    return set().union(*(OUTCOMES.get(each, ()) for each in found)) - {state}


def test_no_local_event_changes_a_state():
    for state, event, policy in itertools.product(State, states.LOCAL, POLICIES):
        assert not successors(state, event, policy)


def test_each_state_is_reached_and_each_action_is_taken_and_has_a_function():
    reached = {State.SEEN}
    for _ in State:
        for key in itertools.product(list(reached), Event, POLICIES):
            reached |= successors(*key)
    assert reached == set(State)
    assert set(TABLE.values()) == set(Action) == {*actions.BY_NAME, Action.NOTHING}


@pytest.mark.parametrize("state", State)
def test_each_state_has_a_line_since_each_may_send_over_the_link(state, monkeypatch):
    facts = Facts(2, 2, GradientSizes(1, 1, True, False), None, 1, 1, seconds={REDUCE: 1})
    result = Result({}, {}, {}, {}, 1, "NCCL", (), 1)
    plan = Plan(Findings(facts, result, 2), ONLY_WEIGHTS)
    record = Record("Net", state, plan=plan, options=LEAN, weights="delta")
    if state in (State.SEEN, State.WITHDRAWN):  # The summary names these.
        assert report.line_on_state(record) == ""
    else:
        assert " Net" in report.line_on_state(record).splitlines()[0]
    record.reason = "why"
    monkeypatch.setattr(records, "every", [record])
    assert ending._not_counted().startswith(
        "not counted: Tersum's byte counts exclude the traffic of Net ("
    )


def test_a_model_is_listed_before_any_decision_on_it():
    for event, policy in itertools.product((Event.MADE, Event.SCORED), POLICIES):
        assert action(State.SEEN, event, policy) is Action.LIST


def test_the_launcher_never_sets_up_what_it_has_let_go():
    final = State.RELEASED, State.OWN, State.WITHDRAWN, State.ADAPTED
    for state, event, policy in itertools.product(final, Event, POLICIES):
        if policy.is_launcher:
            assert action(state, event, policy) not in {*SETUPS, Action.REOPEN}


def test_an_adapter_gathers_alike_on_a_rank_that_has_failed_and_on_its_peers():
    for state in State.SEEN, State.PASSED, State.WITHDRAWN:
        assert action(state, Event.GATHERS, ADAPTER) is Action.TAKE_WEIGHTS
    assert action(State.DECLINED, Event.GATHERS, ADAPTER) is Action.NOTHING


def test_only_the_variable_decides_or_gives_a_model_back():
    chosen = {Action.DECIDE, Action.DECIDE_WEIGHTS, Action.REOPEN, Action.RELEASE}
    assert all(POLICIES[key[2]].chooses for key, found in TABLE.items() if found in chosen)
    assert action(State.TAKEN, Event.OWN_COLLECTIVE, UNASKED) is Action.RELEASE
    assert action(State.TAKEN, Event.OWN_COLLECTIVE, ASKED) is Action.WARN


def test_a_scored_model_costs_a_trial_at_its_second_pass_and_another_when_it_trains():
    story = [
        (State.SEEN, Event.GATHERS, Action.NOTE_GATHER),
        (State.SEEN, Event.GATHERS_AGAIN, Action.DECIDE_WEIGHTS),
        (State.PASSED, Event.GATHERS_AGAIN, Action.NOTHING),
        (State.PASSED, Event.GATHERS_BESIDE, Action.DECIDE_WEIGHTS),
        (State.WEIGHTS, Event.RAN, Action.NOTE_PASS),
        (State.WEIGHTS, Event.TRAINS, Action.DECIDE),
        (State.DECLINED, Event.TRAINS, Action.NOTHING),
        (State.DECLINED, Event.UNFROZEN, Action.REOPEN),
    ]
    assert [(*one[:2], action(*one[:2], UNASKED)) for one in story] == story


def test_the_notes_hold_each_guard_on_the_weights():
    def on(event, notes, state=State.WEIGHTS):
        return action(state, event, UNASKED, notes)

    assert on(Event.GATHERS_BESIDE, Notes(0.5)) is Action.DECIDE_WEIGHTS
    for notes in Notes(1), Notes(0.5, is_settled=True), Notes(is_barred=True):
        assert on(Event.GATHERS_BESIDE, notes) is Action.NOTHING
    assert on(Event.GATHERS_AGAIN, Notes(is_tried=True), State.SEEN) is Action.NOTHING
    assert on(Event.CLOSED, Notes()) is Action.FORGET_WEIGHTS
    assert on(Event.CAPTURED, Notes(1), State.OWN) is Action.RELEASE
    assert on(Event.CAPTURED, Notes(), State.OWN) is Action.NOTHING


def test_the_design_page_names_each_state_and_event():
    page = Path(__file__).parents[3] / "docs/design/attaching.md"
    named = set(re.findall(r"`([A-Z_]+)`", page.read_text(encoding="utf-8")))
    assert {one.name for one in (*State, *Event)} <= named


def test_a_record_outlives_its_model(monkeypatch):
    monkeypatch.setattr(records, "every", [])
    record = records.record_of(model := nn.Tanh())
    assert records.record_of(model) is record
    del model
    gc.collect()
    assert records.every == [record] and record not in records.living.values()
    assert vars(pickle.loads(pickle.dumps(record))) == vars(record)


@pytest.mark.parametrize(
    "name", ["_attach.options Options", "_attach attach", "_launcher.models take_over"]
)
def test_the_names_in_pickled_callbacks_still_load(name):
    module, member = name.split()
    assert pickle.loads(f"ctersum.torch.{module}\n{member}\n.".encode()).__name__ == member


def test_new_pickles_name_the_options_as_old_ones_do():
    assert b"tersum.torch._attach.options" in pickle.dumps(LEAN)
    assert pickle.loads(pickle.dumps(LEAN)) == LEAN
