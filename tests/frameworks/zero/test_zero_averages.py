"""ZeRO's averages, counters, clipping and loss scales, for gradients that are known in advance."""

import importlib.util

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import BF16, SIZE, WIDE_SUMS, Vectors, engine_of, failures_of, noise, train
from tersum.torch._frameworks.zero.gradients import attach_weights
from tersum.torch._frameworks.zero.stage3 import _with_rows
from tersum.torch._gradients.pieces import Piece
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed")

TOP_K, ZEROS = "topk:ratio=0.25+ef", [torch.zeros(4 * SIZE)] * 6
NARROW, PREDIVIDED = {"communication_data_type": "bf16"}, {"gradient_predivide_factor": 5.0}
PRESCALED, ALL_REDUCE = {"prescale_gradients": True}, {"reduce_scatter": False}
FIXED_SCALE = {"fp16": {"enabled": True, "loss_scale": 8}}
# Each row ends with the bytes of an element, and with 2 for an all-reduce or 1 for half of one.
SETTINGS = [
    (0, {}, {**NARROW, **PREDIVIDED}, 2, 2),
    (0, {}, {**NARROW, **PRESCALED}, 2, 2),
    (1, {}, WIDE_SUMS, 2, 2),
    (1, {}, NARROW, 2, 2),
    (1, ALL_REDUCE, {**NARROW, **PRESCALED}, 2, 2),
    (2, {"contiguous_gradients": False, "use_multi_rank_bucket_allreduce": False}, NARROW, 2, 2),
    (2, {**ALL_REDUCE, "use_multi_rank_bucket_allreduce": False}, {**NARROW, **PREDIVIDED}, 2, 2),
    (2, {"use_multi_rank_bucket_allreduce": False}, {}, 4, 1),
    (2, {}, {**WIDE_SUMS, "communication_data_type": "fp32"}, 4, 2),
    (3, {}, {}, 4, 1),
    (3, ALL_REDUCE, {**BF16, **PREDIVIDED}, 2, 2),
]


def check(cases, **options):
    failures = failures_of(dict(enumerate(cases)), backend="gloo", **options)
    assert not failures, "\n".join(f"{cases[at]}: {text}" for at, text in failures.items())


def rounds_and_counts_as_deepspeed(stage, zero, config, itemsize, halves):
    """One rank alone contributes to each element, so the order of a sum does not matter."""
    gradient = noise(0) * (torch.arange(4 * SIZE) % 3 == dist.get_rank())
    plain, ours = (engine_of(Vectors(), stage, spec, zero, **config) for spec in (None, "none"))
    arrived = -train(ours, [gradient])
    assert torch.equal(arrived, -train(plain, [gradient]))
    if (stage, config) != (1, WIDE_SUMS):  # There DeepSpeed 0.18.4 itself divides by 65536.
        torch.testing.assert_close(arrived, noise(0) / 3, rtol=0.03, atol=1e-7)
    counters = tersum.torch.statistics(ours)
    replaced = counters["dense_bytes"] - counters["bypassed_bytes"]
    assert replaced == pytest.approx(halves * 4 * SIZE * itemsize * 2 / 3, abs=1)
    assert counters["steps"] == 1


@pytest.mark.long
def test_three_ranks_round_and_count_as_deepspeed_does():
    check([(rounds_and_counts_as_deepspeed, *row) for row in SETTINGS], ranks=3)


def clips_the_residuals_of_a_spike(stage, config):
    engine = engine_of(Vectors(), stage, TOP_K, gradient_clipping=0.5, **config)
    direction = noise(0) / noise(0).norm()
    first = -train(engine, [100 * direction])
    assert first.norm() == pytest.approx(0.5, rel=0.01)
    rest = -train(engine, ZEROS) - first
    torch.testing.assert_close(rest, 0.5 * direction * (first == 0), rtol=0.01, atol=2e-5)


def leaves_bursts_unclipped(stage):
    """The gradient is shorter than the limit, but what top-k delivers of it is soon longer."""
    gradients = [0.9 * noise(0).sign() / 128] * 6
    free, clipped = (
        engine_of(Vectors(), stage, "topk:ratio=0.1+ef", gradient_clipping=limit)
        for limit in (0.0, 1.0)
    )
    torch.testing.assert_close(train(clipped, gradients), train(free, gradients))
    assert clipped.gradient_clipping() == getattr(clipped.optimizer, "clip_grad", 1.0) == 1.0


def follows_the_loss_scale(stage):
    engine = engine_of(Vectors(), stage, TOP_K, **FIXED_SCALE)
    train(engine, [noise(0)])
    engine.optimizer.loss_scale = 64.0
    torch.testing.assert_close(-train(engine, ZEROS), noise(0), rtol=3e-3, atol=1e-6)


@pytest.mark.long
def test_residuals_follow_clipping_and_loss_scales():
    spikes = (0, PREDIVIDED), (2, FIXED_SCALE), (3, {})
    cases = [(clips_the_residuals_of_a_spike, *row) for row in spikes]
    cases += [(leaves_bursts_unclipped, stage) for stage in (0, 1)]
    check([*cases, (follows_the_loss_scale, 1)])


class WithTable(Vectors):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding.from_pretrained(torch.zeros(3, 4), freeze=False, sparse=True)

    def forward(self, gradient):
        return super().forward(gradient) + self.table(torch.tensor(dist.get_rank())).sum()


def averages_what_was_not_planned():
    net, mean = WithTable(), (noise(0) + noise(1)) / 2
    net.b.requires_grad_(False)
    engine = engine_of(net, 0, "none")
    train(engine, [noise(dist.get_rank())])
    net.b.requires_grad_(True)
    train(engine, [noise(dist.get_rank())])
    torch.testing.assert_close(-net.a, 2 * mean[: 3 * SIZE])
    torch.testing.assert_close(-net.b, mean[3 * SIZE :])
    assert net.table.weight[:, 0].tolist() == [-1, -1, 0]
    given = torch.full((10,), 1.0 + dist.get_rank())
    engine.buffered_allreduce_fallback(grads=[given])
    assert given.tolist() == [1.5] * 10
    counters = tersum.torch.statistics(engine)
    assert counters["bypassed_bytes"] == 2 * (8 + 16) + 40  # two rows with their indices
    assert counters["steps"] == 2


def follows_rules_until_it_is_closed(stage):
    engine = engine_of(Vectors(), stage)
    reducer = tersum.torch.compress(engine, "topk:ratio=0.01", {"b": "none"})
    mean = (noise(0) + noise(1)) / 2
    first = -train(engine, [noise(dist.get_rank())])
    assert torch.equal(first[3 * SIZE :], mean[3 * SIZE :])
    assert 0 < first[: 3 * SIZE].count_nonzero() < 0.03 * 3 * SIZE
    reducer.close()
    torch.testing.assert_close(-train(engine, [noise(dist.get_rank())]) - first, mean)


def refuses_momentum():
    with pytest.raises(ValueError, match="applies momentum"):
        engine_of(Vectors(), 1, "topk:ratio=0.01+ef+momentum=0.9")


class Twice(nn.Linear):
    def forward(self, x):
        for _ in range(2):
            x = checkpoint(super().forward, x, use_reentrant=True)
        return x.sum()


def refuses_a_second_gradient():
    engine = engine_of(Twice(4, 4), 2, "none")
    with pytest.raises(RuntimeError, match="got two gradients in one backward pass"):
        engine.backward(engine(torch.ones(4, requires_grad=True)))


def leaves_the_gradients_to_deepspeed():
    engine = engine_of(Vectors(), 2)
    partitions = attach_weights(engine, "")
    assert torch.equal(-train(engine, [noise(dist.get_rank())]), (noise(0) + noise(1)) / 2)
    counters = partitions.statistics()
    assert (counters["steps"], counters["dense_bytes"]) == (0, 2 * SIZE * 4)  # its own weights


@pytest.mark.long
def test_rules_unplanned_gradients_and_refusals():
    cases = [(follows_rules_until_it_is_closed, stage) for stage in (0, 2)]
    cases += [(averages_what_was_not_planned,), (leaves_the_gradients_to_deepspeed,)]
    check([*cases, (refuses_momentum,), (refuses_a_second_gradient,)])


def test_a_partition_keeps_its_rows_only_if_it_has_whole_ones():
    whole = Piece("w", 0, (5, 2, 3), torch.float32)
    for start, size, shape in (6, 12, (2, 2, 3)), (3, 12, (12,)), (6, 9, (9,)), (0, 6, (1, 2, 3)):
        piece = whole._replace(start=start, shape=(size,), owner=1)
        assert _with_rows(piece, whole) == piece._replace(shape=shape)
