"""Which all-gathers start early, for modules that only write down what happens to them."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from tersum.torch._budget import Budget
from tersum.torch._weights.ahead import Ahead, _Successor
from tersum.torch._weights.votes import Verdict, Votes
from torch import nn

pytestmark = pytest.mark.long  # The hooks import PyTorch's compiler.


class Weights:
    """Writes "+a" for an early all-gather, "a" for a wait for that, and "-a" when it is freed."""

    def __init__(self, key, events):
        self.key, self.events = key, events
        self.size, self.room, self.is_stale = 100, 0, False

    def early_bytes(self):
        return self.size

    def room_in_training(self):
        return self.room

    def start_early(self):
        self.events.append(f"+{self.key}")
        return SimpleNamespace(wait=lambda: self.events.append(self.key)), torch.zeros(5)

    def shards(self):
        return self.is_stale

    def free_early(self):
        self.events.append(f"-{self.key}")


def vote_alone(*numbers, check=(None, False, None)):
    _, is_stale, if_changed = check
    return lambda: (if_changed, *numbers[1:]) if is_stale else numbers


class Model(nn.Module):
    """Runs modules as the only rank. It writes "A" if a module must gather for itself."""

    def __init__(self, room=1000):
        super().__init__()
        self.events, self.needless, self.inner = [], [], nn.Identity()
        self.weights = {key: Weights(key, self.events) for key in "abcde"}
        deltas = SimpleNamespace(device="cpu", count=0, budget=Budget(ahead=room))
        deltas.keeps_most, deltas.count_as_needless = lambda: True, self.needless.append
        deltas.vote = vote_alone
        deltas.close = lambda: self.events.append("closed")
        self.ahead = Ahead(deltas, [self, self.inner])

    def forward(self, order):
        """In `order`, "." calls the other root, and "!" interrupts the program."""
        self.events.clear()
        for key in order:
            if key == ".":
                self.inner(None)
            elif key == "!":
                raise KeyboardInterrupt
            else:
                work = self.ahead.take(self.weights[key])
                work.wait() if work else self.events.append(key.upper())
                self.ahead.go_on()

    def run(self, *orders):
        """Returns the events of the last pass."""
        for order in orders:
            with contextlib.suppress(KeyboardInterrupt):
                self(order)
        return " ".join(self.events)


def test_the_guesses_follow_the_last_pass_as_far_as_the_budget_allows():
    for room, orders, events in (
        (1000, ["abcde", "abcde"], "A +b +c +d +e b c d e"),
        (200, ["abcde", "abcde"], "A +b +c b +d c +e d e"),
        (199, ["abc", "abc"], "A +b b +c c"),
        (1000, ["abac", "abac"], "A +b +a +c b a c"),
        (1000, ["abab", "abab"], "A +b +a b +b a b"),
        (1000, ["ab", "ab", "ab"], "A +b b"),
        (1000, ["a.bc", "a.bc"], "A +b +c b c"),
        (1000, ["abc", "a"], "A +b +c b -b c -c"),
        (1000, ["abc", "ad"], "A +b +c b -b c -c D"),
        (1000, ["abc", "ab!", "abc"], "A +b b C"),
    ):
        assert Model(room).run(*orders) == events, (room, orders)


def test_a_changed_shard_costs_only_its_own_guess_whose_bytes_do_not_count():
    model = Model()
    model.weights["b"].is_stale = True
    assert model.run("abc", "abc") == "A +b +c b -b B c"
    assert model.needless == [20]


def test_only_the_next_module_may_use_the_memory_that_training_needs_anyway():
    for key, budget, room, events in (
        ("b", 100, 100, "A +b +c b c"),
        ("c", 100, 100, "A +b b +c c"),
        ("b", 0, 200, "A +b +c b c"),
        ("b", 0, 199, "A +b b C"),
    ):
        model = Model(budget)
        model.weights[key].room = room
        assert model.run("abc", "abc") == events


def test_nothing_is_guessed_beyond_a_module_that_must_not_be_gathered_early():
    model = Model()
    model.weights["b"].size = 0
    assert model.run("abc", "abc") == "A B +c c"


def test_closing_drops_the_guesses_before_their_copies_go():
    model = Model()
    model.run("ab", "a!")
    model.ahead.close()
    assert model.run() == "A +b b -b closed"


def test_wrong_guesses_get_rarer_up_to_a_limit_and_right_ones_slowly_undo_that():
    successor, found = _Successor(), []
    for was_right in True, False, True, *6 * [False]:
        successor.judge(was_right)
        found.append(successor.patience)
    assert found == [1, 4, 3, 12, 48, 192, 768, 1024, 1024]


def test_a_vote_is_repeated_until_all_ranks_vote_on_the_same_all_gather():
    """Another rank is two all-gathers behind, and has started its next guess in the third."""
    others = [(Verdict.OTHER, -6), (Verdict.OTHER, -8), (Verdict.INFERENCE, -9)]

    def vote(*numbers):
        return lambda: list(map(max, numbers, others.pop(0)))

    outcome = Votes(SimpleNamespace(count=5, vote=vote)).cast(Verdict.TRAINING)()
    assert outcome == (Verdict.INFERENCE, True) and not others
