"""Windows deliver the oldest sums that can arrive, and only as many as their bounds demand."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from tersum.torch._gradients import fusion
from tersum.torch._gradients.waiting import WaitingWindow
from tersum.torch._gradients.window import Window, busy_bytes

MIB = 1 << 20


@pytest.fixture(autouse=True)
def without_settings(monkeypatch):
    monkeypatch.delenv("TERSUM_BUCKET_BYTES", raising=False)


def test_sizes_of_buckets_and_windows(monkeypatch):
    assert [busy_bytes(size * MIB) // MIB for size in (5, 7)] == [20, 24]
    assert [fusion.bucket_bytes(size) for size in (0, 77, 26 * MIB)] == [1, 77, 25 * MIB]
    sizes = {"300": 300, " 3k ": 3072, "2MB": 2 * MIB, "1GiB": 1 << 30}
    sizes |= {"0": 25 * MIB, "?": 25 * MIB}  # Connecting reports an invalid value.
    for text, right in sizes.items():
        monkeypatch.setenv("TERSUM_BUCKET_BYTES", text)
        assert fusion.bucket_bytes(1 << 50) == right


def test_small_pieces_come_first_and_owners_stay_together():
    sizes, owners = [4096, 4095, 9000, 5000, 8, 8], [1, 1, 0, 1, -1, 0]
    assert fusion.positions(sizes, owners, by_owner=True) == [5, 2, 3, 4, 0, 1]
    places = fusion.positions(sizes, owners, by_owner=False)
    assert sorted(range(6), key=places.__getitem__) == [4, 5, 1, 0, 2, 3]
    assert len(set(places)) == 6 and min(places) >= 0


def test_the_stub_of_a_large_gradient_waits_for_no_other_gradient():
    # The borders of three owners cut a head off b and a tail off d. The others are small.
    names, owners = "abbcdde", [0, 0, 1, 1, 1, 2, 2]
    sizes = [5000, 8, 30000, 5000, 30000, 6000, 5000]
    stubs = fusion.stubs_of(sizes, names, 20000)
    assert stubs == {1: 2, 5: 4}
    places = fusion.positions(sizes, owners, True, stubs)
    # Each stub lies among the pieces of another owner, and no bucket reaches across those.
    order = sorted(range(7), key=places.__getitem__)
    runs = [list(run) for _, run in itertools.groupby(order, owners.__getitem__)]
    assert [1] in runs and [5] in runs


def test_a_piece_waits_for_the_rest_of_its_bucket():
    companions = fusion.Companions([0, 1, 0, 2])
    companions.note_submitted([0, 1])
    assert [companions.are_complete([index]) for index in range(4)] == [False, True, False, False]
    companions.note_submitted([2])
    assert companions.are_complete([0, 1, 2]) and not companions.are_complete([0, 3])


class Link:
    """Stands for the sums of a model, and notes what a window does. A payload has 10 bytes.

    The event "a" is the wait for a sum, "A" its delivery, and "-a" the release of its memory.
    """

    device, has_skipped = torch.device("cpu"), False

    def __init__(self, held_back="", is_stateful=False, payloads_wait=False):
        self.exchange = SimpleNamespace(is_stateful=is_stateful, payloads_wait=payloads_wait)
        self.held_back, self.arrived, self.foreign, self.buckets = held_back, "", "", {}
        self.events, self.delivered = [], {}

    def add(self, window, name, size, **options):
        self.events = []
        window.add(name, self, [name], torch.arange(size), **options)
        return " ".join(self.events)

    def call(self, method, *arguments):
        self.events = []
        method(*arguments)
        return " ".join(self.events)

    def deliver(self, arrived):
        self.events += ["".join(arrived).upper()] * bool(arrived)
        self.delivered.update({name: one.tolist() for name, one in arrived.items()})

    def release(self, name):
        self.events.append(f"-{name}")

    def can_wait_for(self, name):
        return name not in self.held_back

    def wait_for(self, names):
        self.events += names

    def skip_rest(self):
        self.events += ["skip"] * bool(self.held_back)
        self.held_back = ""

    def wait(self):
        self.events.append("end")

    def move_sums(self, _, own):
        return -own

    def receives(self, name):
        return name not in self.foreign

    def has_arrived(self, name):
        return name in self.arrived

    def set_aside(self, name):
        state = {"bytes": 10, "bucket": self.buckets.get(name, ord(name))}
        lacks = self.receives(name) and not self.has_arrived(name)
        return [SimpleNamespace(lacks_memory=lacks, has_arrived=self.has_arrived(name), **state)]

    def new_buffer(self, _, dtype):
        return torch.ones(1, dtype=dtype)


def test_a_full_window_goes_down_to_three_quarters():
    link = Link()
    window = Window(12, link.deliver)
    for _ in range(2):
        assert not window.has_seen("a")
        events = [link.add(window, name, size) for name, size in zip("abcdef", [2, 2, 3, 5, 1, 4])]
        assert events == ["", "", "", "", "a b AB", "c d CD"]
        assert window.has_seen("a")
        assert link.call(window.finish) == "end EF"


def test_a_window_pauses_between_two_waits():
    link = Link()
    window = Window(16, link.deliver, lambda one: 2 * len(one), pause=1 / 2)
    events = [link.add(window, name, size) for name, size in zip("abc", [9, 3, 1])]
    assert events == ["", "", "a A"]


@pytest.mark.parametrize(
    ("held_back", "busy", "is_stateful", "right", "drained"),
    [
        ("a", "", False, "b B", "skip a c AC"),
        ("ab", "", False, "skip a b AB", "c C"),
        ("ab", "", True, "", "c C"),
        ("", "a", False, "b B", "c C"),
    ],
)
def test_a_window_passes_over_sums_that_cannot_arrive(held_back, busy, is_stateful, right, drained):
    link = Link(held_back, is_stateful)
    window = Window(8, link.deliver, is_busy=busy.__contains__)
    assert [link.add(window, name, 4) for name in "abc"] == ["", "", right]
    assert link.call(window.drain) == drained


def test_fit_makes_room_for_the_next_gradient():
    link = Link("b")
    window = Window(100, link.deliver, most=10)
    assert window.has_room(11)
    link.add(window, "a", 4)
    link.add(window, "b", 4)
    assert [link.call(window.fit, size) for size in (2, 3, 6, 7)] == ["", "a A", "", "skip b B"]


@pytest.mark.parametrize(
    ("payloads_wait", "right", "own"),
    [(True, "a A skip", [-8, -9]), (False, "a A skip c C", [8, 9])],
)
def test_of_a_huge_gradient_only_the_own_part_stays(payloads_wait, right, own):
    link = Link("c", payloads_wait=payloads_wait)
    window = Window(100, link.deliver, most=6)
    link.add(window, "a", 2)
    link.add(window, "c", 10, own=slice(8, 12))
    assert link.call(window.fit, 1) == right
    assert (window.has_room(2), window.has_room(3)) == (True, not payloads_wait)
    window.finish()
    assert link.delivered["c"] == own


def waiting(room, most=100):
    link = Link(payloads_wait=True)
    window = WaitingWindow(4, link.deliver, link.release, link, most)
    window.room = room
    return link, window


def test_payloads_wait_until_they_arrive_or_lack_room():
    link, window = waiting(room=20)
    for _ in range(2):
        link.arrived = ""
        assert [link.add(window, name, 4) for name in "abcd"] == ["", "-a", "-b", "-c a A"]
        link.arrived = "bcd"  # Beside the newest gradient, the window has room for one sum.
        assert link.add(window, "e", 4) == "D b B c C"
        assert link.call(window.finish) == "end E"
    assert link.delivered["a"] == [1] and link.delivered["d"] == [0, 1, 2, 3]


def test_sums_of_one_bucket_arrive_together_and_those_of_other_owners_need_no_buffer():
    link, window = waiting(room=100)
    link.buckets, link.foreign = {"a": 0, "b": 0}, "c"
    assert [link.add(window, name, 4) for name in "abcd"] == ["", "-a", "-b", "C"]
    link.arrived = "abc"
    assert link.add(window, "e", 4) == "-d c"
    assert link.call(window.finish) == "-e a b AB d e DE end"


def blocking_waits(foreign, arrived, buckets, sizes):
    """Returns the gradient at whose submission a rank has first been sure to have each sum."""
    link, window = waiting(room=25)
    link.foreign, link.buckets, found = foreign, buckets, {}
    for name, size in zip("abcdefgh", sizes):
        link.arrived = arrived if name > "b" else ""
        events = link.add(window, name, size).split()
        found.update({one: name for one in events if one.islower() and len(one) == 1})
    return {name: at for name, at in found.items() if name not in arrived}


@pytest.mark.parametrize("sizes", [[4] * 8, [8, 1, 4, 4, 7, 4, 2, 4]])
@pytest.mark.parametrize("buckets", [{}, {"c": 0, "d": 0}])
def test_ranks_wait_at_the_same_points_whatever_they_own_and_whatever_has_arrived(buckets, sizes):
    right = blocking_waits("", "", buckets, sizes)
    assert len(right) >= 3
    for foreign, arrived in itertools.product(["", "abcdefgh", "cd"], ["", "a", "ab"]):
        found = blocking_waits(foreign, arrived, buckets, sizes)
        assert found == {name: at for name, at in right.items() if name not in arrived}


def test_all_sums_are_taken_after_a_skip_and_before_a_huge_gradient():
    link, window = waiting(room=100, most=8)
    assert [link.add(window, name, 4) for name in "ab"] == ["", "-a"]
    link.has_skipped = True
    assert link.add(window, "c", 4) == "-b -c a A b B c C"
    link.has_skipped = False
    assert [link.add(window, *pair) for pair in zip("de", [4, 9])] == ["", "-d d D e E"]


def test_the_sender_of_a_huge_gradient_waits_where_its_owner_does():
    link, window = waiting(room=100, most=8)
    link.foreign = "a"
    assert link.add(window, "a", 9) == "a A"
