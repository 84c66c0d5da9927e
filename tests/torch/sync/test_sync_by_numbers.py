"""sync() on a model whose weights are sums of given numbers, so that all results are known."""

import copy

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from ports import free_port
from sync_support import flat, loss_of, mlp, sgd
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long


class Sums(nn.Module):
    """Each element's gradient is the input, which adding() adds to it."""

    def __init__(self, start=0.0):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.full((size,), float(start))) for size in (3, 5))

    def forward(self, x):
        return -x * (self.a.sum() + self.b.sum())


def adding(*parameters, **options):
    return torch.optim.SGD(parameters, lr=1, **options)


def started(method, **options):
    model = Sums()
    optimizer = adding(*model.parameters())
    return model, optimizer, tt.sync(model, optimizer, method, **options)


def values(model):
    return [parameter[0].item() for parameter in model.parameters()]


def step(model, *optimizers, times=1):
    """Adds 1 on rank 0, 3 on rank 1 and so on, and returns the values of a and b."""
    for _ in range(times):
        model.zero_grad()
        model(1 + 2 * dist.get_rank()).backward()
        for optimizer in optimizers:
            optimizer.step()
    return values(model)


def counters(sync):
    return [sync.statistics()[name] for name in ("steps", "meetings", "dense_bytes")]


def in_turn(rank, *checks):
    for check in checks:
        check(rank.rank, 1 + 2 * rank.rank)


# ---- parts ----


def each_optimizer_counts_its_own_steps(rank, own):
    model = Sums()
    first, second = adding(model.a), adding(model.b)
    sync = tt.sync(model, [first, first], "local:steps=2")
    assert tt.sync(model, second, "local:steps=2") is sync
    assert step(model, first, second) == [own, own]
    assert step(model, first, times=3) == [8, own]
    assert step(model, second) == [8, 4]
    assert counters(sync) == [4, 2, 4 * (4 * 3 + 2 * 5)]


def each_optimizer_may_have_its_own_method(rank, own):
    model = Sums()
    first, second = adding(model.a), adding(model.b)
    rounds, every_step = tt.sync(model, first, "local:steps=2"), tt.sync(model, second, "bsp")
    assert [step(model, first, second) for _ in range(2)] == [[own, 2], [4, 4]]
    assert [counters(one)[2] for one in (rounds, every_step)] == [2 * 4 * 3, 2 * 4 * 5]
    rounds.close()
    assert step(model, first, second, times=2) == [4 + 2 * own, 8]


def a_frozen_parameter_starts_equal_and_is_not_counted(rank, own):
    model = Sums(10 + rank)
    model.b.requires_grad_(False)
    model.register_buffer("large", torch.full((10_000,), float(rank)))
    optimizer = adding(*model.parameters())
    sync = tt.sync(model, optimizer, "local:steps=2")
    assert values(model) == [10, 10] and sync.statistics()["sent_bytes"] == 0
    assert rank or sync.statistics()["setup_bytes"] >= 40_000
    assert step(model, optimizer, times=2) == [14, 10] and counters(sync) == [2, 1, 2 * 4 * 3]
    model.b.requires_grad_(True).data.fill_(own)
    sync.average()
    assert values(model) == [14, 2]


def an_unfrozen_parameter_joins_the_warm_up(rank, own):
    model = Sums()
    model.b.requires_grad_(False)
    optimizer = adding(*model.parameters())
    tt.sync(model, optimizer, "postlocal:steps=2,warmup=3")
    assert step(model, optimizer) == [2, 0]
    model.b.requires_grad_(True)
    expected = [[4, 2], [6, 4], [6 + own, 4 + own], [10, 8]]
    assert [step(model, optimizer) for _ in expected] == expected


def replaced_parameters_start_from_rank_0_and_keep_the_counters(rank, own):
    model, optimizer, sync = started("local:steps=2")
    step(model, optimizer, times=4)
    sent = sync.statistics()["sent_bytes"]
    model.a, model.b = (nn.Parameter(torch.full((1,), 10.0 + rank)) for _ in "ab")
    optimizer.add_param_group({"params": [model.a, model.b]})
    assert step(model, optimizer, times=2) == [14, 14]
    assert counters(sync) == [6, 3, 4 * (4 * 8 + 2 * 2)] and sync.statistics()["sent_bytes"] > sent


def the_optimizer_of_another_model_is_left_alone(rank, own):
    _, _, sync = started("bsp")
    other = DistributedDataParallel(Sums())
    assert step(other, adding(*other.parameters()), times=2) == [4, 4]
    assert counters(sync) == [0, 0, 0]


def test_parts_follow_their_optimizers(job):
    job(
        in_turn,
        each_optimizer_counts_its_own_steps,
        each_optimizer_may_have_its_own_method,
        a_frozen_parameter_starts_equal_and_is_not_counted,
        an_unfrozen_parameter_joins_the_warm_up,
        replaced_parameters_start_from_rank_0_and_keep_the_counters,
        the_optimizer_of_another_model_is_left_alone,
        group_timeout=30,
    )


# ---- what a program does between steps ----

WITH_MOMENTUM = "diloco:steps=1,outer=momentum,rate=1,momentum=0.5"


def only_a_load_on_all_ranks_drops_the_outer_momentum(rank, own):
    for loading, expected in ([], 2 + 2 + 1), ([0], (11 + 5) / 2 + 1), ([0, 1], 10 + 2):
        model, optimizer, _ = started(WITH_MOMENTUM)
        step(model, optimizer)
        if rank in loading:
            model.load_state_dict(Sums(10).state_dict())
        assert step(model, optimizer) == [expected] * 2, loading


def the_first_weights_rewind_the_rounds_only_with_the_optimizer(rank, own):
    for start, reloads, expected in (0, True, own), (0, False, 2), (10, True, 12):
        model, optimizer, sync = started("local:steps=4")
        step(model, optimizer, times=3)
        model.load_state_dict(Sums(start).state_dict())
        if reloads:
            optimizer.load_state_dict(optimizer.state_dict())
        assert step(model, optimizer) == [expected] * 2 and counters(sync)[0] == 4


def the_length_of_rounds_outlives_a_load(rank, own):
    model, optimizer, sync = started("local:steps=1")
    sync.set_steps(2)
    assert step(model, optimizer, times=3) == [6, 6]
    model.load_state_dict(Sums(10).state_dict())
    expected = [10 + own, 14, 14 + own, 18]
    assert [step(model, optimizer)[0] for _ in expected] == expected


def the_ranks_may_have_different_loss_scales(rank, own):
    for fused in False, True:
        model = Sums()
        optimizer = adding(*model.parameters(), fused=fused)
        scaler = torch.amp.GradScaler("cpu", 4.0 + 12 * rank)
        sync = tt.sync(model, optimizer, "bsp")
        scaler.scale(model(own)).backward()
        scaler.step(optimizer)
        assert values(model) == [2, 2] and counters(sync)[0] == 1


def a_rank_that_has_ended_early_takes_the_step_count_of_the_others(rank, own):
    model, optimizer, sync = started("local:steps=4")
    step(model, optimizer, times=1 if rank else 3)
    sync.average()
    assert values(model) == [3, 3] and counters(sync)[0] == 3
    assert step(model, optimizer) == [5, 5]


def ddp_takes_over_with_the_gradients_that_any_rank_has(rank, own):
    model = Sums()
    model.spare = nn.Parameter(torch.zeros(1))
    ddp, optimizer = DistributedDataParallel(model), adding(*model.parameters())
    sync = tt.sync(model, optimizer, "local:steps=4")
    step(ddp, optimizer)
    sync.average()
    ddp.require_backward_grad_sync = True
    step(ddp)
    if rank == 0:
        model.b.grad = None
    adding(*model.parameters()).step()
    assert values(model) == [2 + 2, 2 + 3 / 2, 0] and model.spare.grad is None


def compress_turns_the_all_reduce_on_again(rank, own):
    ddp = DistributedDataParallel(Sums())
    optimizer = adding(*ddp.parameters())
    tt.sync(ddp, optimizer, "local:steps=1").close()
    assert step(ddp, optimizer) == [own, own]
    tt.compress(ddp, "none")
    assert step(ddp, optimizer) == [own + 2, own + 2]


def test_loads_scalers_and_later_phases_give_the_documented_weights(job):
    job(
        in_turn,
        only_a_load_on_all_ranks_drops_the_outer_momentum,
        the_first_weights_rewind_the_rounds_only_with_the_optimizer,
        the_length_of_rounds_outlives_a_load,
        the_ranks_may_have_different_loss_scales,
        a_rank_that_has_ended_early_takes_the_step_count_of_the_others,
        ddp_takes_over_with_the_gradients_that_any_rank_has,
        compress_turns_the_all_reduce_on_again,
        group_timeout=30,
    )


def refusals(rank):
    with pytest.raises(ValueError, match="needs an optimizer"):
        tt.sync(Sums(), [], "bsp")
    with pytest.raises(ValueError, match='the rule "c=none" matches no parameter'):
        started("bsp", rules={"a": "none", "c": "none"})

    model, optimizer, sync = started("local:steps=4")
    step(model, optimizer)
    saved = sync.state_dict()
    with pytest.raises(ValueError, match="weights differ from those that this state was saved"):
        started("local:steps=4")[2].load_state_dict(saved)
    other = nn.Linear(1, 1)
    with pytest.raises(ValueError, match="has the parameter a, but the model does not"):
        tt.sync(other, sgd(other), "local:steps=4").load_state_dict(saved)
    sync.load_state_dict({"rank1": ()} if rank.rank else saved)
    model.double()
    with pytest.raises(ValueError, match=r"a has become torch\.float64"):
        step(model, optimizer)

    model = Sums()
    optimizers = [adding(model.a), adding(model.b)]
    tt.sync(model, optimizers, "bsp")
    with pytest.raises(RuntimeError, match="stepped different optimizers"):
        step(model, optimizers[rank.rank])


def test_wrong_arguments_states_and_orders_of_steps_are_refused(job, capfd):
    job(refusals, group_timeout=30)
    assert capfd.readouterr().err.count("the checkpoint lacks that of a rank") == 1


# ---- checkpoints ----


def resumed(rank, method, stops):
    def start():
        model = mlp()
        model[2].requires_grad_(False)
        optimizer = sgd(model)
        return model, optimizer, tt.sync(model, optimizer, method)

    def go_on(model, optimizer, sync, first, saved):
        for number in range(first, 16):
            model[0].requires_grad_(not 4 <= number < 13)
            model[2].requires_grad_(number >= 3)
            model.zero_grad()
            loss_of(model, rank.rank, number).backward()
            if number in (1, 2):
                model[4].weight.grad = None
            optimizer.step()
            if number == 1 and "steps" in method:
                sync.set_steps(2)
            if number == 9:
                model[4].load_state_dict(mlp(seed=3)[4].state_dict())
            saved.append(copy.deepcopy((model.state_dict(), sync.state_dict())))
        assert sync.statistics()["steps"] == 16
        sync.close()
        return flat(model)

    saved = []
    expected = go_on(*start(), 0, saved)
    for done in stops:
        model, optimizer, sync = start()
        for part, state in zip((model, sync), saved[done - 1]):
            part.load_state_dict(state)
        assert torch.equal(go_on(model, optimizer, sync, done, []), expected), (method, done)


def test_a_run_resumes_bit_for_bit_while_layers_are_unused_frozen_unfrozen_or_loaded(job):
    for case in ("diloco:steps=3", [2, 4, 6, 8, 10, 14]), ("bsp|topk:ratio=0.1+ef", [2, 10]):
        job(resumed, *case, environment={"TERSUM_COMPRESS_MIN_BYTES": "1"})


# ---- groups ----


def in_two_pairs(rank):
    """Ranks 0 and 1 average their gradients to 2, and the other two to 6."""
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    pair = 2 + 4 * (rank.rank // 2)
    ddp = DistributedDataParallel(Sums(), process_group=mesh.get_group("shard"))
    optimizer = adding(*ddp.parameters())
    sync = tt.sync(ddp, optimizer, "local:steps=2", mesh.get_group("replicate"))
    assert [step(ddp, optimizer) for _ in range(2)] == [[pair, pair], [8, 8]]
    assert list(sync.state_dict(all_ranks=True)) == ["rank0", "rank1"]

    model = fully_shard(Sums(), mesh=mesh)
    optimizer = adding(*model.parameters())
    sync = tt.sync(model, optimizer, "local:steps=2")
    for expected in pair, 8, 8 + pair:
        model.zero_grad()
        model(1 + 2 * rank.rank).backward()
        optimizer.step()
        assert model.b.full_tensor().tolist() == [expected] * 5
    with torch.no_grad():
        model(1)  # FSDP keeps the unsharded weights of this pass.
        sync.average()
        assert model(-1).item() == 8 * 12
    assert list(sync.state_dict(all_ranks=True)) == [f"rank{one}" for one in range(4)]

    model, optimizer, sync = started("local:steps=1")
    assert step(model, optimizer) == [4, 4] and counters(sync) == [1, 1, 2 * 3 / 4 * 4 * 8]


def test_ddp_and_fsdp_average_within_a_replica_and_sync_between_replicas(job):
    job(in_two_pairs, ranks=4, backend="gloo", group_timeout=30)


# ---- elastic jobs ----


class Member:
    """Starts elastic jobs, each on the next of `ports`, with an optimizer for a and one for b."""

    def __init__(self, rank, ports):
        self.rank, self.size, self.ports = rank.rank, rank.size, iter(ports)

    def start(self, method=None):
        self.model = Sums()
        self.optimizers = [adding(self.model.a), adding(self.model.b)]
        where = {"join" if self.rank else "listen": f"127.0.0.1:{next(self.ports)}"}
        self.job = tt.elastic(self.model, self.optimizers, min_ranks=self.size, **where)
        return method and tt.sync(self.model, self.optimizers, method)

    def step(self, x, stepping=(0, 1)):
        self.model.zero_grad()
        self.model(x).backward()
        for index in stepping:
            self.optimizers[index].step()
        return values(self.model)


def as_member(rank, function, ports):
    function(Member(rank, ports))


def run_members(job, function, hosts):
    variables = {"TERSUM_HEARTBEAT_TIMEOUT_MS": "20000", "TERSUM_STATUS_PORT": "0"}
    variables["TERSUM_SECRET"] = "of the test"
    ports = [free_port() for _ in range(6)]
    job(as_member, function, ports, hosts=hosts, backend=None, environment=variables, timeout=60)


def short_of_samples(member):
    for method, samples, expected in [
        ("bsp", [3.0, 6.0, 9.0, 12.0], 6 + 12),
        ("local:steps=100,warmup=9", [3.0, 6.0, 9.0, 12.0, 24.0], 6 + 18),
    ]:
        sync = member.start(method)
        for batch in member.job.batches(samples, 1, epochs=2, shuffle=False):
            member.step(batch.item())
        assert values(member.model) == pytest.approx([2 * expected] * 2), method
        assert counters(sync)[0] == 4
        sync.close()


def test_an_elastic_step_averages_over_the_members_that_have_a_batch(job):
    run_members(job, short_of_samples, "abc")


def in_rounds(member):
    own = 1 + 2 * member.rank
    sync = member.start("local:steps=2")
    plan = [(0, 1), (1, 0), (), (0,), (0, 1)]
    found = [member.step(own, plan[number]) for number in member.job.steps(5)]
    assert found == [[own, own], [6, 6], [6, 6], [6 + own, 6], [9 + own, 6 + own]]
    assert counters(sync) == [5, 2, 5 * 42] and sync.statistics()["sent_bytes"] > 0
    sync.average()
    assert values(member.model) == [12, 9]
    sync.close()

    sync = member.start("postlocal:steps=2,warmup=2")
    found = [member.step(own)[1] for _ in member.job.steps(5)]
    assert found == [3, 6, 6 + own, 12, 12 + own]
    sync.close()


def test_an_elastic_batch_counts_once_whichever_optimizers_step(job):
    run_members(job, in_rounds, "abc")


def accumulating(member):
    def train(saved=None, all_ranks=False):
        """Returns the last weights, and a checkpoint from inside the third batch."""
        sync = member.start("local:steps=4")
        if saved:
            member.model.load_state_dict(saved[0])
            sync.load_state_dict(saved[1])
        for number in member.job.steps(4):
            member.model(10**number * (1 + 2 * member.rank)).backward()
            if number == 2 and not saved:
                saved = copy.deepcopy([member.model.state_dict(), sync.state_dict(all_ranks)])
            for optimizer in member.optimizers if number == 3 else ():
                optimizer.step()
        sync.close()
        return values(member.model), saved

    right, own = train()
    assert right == [2222] * 2 == train(own)[0]
    assert train(train(all_ranks=True)[1])[0] == right


def test_an_elastic_sync_resumes_with_the_gradients_that_wait_for_an_update(job):
    run_members(job, accumulating, "ab")


def alone(member):
    member.start()
    model, optimizers = member.model, member.optimizers
    for call, words in [
        (lambda: tt.sync(model, optimizers, "bsp", group=object()), "does not accept group="),
        (lambda: tt.sync(model, optimizers[0], "bsp"), "the same optimizers"),
        (lambda: tt.sync(model, optimizers, "bsp;c=none"), "matches no parameter"),
        (lambda: tt.compress(model, weights="delta"), "weights= is for members of fully_shard"),
        (lambda: tt.overlap(optimizers[0], model), r"leave overlap\(\) out"),
    ]:
        with pytest.raises(ValueError, match=words):
            call()
    sync = tt.sync(model, optimizers, WITH_MOMENTUM)
    with pytest.raises(RuntimeError, match="outside"):
        optimizers[1].step()
    sync.set_steps(2)
    for _ in member.job.steps(3):
        member.step(4)
    saved = copy.deepcopy([model.state_dict(), sync.state_dict()])
    # The outer momentum is 4 after step 1, 8 + 2 after step 3, 8 + 5 after step 5, and so on.
    expected = [14 + 4, 14 + 13, 27 + 4, 27 + 14.5]
    assert [member.step(4)[0] for _ in member.job.steps(7)] == expected
    sync.close()

    sync = member.start(WITH_MOMENTUM)
    member.model.load_state_dict(saved[0])
    sync.load_state_dict(saved[1])
    assert [member.step(4)[0] for _ in member.job.steps(7)] == expected
    sync.close()


def test_an_elastic_sync_refuses_misuse_and_resumes_with_its_momentum_and_rounds(job):
    run_members(job, alone, "a")
