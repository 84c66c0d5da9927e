"""The counters of a model's traffic, and the fractions of it that leave a host."""

import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tersum._units import amount, duration
from tersum.torch import _groups
from tersum.torch._counters import Counters, Hosts, Spread, all_reduce_bytes

SPREAD = Spread(ring=0.5, once=0.25, of_group=0.125)
BYTES = "sent_bytes", "dense_bytes", "bypassed_bytes", "link_sent_bytes", "link_dense_bytes"


@pytest.mark.parametrize(
    ("method", "counted", "of_weights"),
    [
        ("count_dense", [800, 800, 800, 100, 400], (0, 0)),
        ("count_dense_weights", [800, 800, 800, 100, 400], (100, 400)),
        ("count_replaced", [0, 800, 0, 0, 400], (0, 0)),
        ("count_replaced_weights", [0, 800, 0, 0, 400], (0, 400)),
        ("count_sent", [800, 0, 0, 200, 0], (0, 0)),
    ],
)
def test_each_kind_of_traffic_adds_to_its_own_counters(method, counted, of_weights):
    counters = Counters()
    for size in 500, 300:
        getattr(counters, method)(SPREAD, size)
    found = counters.read(7, [])
    assert found == {"steps": 7, "slices": 0, "overdrawn_slices": 0, **dict(zip(BYTES, counted))}
    assert (counters.link_weight_bytes, counters.link_dense_weight_bytes) == of_weights


def test_live_exchanges_are_read_but_only_ended_ones_are_kept():
    own = {"sent_bytes": 1000, "link_sent_bytes": 100, "slices": 10, "overdrawn_slices": 1}
    exchange, counters = SimpleNamespace(counters=lambda: {**own, "dense_bytes": 5}), Counters()
    counters.count_measured(0.75, 0.25)
    counters.count_ended([exchange])
    for live, right in (2, [3001, 300, 30, 3]), (0, [1001, 100, 10, 1]):
        found = counters.read(0, live * [exchange])
        assert [found[name] for name in own] == right and found["dense_bytes"] == 0


def test_a_ring_sends_all_but_its_own_part_twice_and_tersum_sends_it_to_a_host_once():
    assert [all_reduce_bytes(120, ranks) for ranks in (1, 2, 3)] == [0, 120, 160]
    assert SPREAD.by_tersum() == (0.5, 0.25, 0.25)


def test_sizes_and_times_get_the_unit_that_fits():
    sizes = {500: "0.5 kB", 999_000: "999.0 kB", 1e6: "1.0 MB", 25e7: "250.0 MB", 12e8: "1.2 GB"}
    times = {0.0025: "2.5 ms", 0.01: "10 ms", 0.5: "500 ms", 1: "1.0 s", 61.2: "61 s"}
    assert {size: amount(size) for size in sizes} == sizes
    assert {seconds: duration(seconds) for seconds in times} == times


def three_ranks_and_one(me):
    hosts, world = Hosts(), dist.group.WORLD
    pair, three = dist.new_group([0, 1], backend="gloo"), dist.new_group([1, 2, 3], backend="gloo")
    with pytest.raises(KeyError):
        hosts.spread(world)
    assert hosts.arrangement(world) == [0, 0, 2, 0]
    ring = 1 if me.rank == 2 else 1 / 3  # The ranks of a host share a ring's bytes.
    assert hosts.ask(world) == (ring, 1 / 3, 1 / 3 if dist.get_backend() == "tersum" else ring)
    if me.rank < 2:
        assert hosts.spread(pair) == (0, 0, 0)
    if me.rank > 0:
        fresh, ring = Hosts(), 1 if me.rank == 2 else 1 / 2
        assert hosts.spread(three) == fresh.ask(three) == (ring, 1 / 2, ring)
        assert fresh.arrangement(three) == [0, 1, 0]

    hosts.kept_bytes.update(host=300_000, pinned=50_000)
    assert hosts.room(_groups.backend_of(world), "host", torch.device("cpu")) == 700_000

    os.environ["TERSUM_EMULATE"] = "10gbit"
    assert Hosts().arrangement(world) == [0, 0, 2, 0]
    del os.environ["TERSUM_HOST_ID"]
    assert Hosts().arrangement(world) == [0, 1, 2, 3]
    del os.environ["TERSUM_EMULATE"]
    assert Hosts().arrangement(world) == [0, 0, 0, 0]


@pytest.mark.long
def test_the_fractions_follow_the_hosts_of_each_group(job):
    job(three_ranks_and_one, hosts="aaba", environment={"TERSUM_DELTA_BYTES": "1000000"})
