"""Step numbers, residuals and momentum are kept, restored and dropped when the manual says so."""

import contextlib
import copy
import logging
import logging.handlers
import warnings

import pytest
import tersum.torch as tt
import torch
from small_models import Side, Sums, flat, mlp, pickled, sgd
from tersum.torch import _groups
from tersum.torch._feedback.clipping import Clipping
from tersum.torch._frameworks.ddp import tap
from tersum.torch._gradients.exchange import Declared, Exchange
from tersum.torch._gradients.partitions import Partitions
from tersum.torch._gradients.rules import Choice
from tersum.torch._gradients.saved_bytes import about, residuals_in
from torch.distributed.fsdp import FullyShardedDataParallel

pytestmark = pytest.mark.long

TOPK = "topk:ratio=0.01+ef"


@contextlib.contextmanager
def listening():
    """Yields a function that counts the warnings and log lines with some words."""
    records, log = logging.handlers.BufferingHandler(1000), logging.getLogger("tersum.torch")
    log.addHandler(records)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        yield lambda words: sum(
            words in str(one)
            for one in [*(w.message for w in said), *(r.getMessage() for r in records.buffer)]
        )
    log.removeHandler(records)


def averaged(model, a, b=0.0):
    model.zero_grad()
    model(a, b).backward()
    return flat(p.grad for p in model.parameters())


def wrappers(side):
    def fsdp1(net):
        return FullyShardedDataParallel(net, device_id=side.device)

    return side.ddp, side.shard, fsdp1


def numbered(rank):
    side = Side(rank)
    for wrap in wrappers(side):
        model, values = wrap(Sums()), side.random(0, 4096)
        reducer = tt.compress(model, "preset:lean")
        draws = [averaged(model, values, values) for _ in range(3)]
        assert (reducer.step, reducer.has_state, reducer.is_closed) == (3, False, False)
        assert not torch.equal(draws[1], draws[2])
        for step in 0, 2, 1:
            reducer.step = step
            state = reducer.state_dict()
            assert torch.equal(averaged(model, values, values), draws[step])
            assert reducer.step == step + 1
        reducer.load_state_dict(state)
        assert reducer.step == 1
        assert torch.equal(averaged(model, values, values), draws[1])
        for wrong in -1, 1.0:
            with pytest.raises(ValueError, match="non-negative int"):
                reducer.step = wrong
        reducer.close()
        reducer.close()
        reducer.statistics().clear()
        assert reducer.is_closed and reducer.statistics()["steps"] == 7


def test_the_step_number_decides_the_random_draws(job):
    job(numbered, hosts="ab")


def saved_inside(rank):
    side = Side(rank)
    for wrap in wrappers(side):
        model, inside = wrap(Sums()), []
        reducer = tt.compress(model, TOPK)
        for step in range(2):
            averaged(model, *side.random(step, 2, 4096))
        whole = reducer.state_dict()
        with listening() as count:
            loss = model(0.0, 0.0)
            loss.register_hook(lambda _: inside.append(reducer.state_dict()))  # noqa: B023
            loss.backward()
            assert count("this checkpoint lacks the residuals") == 1
            assert inside[0]["step"] == 2 and "step" not in whole
            blank, real = (
                flat(*(p.values() for p in s["exchange"].values())) for s in (*inside, whole)
            )
            assert blank.shape == real.shape and (blank == 255).all()
            reducer.load_state_dict(inside[0] if rank.rank == 1 else whole)
            assert count("the run resumes without the residuals") == (rank.rank == 0)
        assert reducer.step == 2 and reducer.has_state
        assert not averaged(model, 0.0).any()
        reducer.load_state_dict(whole)
        assert reducer.step == 2 and averaged(model, 0.0).any()


def test_all_ranks_drop_their_residuals_if_one_has_saved_inside_a_step(job):
    job(saved_inside)


def optimizer_groups(state):
    """Returns the groups as plain PyTorch would have saved them."""
    return list(map(dict, state["param_groups"]))


def reloading(rank):
    side = Side(rank)
    with listening() as count:
        for wrap in side.ddp, side.shard:
            for habit, right in {
                "foreign optimizer": (6, True),
                "with residuals": (3, True),
                "in the optimizer": (3, True),
                "with a step": (10, True),
                "rollback": (3, False),
            }.items():
                model = wrap(Sums())
                optimizer, reducer = torch.optim.Adam(model.parameters()), tt.compress(model, TOPK)
                for step in range(5):
                    if step == 2:
                        kept = copy.deepcopy(
                            [one.state_dict() for one in (model, optimizer, reducer)]
                        )
                    averaged(model, side.random(step, 4096))
                    optimizer.step()
                if habit != "in the optimizer":
                    kept[1] = {"state": kept[1]["state"], "param_groups": optimizer_groups(kept[1])}
                model.load_state_dict(kept[0])
                if habit == "foreign optimizer":
                    sgd(mlp())
                else:
                    optimizer.load_state_dict(kept[1])
                if habit == "with residuals":
                    reducer.load_state_dict(kept[2])
                if habit == "with a step":
                    reducer.step = 9
                has_residuals = bool(averaged(model, 0.0).any())
                assert (reducer.step, has_residuals) == right, (wrap, habit)
                reducer.close()
        assert count("error feedback restarts from zero") == (rank.rank == 0)


def test_only_a_reload_of_model_and_optimizer_alone_drops_the_residuals(job):
    job(reloading)


def with_momentum(side, **options):
    model = side.ddp(Sums(), **options)
    return model, tt.compress(model, "sign+ef", optimizer=sgd(model, momentum=0.9))


def velocities(rank):
    """sign+ef loses nothing of a gradient whose elements are equal."""
    side, scaler = Side(rank), torch.amp.GradScaler("cpu", 2.0, growth_interval=1)
    model, reducer = with_momentum(side, find_unused_parameters=True)
    velocity = 0
    for step in range(6):
        if step == 4:
            saved = reducer.state_dict(all_ranks=True)
            dotted = {f"tersum.velocities.{name}": v for name, v in saved["velocities"].items()}
            dotted |= {f"tersum.exchanges.{at}.": p[""] for at, p in enumerate(saved["exchanges"])}
            model, reducer = with_momentum(side, find_unused_parameters=True)
            reducer.load_state_dict(dotted)
        model.zero_grad()
        scaler.scale(model(step + 2.0 * rank.rank, None if step == 2 else -1.0)).backward()
        scaler.step(sgd(model.module, lr=0))
        scaler.update()
        torch.testing.assert_close(model.module.a.grad, torch.full((4096,), step + 1.0))
        assert step == 2 or torch.allclose(model.module.b.grad, torch.tensor(-1.0))
        velocity = 0.9 * velocity + step + 1
    got = reducer.state_dict()["velocities"]["a"] / scaler.get_scale()
    torch.testing.assert_close(got, torch.full((4096,), velocity))

    model = side.ddp(Sums())
    a, b = model.parameters()
    with pytest.raises(ValueError, match="needs to know the optimizer"):
        tt.compress(model, "sign+ef+momentum=0.5")
    for other, is_taken in (0.9, True), (0.5, False), (None, False):
        optimizers = [torch.optim.SGD([p], 0.1, m) for p, m in ((a, 0.9), (b, other)) if m]
        reducer = tt.compress(model, "sign+ef", optimizer=optimizers)
        assert ("velocities" in reducer.state_dict()) == is_taken
        reducer.close()


def test_velocities_follow_the_loss_scale_and_come_back_from_a_flat_checkpoint(job):
    job(velocities)


def accumulating(rank):
    side, states = Side(rank), []
    model = side.ddp(Sums())
    optimizer = sgd(model, momentum=0.9)
    reducer = tt.compress(model, "sign+ef", optimizer=optimizer)
    with listening() as count:
        for step in range(6):
            if step != 3 or rank.rank == 0:
                model.zero_grad(set_to_none=step == 1)
            model(1.0, 2.0).backward()
            optimizer.step()
            states.append(pickled(reducer.state_dict()))
            assert count("accumulated without model.no_sync()") == (step > 3)
    assert ["velocities" in one for one in states] == [True] * 4 + [False] * 2
    for step, has_momentum in (2, True), (3, False), (5, False):
        model, reducer = with_momentum(side)
        with listening() as count:
            reducer.load_state_dict(states[step])
        assert ("velocities" in reducer.state_dict()) == has_momentum
        assert count("comes from a run that accumulated") != has_momentum
    reducer.load_state_dict(states[2])
    torch.testing.assert_close(reducer.state_dict(), states[2])


def test_accumulation_on_one_rank_ends_the_momentum_of_all_and_checkpoints_know_it(job):
    job(accumulating)


def advised(rank):
    side = Side(rank)
    for spec, times in (TOPK, int(rank.rank == 0)), ("preset:lean", 0):
        model = side.ddp(Sums())
        tt.compress(model, spec, optimizer=torch.optim.Adam(model.parameters()))
        with listening() as count:
            for step in range(6):
                averaged(model, side.random(step, 4096))
            assert count("Adam learns more slowly") == times

    net = mlp()
    net[0].bias.requires_grad_(False)
    model = side.ddp(net)
    tt.compress(model, "none")
    with listening() as count:
        for step in range(4):
            net[0].bias.requires_grad_(step > 1)
            side.loss(model, step).backward()
            assert count("0.bias was frozen") == (step > 1)

    model = side.ddp(Sums())
    tt.compress(model, "none")
    model(1.0, None).backward()
    with pytest.raises(RuntimeError, match=r"no gradient to: b\. If"):
        model(1.0, 1.0)


def test_harmful_habits_are_named_once(job):
    job(advised)


def after_close(rank):
    def doubled(factor, bucket):
        future = torch.futures.Future()
        future.set_result(bucket.buffer().mul_(factor))
        return future

    side, own = Side(rank), 1.0 + 2 * rank.rank
    model = side.ddp(Sums())
    tap.register_replaceable(type(model).register_comm_hook, model, 2, doubled)
    assert averaged(model, own)[0] == 2 * own
    reducer = tt.compress(model, "none")
    assert averaged(model, own)[0] == 2
    reducer.close()
    assert averaged(model, own)[0] == 2 * own

    model = side.ddp(Sums())
    tt.compress(model, "none").close()
    with model.join(divide_by_initial_world_size=False):
        found = [averaged(model, own)[0] for _ in range(1 + rank.rank)]
    assert found == [2, 3][: 1 + rank.rank]


def test_after_close_ddp_has_its_own_hook_and_its_own_divisor(job):
    job(after_close)


def replanned(rank):
    def residuals():
        return {name: float(one.sum()) for name, one in residuals_in(exchange.save()).items()}

    exchange = Exchange(_groups.backend_of(), Choice(TOPK, ""), rank.device)
    a, b = (Declared(name, (4096,), torch.float32, at) for at, name in enumerate("ab"))
    assert len(exchange.save()) == 0
    exchange.plan([a, b], sums=True)
    exchange.set_step(7)
    values = torch.zeros(4096)
    values[5] = 1 + 2 * rank.rank
    work = exchange.submit([1], [values])
    assert exchange.sums and exchange.is_half_submitted and exchange.is_in_flight
    exchange.skip_rest()
    assert not exchange.is_half_submitted and exchange.is_in_flight
    work.wait()
    assert values[5] == 4 and not exchange.is_in_flight
    later = exchange.save()
    exchange.repeat_step()
    earlier = exchange.save()
    assert (about(later).step, about(earlier).step) == (8, 7)
    exchange.load([later])
    assert exchange.loaded_step == about(exchange.save()).step == 8
    exchange.set_residuals({"b": torch.ones(4096, dtype=torch.float64)})
    exchange.scale_residuals(0.5)
    exchange.plan([b], sums=True)
    assert residuals()["b"] == sum(residuals().values()) == 2048
    exchange.plan([])
    exchange.plan([b])
    assert not any(residuals().values()) and not exchange.sums
    with pytest.raises(ValueError, match="b: gradients of torch.int32"):
        exchange.plan([b._replace(dtype=torch.int32)])

    lean = Exchange(_groups.backend_of(), Choice("preset:lean", ""), rank.device)
    lean.plan([a])
    with listening() as count:
        lean.set_residuals({"a": torch.zeros(4096)})
        assert count("keeps no residuals") == 0
        lean.load_step([earlier, later, earlier])
        assert count("keeps no residuals") == (rank.rank == 0)
    assert lean.loaded_step == about(lean.save()).step == 8


def test_an_exchange_keeps_residuals_by_name_and_counts_its_steps(job):
    job(replanned)


def partitioned(rank):
    side, source, states = Side(rank), Partitions([], None), []
    source.clipping = Clipping([])
    for number in 1.0, 2.0, 3.0:
        source.clipping.norms.squares = [number, 0.0]
        states.append(source.save()[0])
    for some, right in (states[:2], 1 + rank.rank), (states[2:], 3), (states, 1):
        source.load(some)
        assert source.clipping.norms.squares == [right, 0]
    source.reset()
    assert source.clipping.norms.squares == [0, 0]
    with pytest.raises(ValueError, match="not saved for a FullyShardedDataParallel"):
        source.load([states[0], {}])

    model = wrappers(side)[2](Sums())
    source = tt.compress(model, TOPK)._source
    averaged(model, 1.0)
    source.set_step(10)
    averaged(model, 1.0)
    saved = source.save()[0]
    assert (source.steps, source.next_step) == (2, 11)
    source.reset()
    assert source.next_step == 0
    source.load([saved])
    assert source.next_step == 11
    with pytest.warns(UserWarning, match="the state has no residuals of"):
        source.load(states[:1])


def test_partitions_restore_their_step_and_the_clipping_of_their_own_rank(job):
    job(partitioned)
