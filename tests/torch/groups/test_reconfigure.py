"""reconfigure(): a default group whose members the program chooses, again and again."""

import datetime
import functools
import os

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from changing_groups import LONG, Process
from torch._C import _distributed_c10d as c10d

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.skipif(not hasattr(dist, "_reconfigure"), reason="PyTorch is too old"),
    pytest.mark.long,
]

SHORT = datetime.timedelta(milliseconds=200)


@pytest.fixture
def three(job, tmp_path):
    return lambda function, *arguments, **options: job(
        function, tmp_path, *arguments, ranks=3, backend=None, **options
    )


def tour(rank, folder):
    store = dist.FileStore(str(folder / "store"), rank.size)
    me = Process(rank, folder).init(store=store, rank=rank.rank, world_size=rank.size)
    assert dist.is_backend_available("tersum") and dist._supports_reconfigure()
    assert me.backend.supports_reconfigure
    with pytest.raises(RuntimeError, match="call reconfigure"):
        dist.barrier()
    plans = [
        [[0]],  # the others come late
        [[0, 1, 2]],
        [[0, 1, 2]],
        [[0, 1]],
        [[0, 1, 2]],
        [[0, 2]],
        [[0, 2, 1]],
        [[1, 2]],
        [[0], [1], [2]],
        [[2, 1, 0]],
        [[0], [1, 2]],
        [[0, 1, 2]],
    ]
    for step, groups in enumerate(plans):
        for index, members in enumerate(groups):
            me.form(10 * step + index, members)

    me.form(500, [1, 2, 0])
    own = torch.tensor([float(me.number)], device=me.device)
    got = torch.zeros_like(own)
    works = [dist.isend(own, (dist.get_rank() + 1) % 3), dist.irecv(got, (dist.get_rank() + 2) % 3)]
    assert all([work.wait() for work in works]) and got.item() == (me.number + 2) % 3
    dist.broadcast(own, src=0)
    assert own.item() == 1
    part = dist.new_group([0, 2])
    if me.number != 2:
        me.require([1, 0], part)

    dist._reconfigure(501, set(me.handles("set"))).wait()
    ranks = me.gather("ranks", str(dist.get_rank()))
    me.require(sorted(range(3), key=lambda number: ranks[number]))


@pytest.mark.ci(only=["None"])
@pytest.mark.parametrize("hosts", [None, "abb"])
def test_groups_shrink_grow_split_and_merge(three, hosts):
    three(tour, hosts=hosts)


def without_pause(rank, folder):
    me = Process(rank, folder).init()
    for step in range(5):
        dist._reconfigure(10 * step, me.handles(step)).wait()
        dist._reconfigure(10 * step + 1 + me.number, [dist._get_reconfigure_handle()]).wait()
        me.require([me.number])


def test_a_rank_may_go_on_alone_while_others_still_join(three):
    three(without_pause)


def death(rank, folder, victim):
    me = Process(rank, folder).init()
    me.form(1, range(3))
    if me.number == victim:
        me.die("formed")
    me.gather("formed")
    with pytest.raises(dist.DistBackendError, match=f"rank {victim}"):
        dist.all_reduce(torch.ones(4, device=me.device))
    assert me.backend.get_error() == c10d.ErrorType.REMOTE_ERROR
    me.form(2, [number for number in range(3) if number != victim])
    assert me.backend.get_error() == c10d.ErrorType.SUCCESS


@pytest.mark.parametrize("victim", [0, 2])
def test_survivors_go_on_also_without_the_rank_that_has_the_store(three, victim):
    assert three(death, victim, may_die=[victim])[victim] == -9


def after_failures(rank, folder):
    me = Process(rank, folder).init()
    me.form(1, range(3))
    me.gather("formed")
    me.backend.abort()
    assert me.backend.get_error() == c10d.ErrorType.SUCCESS
    with pytest.raises(dist.DistBackendError, match="abort"):
        dist.barrier()
    me.form(2, range(3))
    me.gather("formed again")

    me.backend.set_timeout(SHORT)
    if me.number == 1:
        with pytest.raises(dist.DistBackendError, match="Timed out"):
            dist.barrier()
        assert me.backend.get_error() == c10d.ErrorType.TIMEOUT
    me.backend.set_timeout(LONG)
    me.form(3, range(3))

    pending = dist.barrier(async_op=True) if me.number == 1 else None
    me.form(4, range(3))
    if pending is not None:
        with pytest.raises(dist.DistBackendError, match="cancelled by reconfigure"):
            pending.wait()


def test_it_recovers_from_abort_and_timeout_and_cancels_pending_calls(three):
    three(after_failures)


def failed_attempts(rank, folder):
    me = Process(rank, folder).init()
    me.form(1, range(3))
    fails = functools.partial(pytest.raises, dist.DistBackendError, match="stays as it was")
    for uuid, caller in (2, 0), (3, 1):  # the first member waits in vain, then the second one
        handles = me.handles(uuid)
        if me.number == caller:
            with fails():
                dist._reconfigure(uuid, handles[:2], timeout=SHORT)
        me.require(range(3))
    handles = me.handles("different")
    with fails():
        dist._reconfigure(10 + me.number, handles, timeout=SHORT)
    me.require(range(3))
    me.form(20, [0, 2, 1])


def test_a_failed_attempt_leaves_the_group_as_it_was(three):
    three(failed_attempts)


def bad_arguments(rank, folder):
    me = Process(rank, folder).init()
    old = me.handles("old")
    dist._reconfigure(1, old).wait()
    new = me.handles("new")
    assert len(set(new)) == 3
    own, others = new[me.number], new[: me.number] + new[me.number + 1 :]
    for uuid, handles, words in [
        (1, new, "already used"),
        (2, old, "collect the handles anew"),
        (2, others, "not among"),
        (2, [], "not among"),
        (2, [own, own], "one handle for each rank"),
        (2, [own, "gloo"], "handle 1 is not"),
    ]:
        with pytest.raises(RuntimeError, match=words):
            dist._reconfigure(uuid, handles)
    me.require(range(3))
    me.gather("done")
    dist.destroy_process_group()
    with pytest.raises(RuntimeError, match="shut down"):
        me.backend.get_reconfigure_handle()


def test_bad_arguments_are_refused_at_once(three):
    three(bad_arguments)


def ordinary_group(_):
    assert not dist._supports_reconfigure()
    with pytest.raises(RuntimeError, match="enable_reconfigure=True"):
        dist._get_reconfigure_handle()


def test_an_ordinary_group_says_what_it_needs(job):
    job(ordinary_group, ranks=1)


def handle_under_torchrun(rank, folder):
    os.environ.update(LOCAL_RANK=str(rank.rank), LOCAL_WORLD_SIZE=str(rank.size))
    del os.environ["TERSUM_INTERFACE"]
    Process(rank, folder).init()
    return dist._get_reconfigure_handle()


def test_ranks_that_began_on_one_host_can_be_reached_from_others(three):
    environment = {"TERSUM_ADVERTISE_ADDRESS": "127.0.0.2"}  # left out of tickets that stay here
    assert all("127.0.0.2" in one for one in three(handle_under_torchrun, environment=environment))


def compressed(rank, folder):
    me = Process(rank, folder).init()
    me.form(1, [0, 1])
    if me.number < 2:
        model, unused = me.ddp(), me.ddp()
        for one in model, unused:
            tersum.torch.compress(one, "fp16+ef")
        assert me.gradient(model) == 0.5
        state = tersum.torch.state_dict(model, all_ranks=True)
    me.form(2, [2, 0, 1])
    if me.number < 2:
        with pytest.raises(RuntimeError, match="reconfigured or shrunk: wrap the model again"):
            me.gradient(unused)
    model = me.ddp()
    tersum.torch.compress(model, "fp16+ef")
    states = [state if me.number == 0 else None]
    dist.broadcast_object_list(states, src=1)
    tersum.torch.load_state_dict(model, states[0])
    assert [me.gradient(model) for _ in range(3)] == [1, 1, 1]
    me.form(3, [0, 1, 2])
    with pytest.raises(RuntimeError, match="reconfigured or shrunk: wrap the model again"):
        me.gradient(model)


def test_compress_averages_over_the_present_members_or_refuses(three):
    three(compressed)


def synced(rank, folder):
    me = Process(rank, folder).init()
    model = me.network()
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with pytest.raises(RuntimeError, match="call reconfigure"):
        tersum.torch.sync(model, optimizer, "bsp")
    me.form(1, [0, 1])
    sync = tersum.torch.sync(model, optimizer, "bsp") if me.number < 2 else None
    me.form(2, range(3))
    me.gradient(model)
    if sync is not None:
        for call in optimizer.step, sync.average:
            with pytest.raises(RuntimeError, match="call sync.. again"):
                call()
        sync.close()
    tersum.torch.sync(model, optimizer, "bsp")
    optimizer.step()
    assert torch.allclose(model.weight, me.network().weight - 1)


def test_sync_averages_over_the_present_members_or_refuses(three):
    three(synced)


def on_gloo(rank, folder):
    me = Process(rank, folder).init("gloo")
    me.form(1, range(3))
    with pytest.raises(ValueError, match="another backend"):
        tersum.torch.compress(me.ddp(), "fp16")
    me.gather("done")


def test_compress_refuses_a_reconfigurable_group_of_another_backend(three):
    three(on_gloo, device="cpu")
