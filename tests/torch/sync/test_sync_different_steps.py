"""Ranks whose checkpoints are of different steps go on from one count, and stay together."""

import copy

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from sync_support import Pair, assert_all_close, flat, loss_of, mlp, sgd, train

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

ALL_SIZES = {"TERSUM_COMPRESS_MIN_BYTES": "1"}
END = 16


class Run:
    """A training with Adam and a scheduler, whose loop all-reduces its loss."""

    def __init__(self, rank, method, unfreezes=0):
        self.rank, self.model, self.unfreezes = rank.rank, mlp(rank.device), unfreezes
        self.model[0].requires_grad_(not unfreezes)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda n: 1 / (1 + n))
        self.sync = tt.sync(self.model, self.optimizer, method)
        self.parts = self.model, self.sync, self.optimizer, self.schedule

    def save(self):
        return copy.deepcopy([part.state_dict() for part in self.parts])

    def load(self, states):
        for part, state in zip(self.parts, states):
            part.load_state_dict(state)

    def step(self, number):
        self.model[0].requires_grad_(number >= self.unfreezes)
        self.optimizer.zero_grad()
        (loss := loss_of(self.model, self.rank, number)).backward()
        self.optimizer.step()
        self.schedule.step()
        dist.all_reduce(loss.detach())

    def end(self):
        self.sync.average()
        self.sync.close()


def is_equal_on_all_ranks(model):
    found = [None] * dist.get_world_size()
    dist.all_gather_object(found, flat(model))
    return all(torch.equal(one, found[0]) for one in found)


def from_different_steps(rank, method, ends_equal, unfreezes=0, lacks_state=False):
    first = Run(rank, method, unfreezes)
    saved = [first.save()]
    for number in range(8):
        first.step(number)
        saved.append(first.save())
    first.end()
    for steps in (1, 0, 0), (2, 3, 2), (3, 3, 4), (6, 5, 6), (3, 8, 7):
        run, states = Run(rank, method, unfreezes), saved[steps[rank.rank]]
        if lacks_state and steps[rank.rank] < max(steps):
            states = [states[0], {f"rank{rank.rank}": ()}, *states[2:]]
        run.load(states)
        assert run.sync.statistics()["steps"] == max(steps), (method, steps)
        for number in range(max(steps), END):
            run.step(number)
        if ends_equal:  # Rounds count from the resume if one lay between the states.
            meetings = run.sync.statistics()["meetings"]
            while "bsp" not in method and run.sync.statistics()["meetings"] == meetings:
                run.step(END)
            assert is_equal_on_all_ranks(run.model), (method, steps)
        run.end()
        assert (flat(run.model) - flat(first.model)).abs().max() < 0.2, (method, steps)


def all_in_turn(rank, cases):
    for case in cases:
        from_different_steps(rank, *case)


@pytest.mark.parametrize(
    "cases",
    [
        [
            ("diloco:steps=4|qint:bits=4+ef", True),
            ("bsp|randomk:ratio=0.5+ef", True),
            ("diloco:steps=2,warmup=4", True, 3),
        ],
        pytest.param(
            [
                ("local:steps=4", True),
                ("preset:hundredth,steps=4", True),
                ("sparseloco:steps=4", True),
                ("postlocal:steps=2,warmup=4", True),
                ("diloco:steps=4", True, 0, True),
                ("bsp", True, 3),
                ("bsp", True, 0, True),
                ("local:steps=4,delay=2", False),
                ("streaming-diloco:steps=4,fragments=2,delay=1", False),
                *((name, False) for name in ("easgd:steps=4", "dpsgd", "sgp", "choco", "dcd")),
            ],
            marks=pytest.mark.long,
        ),
    ],
    ids=["some", "others"],
)
def test_all_ranks_go_on_from_the_highest_step(job, cases):
    job(all_in_turn, cases, ranks=3, group_timeout=30, environment=ALL_SIZES)


def between_the_same_rounds(rank):
    def start():
        model = mlp(rank.device)
        optimizer = sgd(model)
        return model, optimizer, tt.sync(model, optimizer, "diloco:steps=4")

    model, optimizer, sync = start()
    train(model, optimizer, rank.rank, range(6 - rank.rank))
    saved = copy.deepcopy([model.state_dict(), sync.state_dict()])
    model, optimizer, sync = start()
    for part, state in zip((model, sync), saved):
        part.load_state_dict(state)
    return train(model, optimizer, rank.rank, range(6, 8))


def test_between_two_rounds_a_rank_only_skips_its_missing_step(job):
    pair = Pair(mlp())
    pair.rounds(0, 4, diloco=True)
    pair.local_steps([4, 5, 6, 7], ranks=[0])
    pair.local_steps([4, 6, 7], ranks=[1])
    assert_all_close(job(between_the_same_rounds, group_timeout=30), pair.average(diloco=True))


def second_stage(rank):
    model = mlp(rank.device)
    optimizer = sgd(model)
    sync = tt.sync(model, optimizer, "local:steps=4")
    train(model, optimizer, rank.rank, range(4))
    sync.average()
    return train(model, sgd(model), rank.rank, range(4, 12))


def test_a_new_optimizer_after_average_is_followed(job):
    assert_all_close(job(second_stage, group_timeout=30), Pair(mlp()).rounds(0, 12))
