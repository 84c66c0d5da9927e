"""Every layout of a checkpoint gives back all its state, and none is saved inside a step."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tersum.torch._frameworks.ddp.average import Arrival
from tersum.torch._gradients import boundary, state
from tersum.torch._gradients.rollback import steps_of
from tersum.torch._gradients.saved_bytes import warn_of_strays
from torch import nn

REST = {"velocities": {"layer.weight": "v"}, "clipping_history": "history"}
PARTS = {rank: {"": rank, "a.b:unit": -rank} for rank in (10, 2)}


def flattened(nested, prefix):
    if not isinstance(nested, dict):
        return {prefix[:-1]: nested}
    parts = [flattened(value, f"{prefix}{key}.") for key, value in nested.items()]
    return {key: value for part in parts for key, value in part.items()}


BY_RANK = {"exchange": {f"rank {rank} of 12": own for rank, own in PARTS.items()}, **REST}
FOREIGN = {"my_velocities.x": 0, "my_exchanges.0.x": 0, "my_clipping_history": 0}


@pytest.mark.parametrize(
    "saved",
    [
        BY_RANK,
        [{"exchange": {key: own}, **REST} for key, own in BY_RANK["exchange"].items()],
        ({"exchange": PARTS[2], **REST}, {"exchange": PARTS[10], **REST}),
        {"exchanges": [PARTS[2], PARTS[10]], **REST},
        flattened(BY_RANK, ""),
        {**flattened(BY_RANK, "app.tersum."), **FOREIGN},
        flattened({"exchanges": PARTS, **REST}, "tersum."),
    ],
)
def test_each_layout_has_the_ranks_in_order_the_velocities_and_the_history(saved):
    loaded = []
    source = SimpleNamespace(load=lambda *given: loaded.extend(given))
    assert state.load(source, saved, []) == "history"
    assert loaded == [[PARTS[2], PARTS[10]], REST["velocities"]]


def test_placeholders_have_the_sizes_of_the_state_and_are_recognised():
    real = {"a": torch.tensor([255, 255, 1], dtype=torch.uint8), "b": torch.zeros(0).byte()}
    velocities = {"w": torch.zeros(2, 3, dtype=torch.float64)}
    blank, others = state.placeholders(state.likes_of((real, velocities)))
    assert {name: one.tolist() for name, one in blank.items()} == {"a": [255] * 3, "b": []}
    assert (others["w"].shape, others["w"].dtype) == ((2, 3), torch.float64)
    for saved, right in (
        ({"exchange": real}, None),
        ({"exchange": {"b": real["b"]}}, None),
        ({"exchange": {**real, "c": blank["a"]}}, None),
        ({"exchange": state.placeholders([])[0]}, 0),
        ({"exchanges": [real, blank], "step": 7}, 7),
        ([{"exchange": real}, {"exchange": blank, "step": 5}], 5),
        ({"exchanges.0.a": real["a"], "exchanges.1.a": blank["a"], "step": 3}, 3),
    ):
        assert state.step_if_lacking(saved, []) == right


def after_a_signal(function, *arguments):
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        return function(*arguments)


@pytest.mark.parametrize(
    ("half", "in_flight", "overlaps", "unapplied", "right"),
    [
        (False, False, False, 0, (False, False)),
        (False, False, False, 1, (False, True)),
        (True, False, True, 0, (True, True)),
        (False, True, False, 0, (True, True)),
        (False, True, True, 0, (False, False)),
    ],
)
def test_a_signal_makes_the_obstacles_stricter(half, in_flight, overlaps, unapplied, right):
    exchanges = [
        SimpleNamespace(is_half_submitted=False, is_in_flight=False),
        SimpleNamespace(is_half_submitted=half, is_in_flight=in_flight),
    ]
    overlap = SimpleNamespace(_last_arrivals=[], works={}) if overlaps else None
    source = SimpleNamespace(exchanges=lambda: exchanges, overlap=overlap)
    assert ("backward pass" in boundary.obstacle(source, lambda: unapplied)) == right[0]
    assert (
        after_a_signal(boundary.obstacle, source, lambda: unapplied) == boundary.SIGNAL * right[1]
    )


def test_exchanges_count_as_unapplied_until_a_trained_weight_changes():
    model = nn.Linear(2, 2)
    model.weight.requires_grad_(False)
    edge, source = boundary.Boundary(model), SimpleNamespace(steps=2, applied_steps=None)
    model.weight.zero_()
    edge.note(1)
    assert (edge.unapplied(source), edge.has_seen_update) == (2, False)
    model.bias.detach().zero_()
    assert edge.unapplied(source) == 0
    edge.note(2)
    edge.note(4)
    assert (edge.unapplied(SimpleNamespace(steps=5, applied_steps=None)), edge.has_seen_update) == (
        3,
        True,
    )
    assert edge.unapplied(SimpleNamespace(steps=5, applied_steps=0)) == 5


def fail(error):
    raise error


def test_only_a_lost_rank_becomes_the_reason_for_a_missing_state():
    class Mistake(dist.DistError, ValueError):
        pass

    assert boundary.attempt(lambda: 3, "") == 3
    assert boundary.attempt(lambda: fail(KeyError()), "busy") == "busy"
    for error in dist.DistError("gone"), TimeoutError("gone"):
        assert boundary.attempt(lambda error=error: fail(error), "") == "gone"
    with pytest.raises(Mistake):
        boundary.attempt(lambda: fail(Mistake()), "")


def test_only_a_signal_gives_up_late_gradients_and_it_warns_once(caplog):
    good, late = (
        Arrival(SimpleNamespace(wait=wait), print, {})
        for wait in (bool, lambda _: fail(TimeoutError("late")))
    )
    overlap = SimpleNamespace(_last_arrivals=[good], works={"w": None})
    assert not after_a_signal(boundary.gives_up, overlap)
    overlap._last_arrivals.append(late)
    assert not boundary.gives_up(overlap)
    assert after_a_signal(boundary.gives_up, overlap) and after_a_signal(boundary.gives_up, overlap)
    assert ["lack the updates" in one for one in caplog.messages] == [True]
    overlap.works = {}
    assert not after_a_signal(boundary.gives_up, overlap)


def test_the_step_of_optimizers_is_their_highest_count():
    odd = {0: None, 1: 99, 2: {"step": torch.ones(2)}, 3: {"step": "9"}, 4: {}}
    for states, right in (
        ([odd], 0),
        ([{0: {"step": 3}}, {**odd, 5: {"step": torch.tensor(5.0)}, 6: {"step": 4}}], 5),
    ):
        assert steps_of([SimpleNamespace(state=one) for one in states]) == right


def test_the_warning_of_dropped_residuals_counts_them():
    for names, words in (["b"], "b"), (["c", "a"], "a and of 1 more"), ([""], "the root module"):
        with pytest.warns(UserWarning, match=f"residuals of {words} are dropped"):
            warn_of_strays(names)
