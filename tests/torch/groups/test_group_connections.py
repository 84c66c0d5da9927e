"""The connections beside a process group: their settings, small collectives, errors and link."""

import datetime
import os
import signal
import sys
from collections import Counter

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum import _torch_private
from tersum._library import InvalidArgument, Mismatch, PeerLost, Timeout
from tersum._units import bandwidth
from tersum.torch import _build, _groups, _interruptions, _link, _recorder
from tersum.torch._errors import as_in_pytorch, translated
from tersum.torch._rendezvous import keywords_of, meet_anywhere, reconfigure_settings, rendezvous


@pytest.fixture
def store(monkeypatch):
    """An empty store, in a process without Tersum's variables."""
    for name in [name for name in os.environ if name.startswith("TERSUM_")]:
        monkeypatch.delenv(name)
    return dist.HashStore()


@pytest.mark.parametrize(
    ("size", "timeout", "join", "heartbeat"),
    [(40, 100, 22_000, 100_000), (2, 2.5, 2500, 5000), (2, 0, 1, 5000), (20, 1e9, 21_000, 864e5)],
)
def test_the_timeouts_follow_the_group_within_their_limits(store, size, timeout, join, heartbeat):
    assert keywords_of(reconfigure_settings(store, size, timeout)) == {
        "join_timeout_ms": str(join),
        "heartbeat_timeout_ms": str(int(heartbeat)),
        "local_rank": "0",
        "local_size": "1",
    }


def test_a_single_rank_needs_no_token_and_keeps_the_users_variables(store, monkeypatch):
    monkeypatch.setenv("TERSUM_HEARTBEAT_TIMEOUT_MS", "7000")
    plain = {"join_timeout_ms": "3000", "rank": "0", "size": "1"}
    assert keywords_of(rendezvous(store, 0, 1, 3, "")) == plain
    anywhere = {**plain, "job": "default-part", "local_rank": "0", "local_size": "1"}
    assert keywords_of(meet_anywhere(store, 0, 1, 3, "part")) == anywhere
    monkeypatch.setenv("TERSUM_JOB", "j" * 255)
    assert rendezvous(store, 0, 1, 3, "part")["TERSUM_JOB"] == "j" * 251 + "-part"
    monkeypatch.setenv("TERSUM_COMPRESOR", "fp16")
    with pytest.raises(ValueError, match="did you mean TERSUM_COMPRESSOR"):
        rendezvous(store, 0, 1, 3, "")


def test_a_rank_names_the_late_one_or_else_its_own_mistake(store, monkeypatch):
    late = "of 2 has not joined the process group within 0.001 s"
    store.set("tersum/call", "old-token 0123456789abcdef")
    with pytest.raises(dist.DistBackendError, match=f"^rank 0 {late}, or waits for another rank$"):
        rendezvous(store, 1, 2, 0.001, "")
    with pytest.raises(dist.DistBackendError, match=f"^rank 1 {late}$"):
        rendezvous(store, 0, 2, 0.001, "")
    monkeypatch.setenv("TERSUM_COMPRESOR", "fp16")
    with pytest.raises(ValueError, match="^rank 1: .*TERSUM_COMPRESOR"):
        rendezvous(store, 1, 2, 0.001, "")
    with pytest.raises(ValueError, match="TERSUM_COMPRESOR"):
        reconfigure_settings(store, 2, 1)


def meet_again(me):
    store = dist.PrefixStore("test", _torch_private.store_of(dist.group.WORLD))
    tickets = []
    for _ in range(2):
        settings = keywords_of(rendezvous(store, me.rank, me.size, 60, ""))
        assert (settings["rank"], settings["size"]) == (str(me.rank), "3")
        assert settings["root"] == f"127.0.0.1:{os.environ['MASTER_PORT']}"
        tickets.append(settings["ticket"])
        dist.barrier()
    os.environ.update({"TERSUM_ENCRYPT": "tls"} if me.rank == 2 else {})
    with pytest.raises(ValueError, match="^rank 2: TERSUM_ENCRYPT=tls needs TERSUM_SECRET"):
        rendezvous(store, me.rank, me.size, 60, "")
    assert "TERSUM_TICKET" not in rendezvous(store, 0, 1, 60, "")
    dist.barrier()
    return tuple(tickets)


@pytest.mark.long
def test_each_rendezvous_in_one_store_gives_all_ranks_a_new_token_or_one_error():
    ((first, second),) = set(run_ranks(meet_again, ranks=3, backend="gloo"))
    assert first != second


def sparse_of(rank):
    """Rank 1 has no entries, rank 2 has one of them twice, and both others have (2, 1)."""
    indices = torch.tensor([[0, 2, 2, 1], [1, 1, 1, 0]])[:, : (2, 0, 4)[rank]]
    values = torch.arange(indices.numel(), dtype=torch.float64).view(-1, 2) + 10 * rank
    return torch.sparse_coo_tensor(indices, values, (3, 2, 2), check_invariants=True)


def use_collectives(me):
    backend = _groups.backend_of()
    table = torch.arange(6.0).view(3, 2) * (1 + me.rank) * 1j
    _groups.broadcast(backend, table[:, 1], 2)
    assert torch.equal(table.imag, torch.arange(6.0).view(3, 2) * torch.tensor([1 + me.rank, 3]))
    _groups.all_reduce(backend, extremes := torch.tensor([me.rank, -me.rank]), "max")
    assert extremes.tolist() == [2, 0]
    gathered = _groups.all_gather_bytes(backend, torch.full([2 * me.rank], me.rank).byte())
    assert [one.tolist() for one in gathered] == [[], [1, 1], [2, 2, 2, 2]]
    _groups.sum_sparse(backend, total := sparse_of(me.rank))
    assert torch.equal(total.to_dense(), sum(sparse_of(rank).to_dense() for rank in range(3)))

    members = [1] if me.rank == 1 else [0, 2]
    part = backend.apart(members)
    assert (part.rank(), part.size()) == (members.index(me.rank), len(members))
    assert _groups.gather([part, backend], me.rank) == [0, 2, 1, 0, 2]

    message = torch.full([2, 2], float(me.rank))[:, 0]
    if me.rank == 0:
        pending = _groups.start(backend, "receive", message, 2)
        with pytest.raises(TimeoutError):
            pending.wait(datetime.timedelta(milliseconds=1))
        assert not pending.is_completed()
    dist.barrier()
    if me.rank == 2:
        _groups.start(backend, "send", message, 0).wait()
    if me.rank == 0:
        assert pending.wait() and pending.is_completed() and message.tolist() == [2, 2]
        message.zero_()
        assert pending.wait() and message.tolist() == [0, 0]
    dist.barrier()


@pytest.mark.long
def test_small_collectives_take_uneven_strided_and_sparse_tensors():
    run_ranks(use_collectives, ranks=3, backend="gloo")


def connect_and_disconnect(me):
    with pytest.raises(ValueError, match="there is no process group"):
        _groups.backend_of()
    assert _groups.job_name("n", [0, 1]) == ""
    dist.init_process_group("gloo")
    world, of_first = dist.group.WORLD, dist.new_group([0])
    names = [_groups.job_name("n", ranks) for ranks in ([], [1], [0, 1], [0, 1])]
    assert names == ["", "n-from-1", "", "n-from-0"]
    if me.rank == 1:
        with pytest.raises(ValueError, match="not a member"):
            _groups.backend_of(of_first)

    assert not _groups.is_connected(world)
    usual = _groups.backend_of()
    for stays_open in False, True:
        with _groups.Temporary(world, f"aside {stays_open}", {"TERSUM_JOB": "aside"}) as aside:
            other, aside.stays_open = aside.open(), stays_open
            assert _groups.backend_of() is other is not usual
            assert _groups.gather([other], me.rank) == [0, 1]
        assert _groups.backend_of(world) is usual
        assert bool(other.communicator._handle) == stays_open
    assert _groups.is_connected(world) and _groups.gather([other, usual], me.rank) == [0, 1] * 2
    dist.barrier()
    _groups.disconnect(world)
    assert not _groups.is_connected(world) and not usual.communicator._handle


@pytest.mark.long
def test_temporary_connections_give_way_to_the_usual_ones():
    run_ranks(connect_and_disconnect, backend=None)


def fail(error):
    raise error


@pytest.mark.parametrize("kind", [InvalidArgument, Mismatch, PeerLost, Timeout])
def test_an_error_of_the_library_becomes_one_of_a_backend_with_its_attributes(kind):
    error = kind("words")
    vars(error).update(code=kind.__name__, rank=3)
    with pytest.raises(dist.DistBackendError) as caught:
        as_in_pytorch(fail)(error=error)
    assert str(caught.value) == ("Timed out: words" if kind is Timeout else "words")
    assert (caught.value.code, caught.value.rank) == (kind.__name__, 3)
    assert isinstance(caught.value, ValueError) == (kind is InvalidArgument)


def record(me):
    """Each rank meets another kind of failure."""
    dumps, communicator = [], _groups.backend_of().communicator
    recorder = _recorder.Recorder(communicator, [0, 1, 2], "n", 60, lambda: dumps.append(1))
    recorder.begin()(False)
    assert recorder._backend.entry.result_code.done()
    with pytest.raises(dist.DistBackendError), translated():
        raise Mismatch("no failure of a rank")
    assert dumps == []
    for _ in range(2):
        if me.rank == 0:
            recorder.begin()(True)
            assert not recorder._backend.entry.result_code.done()
        else:
            with pytest.raises(dist.DistBackendError), translated():
                raise (Timeout, PeerLost)[me.rank - 1]("a failure")
        assert dumps == [1]


@pytest.mark.long
@pytest.mark.skipif(not _torch_private.HAS_FLIGHT_RECORDER, reason="needs a newer PyTorch")
def test_only_the_first_failure_of_a_rank_dumps_the_flight_recorder():
    run_ranks(record, ranks=3, backend="gloo")


def interrupt(_):
    def look():
        return _interruptions.patience(), _interruptions.is_inside_update()

    def send():
        signal.raise_signal(signal.SIGUSR1)

    seen, brief = [], datetime.timedelta(seconds=2)
    optimizer = torch.optim.SGD([torch.zeros(1)], 1)
    ways = send, as_in_pytorch(send), lambda: optimizer.step(send)
    for handler in (
        lambda signum, frame: seen.append(look()),
        lambda signum, frame: sys.exit(),
        signal.default_int_handler,
    ):
        signal.signal(signal.SIGUSR1, handler)
        for way in ways:
            try:
                way()
            except (SystemExit, KeyboardInterrupt):
                try:
                    raise OSError("in the clean-up")
                except OSError:
                    seen.append(look())
    assert seen == [(brief, False), (brief, True), (brief, True)] * 3
    try:
        as_in_pytorch(sys.exit)()
    except SystemExit:
        assert look() == (None, False)
    with pytest.raises(KeyError):
        _interruptions.interruptible({}.popitem)


@pytest.mark.long
def test_a_save_after_a_signal_knows_whether_that_has_interrupted_an_update():
    run_ranks(interrupt, ranks=1, backend=None)


def build_without_tools(_, folder):
    os.environ.update(PATH=str(folder), CXX="own-compiler")
    with pytest.raises(ImportError, match="own-compiler and ninja is missing"):
        _build.build(folder)


@pytest.mark.long
def test_the_backend_names_the_tools_that_it_lacks(tmp_path):
    run_ranks(build_without_tools, tmp_path, ranks=1, backend=None)


def test_hosts_rates_and_interfaces_are_worked_out_from_their_counters():
    assert _link.members_of("babcb") == [[0, 2, 4], [1], [3]]
    assert _link._rate_of([(100, 1), (600, 4), (100, 9), (60, 1)]) == 760 / 6
    words = ["1 Mbit/s", "999 Mbit/s", "1 Gbit/s", "25.6 Gbit/s"]
    assert list(map(bandwidth, (125e3, 124.9e6, 124.95e6, 3.2e9))) == words
    before, after = Counter(eth0=1000, eth1=10), Counter(eth0=1020, eth1=60)
    assert [_link.busiest(before, after, size) for size in (0, 100, 101)] == ["", "eth1", ""]
    assert _link.busiest(before, before, 1) == ""
    assert "lo" not in _link.sent_by_interface()


def send_around(me):
    backend, sent = _groups.backend_of(), []
    for hosts in [[0, 2], [1, 3]], [[0], [1, 2], [3]]:
        ring, before = _link._Ring(backend, hosts), backend.communicator.sent_bytes
        for size in 100_000, 300_000:
            ring.seconds(size)
        sent.append((ring.sent_bytes, round(backend.communicator.sent_bytes - before, -4)))
    dist.barrier()
    return sent


@pytest.mark.long
def test_a_probe_shares_the_bytes_of_a_host_among_as_many_ranks_as_each_host_has():
    expected = [[(400_000, 200_000), (400_000, 400_000 * (rank != 2))] for rank in range(4)]
    assert run_ranks(send_around, ranks=4, backend="gloo") == expected
