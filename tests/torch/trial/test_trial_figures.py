"""How the trial turns its calls into times, bits and objections."""

import math
import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _trial
from tersum.torch._trial import CHANGED, GATHER, REDUCE, UNCHANGED, Shape, common
from tersum.torch._trial.backend import BackendSide
from tersum.torch._trial.tersum import TersumSide
from tersum.torch._votes import Voters

LEAN, CPU, M = "preset:lean", torch.device("cpu"), 1 << 20
DDP = Shape(torch.float32, M, (LEAN,), most_bytes=M)


@pytest.mark.parametrize(("latency", "expected"), [(2, 8 / 900), (0, 0.01), (9.5, 0.0025)])
def test_a_further_byte_costs_between_a_quarter_of_the_mean_and_the_mean(latency, expected):
    assert common.seconds_per_byte((100, latency), (1000, 10)) == pytest.approx(expected)


def test_results_are_compared_by_relative_norm_or_by_bits():
    assert common.distance(torch.tensor([3.0, 6.0]), torch.tensor([3.0, 4.0])) == pytest.approx(0.4)
    for dtype in torch.float32, torch.bfloat16:
        values = torch.tensor([0.0, math.nan, 1.0], dtype=dtype)
        assert common.is_identical(values, values.clone())
        assert not common.is_identical(values[:1], -values[:1])
    filled = common.fill(torch.empty(7), torch.arange(3.0))
    assert filled.tolist() == [0, 1, 2, 0, 1, 2, 0] and common.repeats(filled, torch.arange(3.0))
    filled[6] = -0.0
    assert not common.repeats(filled, torch.arange(3.0))


@pytest.mark.parametrize(("durations", "expected"), [([3], 30), ([1, 5, 4, 6], 40)])
def test_the_clock_takes_the_fastest_call_after_the_first(monkeypatch, durations, expected):
    """The slowest rank takes ten times as long as this one."""
    done, waiting = [100], list(durations)
    monkeypatch.setattr(common, "time", SimpleNamespace(perf_counter=lambda: sum(done)))
    clock = common.Clock(lambda seconds: 10 * seconds, CPU)
    assert clock.seconds(lambda: done.append(waiting.pop(0)), len(durations)) == expected
    assert clock.calls == len(durations) + 1


def side_of(shape, device=CPU, **measured):
    """Returns Tersum's side on the second of four ranks, without a connection."""
    side = TersumSide(None, SimpleNamespace(size=lambda: 4, rank=lambda: 1), shape, device)
    vars(side).update(measured)
    return side


@pytest.mark.parametrize(
    ("device", "link", "model_bytes", "most_bytes", "expected"),
    [
        ("cpu", math.inf, 10**9, 32 * M, 3 * M),
        ("cpu", math.inf, 2 * M, 32 * M, 2 * M),
        ("cpu", math.inf, 1, 32 * M, M),
        ("cpu", 1e7, 10**9, 32 * M, 3 * 1e7 * (0.02 + 4 * 0.01)),
        ("cpu", 1, 10**9, 32 * M, 2 * 106_752),  # over three times the elements that are checked
        ("cuda", math.inf, 10**9, 32 * M, 8 * M),
        ("cuda", math.inf, 10**9, 5 * M, 5 * M),
    ],
)
def test_a_brief_call_fills_the_link_within_its_limits(
    device, link, model_bytes, most_bytes, expected
):
    shape, row = DDP._replace(most_bytes=most_bytes), 4 * 64 * common.COLUMNS
    side = side_of(shape, torch.device(device), link=link, _round_trip=0.01)
    assert side._brief_call(torch.bfloat16, model_bytes) == (expected // 2 // row * row, 1, 1)


@pytest.mark.parametrize(("shard", "alignment"), [(M, 0), (M + 16, 0), (M + 4, 4), (M + 2, 2)])
def test_timed_shards_are_aligned_like_the_jobs_and_checked_ones_are_odd(shard, alignment):
    side = side_of(DDP._replace(is_scattered=True, most_bytes=48 * M), link=3e9)
    tiny, brief = _trial.tersum._Timing(1, 0.001, 0), _trial.tersum._Timing(M, 0.003, 1)
    sizes = torch.bfloat16, 1000 * M, 4 * shard
    for calls in side._brief_call(*sizes), side._calls_of_job(*sizes, tiny, brief):
        assert math.gcd(2 * calls.elements // 4, 16) % 16 == alignment
    assert side.count // 4 % 2 == 1


@pytest.mark.parametrize(
    ("gigabits", "seconds", "model", "call", "memory", "expected"),
    [
        (25, 0.003, 2200, 88, 200, (88, 5, 2)),  # the layers of 1.1 B parameters
        (25, 0.003, 16_000, 436, 256, (128, 4, 2)),  # Those of 8 B exceed the window.
        (25, 0.003, 2200, 0, 48, (24, 21, 2)),  # One call has all.
        (25, 0.003, 2200, 10, 200, (10, 32, 8)),
        (25, 0.003, 40, 88, 200, (20, 2, 2)),
        (25, 0.021, 2200, 88, 200, (50, 2, 2)),  # A slow device may take a quarter of a second.
        (25, 0.2, 2200, 88, 200, None),
        (25, 0.0003, 2200, 88, 200, None),  # The brief call has filled the link.
        (1, 0.01, 2200, 88, 200, None),  # The link is too slow.
        (25, 0.003, 10, 88, 200, None),
    ],
)
def test_calls_like_the_jobs_follow_as_far_as_they_can_tell_more(
    gigabits, seconds, model, call, memory, expected
):
    """Sizes are in MiB. The brief call has had 8, and has sent 1."""
    side = side_of(DDP._replace(most_bytes=memory * M), link=125e6 * gigabits)
    tiny, brief = _trial.tersum._Timing(1, 0.001, 0), _trial.tersum._Timing(8 * M, seconds, M)
    calls = side._calls_of_job(torch.bfloat16, model * M, call * M, tiny, brief)
    assert (calls and (round(2 * calls.elements / M), *calls[1:])) == expected


def test_no_more_calls_are_in_flight_than_have_a_tensor():
    events = []

    def start(index):
        events.append(f"+{index}")
        return SimpleNamespace(wait=lambda: events.append(f"-{index}"))

    _trial.tersum._overlapped(start, _trial.tersum._Calls(1, number=3, in_flight=2))
    assert " ".join(events) == "+0 +1 -0 +0 -1 -0"


@pytest.mark.parametrize(
    ("hosts", "phases", "emulated_rate", "each", "ring"),
    [
        (1, 2, None, 1e-6, 1e-6 / 1.5),
        (2, 1, None, 1e-6, 1e-6 / 0.75 * 2),
        (2, 2, 1e5, 1.5e-5, 2e-5),
    ],
)
def test_the_backend_is_timed_without_its_latency(
    monkeypatch, hosts, phases, emulated_rate, each, ring
):
    """A call takes 5 ms and 1 µs for each byte, so that 64 KiB is the first to take 40 ms."""
    monkeypatch.setenv("TERSUM_EMULATE", "1mbit" if emulated_rate else "")
    ours = side_of(DDP, hosts=hosts, ranks_here=4 // hosts, link=emulated_rate or 1)
    side = BackendSide(ours, "Gloo")
    sizes = []

    def seconds(action, runs):
        sizes.extend([action()] * runs)
        return 0.005 + 1e-6 * sizes[-1]

    side._clock = SimpleNamespace(seconds=seconds)
    side._time(REDUCE, lambda whole, _: whole.nbytes, torch.float32, phases)
    assert side.seconds[REDUCE] == pytest.approx(each)
    assert side.ring_seconds[REDUCE] == pytest.approx(ring)
    assert side.sent == sum(sizes) * phases * 3 / 4
    assert sizes[-1] == (32 << 10 if emulated_rate else 64 << 10)


def test_a_cause_of_failure_comes_before_its_consequences(monkeypatch):
    monkeypatch.setattr(dist, "get_rank", lambda: 3)
    for code, order in ("", 0), ("PeerLost", 2), ("Aborted", 2):
        error = RuntimeError("No luck.")
        error.code = code

        def fail(error=error):
            raise error

        found = _trial._run_tersum(SimpleNamespace(run=fail, device=CPU), None)
        assert found == (order, "the trial has failed on rank 3: No luck")


def tries(me):
    world, found = dist.group.WORLD, []
    sharded = Shape(torch.bfloat16, M, (LEAN,), True, False, torch.float32, M, ("delta",), M // 8)
    for shape in DDP._replace(most_bytes=M // 8), sharded, sharded:
        found.append(_trial.run(Voters([world]), world, shape, me.device))
    return found


@pytest.mark.long
def test_a_trial_times_each_way_once_and_leaves_no_file(tmp_path):
    variables = {"TERSUM_EMULATE": "200mbit", "TERSUM_METRICS": str(tmp_path / "metrics")}
    variables["TERSUM_TRACE"] = str(tmp_path / "trace.json")
    ranks = run_ranks(tries, hosts="ab", backend="gloo", environment=variables)
    assert [one.seconds for one in ranks[0]] == [one.seconds for one in ranks[1]]
    ddp, sharded, again = ranks[0]
    assert set(ddp.seconds) == {"none", LEAN, REDUCE}
    assert set(sharded.seconds) == {*ddp.seconds, GATHER, CHANGED, UNCHANGED}
    assert (ddp.bits["none"], sharded.bits["none"], ddp.backend) == (32, 16, "Gloo")
    assert ddp.bits[LEAN] == pytest.approx(4.3, abs=0.3)
    # No way is faster than the link. An all-reduce sends each byte, and a reduce-scatter half.
    for result, part in (ddp, 1), (sharded, 0.5):
        assert min(result.seconds["none"], result.seconds[REDUCE]) >= 0.99 * part / result.link
    assert sharded.sent > 0 and again == sharded._replace(sent=0)
    assert not os.listdir(tmp_path)


def compares(me):
    """Returns the problems with averages that are off in different ways."""
    ours, found = TersumSide(None, dist.group.WORLD, DDP, CPU), []
    exact = (common.normal(0) + common.normal(1))[: ours.count] / 2
    spike = exact.clone()
    spike[7] += 1e-3
    ours.own_errors = {LEAN: 0.1}  # Twice that is 14.2 %, and half as much again is allowed.
    for spec, average in (
        ("none", exact),
        ("none", spike),
        (LEAN, 1.21 * exact),
        (LEAN, 1.22 * exact),
    ):
        ours.averages = {spec: average}
        found.append(BackendSide(ours, "Gloo")._compare_gradients())
    right = ours.weights()
    ours.weights = lambda: right * (1 + me.rank)
    return [*found, BackendSide(ours, "Gloo")._compare_weights()]


@pytest.mark.long
def test_one_wrong_element_or_too_large_an_error_is_a_problem():
    expected = [
        [],
        ["the average with none is 0.0% off Gloo's"],
        [],
        [f"the average with {LEAN} is 22.0% off Gloo's"],
        ["Gloo has gathered other weights"],
    ]
    assert run_ranks(compares, backend="gloo") == [expected] * 2
