"""compress_pipeline() under PyTorch's schedules."""

import os
import re
from pathlib import Path

import pytest
import torch
from linked_hosts import link_bytes, run_on_hosts
from tersum.torch._compressed.pipeline import compress_pipeline
from torch import nn
from torch.distributed import pipelining

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

WIDTH, MICROBATCHES = 64, 4
# By name: the stages on each rank.
SCHEDULES = {"GPipe": 1, "1F1B": 1, "Interleaved1F1B": 2, "ZBVZeroBubble": 2}
# PyTorch 2.11 wants a gradient for all that a stage hands on, so it takes no integers.
LABEL_TYPE = torch.int64 if torch.__version__ >= "2.16" else torch.float64


class Layer(nn.Module):
    """Hands integers on beside its activations, and remembers what it has got."""

    def __init__(self, is_last):
        super().__init__()
        self.linear, self.is_last = nn.Linear(WIDTH, WIDTH), is_last

    def forward(self, x, labels):
        self.got = x.detach().clone(), labels.detach().clone()
        y = x + self.linear(x).tanh() + 0 * labels[:, :1].float()
        return y if self.is_last else (y, labels + 1)


class Pipeline:
    def __init__(self, me, name, rows=32):
        count = me.size * SCHEDULES[name]
        indices = list(range(me.rank, count, me.size))
        if name.startswith("ZBV"):
            indices = [me.rank, count - 1 - me.rank]
        torch.manual_seed(0)
        layers = [Layer(index == count - 1) for index in range(count)]
        self.layers = [layers[index].to(me.device) for index in indices]
        self.stages = [
            pipelining.PipelineStage(layer, index, count, me.device)
            for layer, index in zip(self.layers, indices)
        ]
        self.schedule = getattr(pipelining, f"Schedule{name}")(
            self.stages if len(indices) > 1 else self.stages[0],
            MICROBATCHES,
            loss_fn=nn.functional.mse_loss,
        )
        self.x = torch.randn(MICROBATCHES * rows, WIDTH).to(me.device)
        self.labels = (2**40 + torch.arange(self.x.numel())).view_as(self.x)[:, :16].contiguous()
        self.labels = self.labels.to(me.device, LABEL_TYPE)

    def step(self):
        """The gradients of this rank's layers."""
        for layer in self.layers:
            layer.zero_grad()
        inputs = (self.x, self.labels) if self.stages[0].is_first else ()
        self.schedule.step(*inputs, target=self.x.flip(1) if self.stages[-1].is_last else None)
        return torch.stack([layer.linear.weight.grad.cpu() for layer in self.layers])


def distance(found, exact):
    return float((found - exact).norm() / exact.norm())


def run_schedule(me, name):
    pipeline = Pipeline(me, name)
    compressed = compress_pipeline(pipeline.stages, "none")  # before shapes are known
    lossless = pipeline.step()
    compressed.remove()
    plain, counted = pipeline.step(), compressed.statistics()
    labels = [layer.got[1].cpu() for layer in pipeline.layers]
    assert torch.equal(lossless, plain)
    assert counted["sent_bytes"] == counted["dense_bytes"] == counted["bypassed_bytes"] > 0

    compressed = compress_pipeline(pipeline.stages, "qint:bits=4,block=64", "qint:bits=8")
    assert 0 < distance(pipeline.step(), plain) < 0.2
    assert all(torch.equal(layer.got[1].cpu(), one) for layer, one in zip(pipeline.layers, labels))
    assert compressed.statistics()["dense_bytes"] == counted["dense_bytes"]
    assert compressed.statistics()["sent_bytes"] < 0.55 * counted["dense_bytes"]


@pytest.mark.ci(only=["GPipe"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_schedules_give_plain_bits_with_none_and_stay_close_with_few_bits(job, device, name):
    if device != "cpu" and name not in ("1F1B", "Interleaved1F1B"):
        pytest.skip("two schedules are enough for the simulated GPU")
    is_beside_gloo = device == "cpu" and name != "GPipe"
    job(run_schedule, name, backend="gloo" if is_beside_gloo else "tersum", hosts="abc")


def choose_directions_and_tensors(me):
    pipeline = Pipeline(me, "GPipe")
    plain, changed = pipeline.step(), []
    for arguments in (
        {"activations": "none", "gradients": "qint"},
        {"activations": "qint", "only": lambda tensor: tensor.dim() == 3},
    ):
        compressed = compress_pipeline(pipeline.stages[0], **arguments)
        changed.append(not torch.equal(pipeline.step(), plain))
        compressed.remove()
    small = Pipeline(me, "GPipe", rows=8)
    plain = small.step()
    compress_pipeline(small.stages, "qint")
    return [*changed, not torch.equal(small.step(), plain)]


@pytest.mark.everyday
def test_only_the_chosen_direction_and_tensors_change(job):
    assert job(choose_directions_and_tensors) == [[True, False, False], [False, False, False]]


def causal_mask(x, hidden):
    return torch.full((len(x), WIDTH, WIDTH), hidden, device=x.device).triu(1)


class Attention(nn.Module):
    """The first makes a mask, positions and a learned bias with a mask in it. All hand them on."""

    def __init__(self, is_last):
        super().__init__()
        self.linear, self.is_last = nn.Linear(WIDTH, WIDTH), is_last

    def forward(self, x, *others):
        if not others:
            bias = self.linear.bias + causal_mask(x, torch.finfo(x.dtype).min)
            others = causal_mask(x, -torch.inf), x.cos(), bias
        self.got = [one.detach().clone() for one in (x, *others)]
        mask, positions, bias = others
        y = self.linear((x @ x.mT / 8 + mask + bias).softmax(-1) @ (x + positions))
        return y if self.is_last else (y, mask, positions, bias)


def attend(me):
    torch.manual_seed(0)
    layer, x = Attention(me.rank == 2).to(me.device), torch.randn(6, WIDTH, WIDTH).to(me.device)
    stage = pipelining.PipelineStage(layer, me.rank, 3, me.device)
    schedule = pipelining.Schedule1F1B(stage, 3, loss_fn=nn.functional.mse_loss)

    def step():
        layer.zero_grad()
        schedule.step(*([x] if me.rank == 0 else []), target=x)
        return layer.got, layer.linear.weight.grad

    plain, gradient = step()
    compress_pipeline(stage, "qint:bits=8")
    got, close = step()
    assert distance(close, gradient) < 0.1
    return list(map(torch.equal, got, plain))


def test_masks_and_tensors_without_a_gradient_travel_exactly(job):
    assert job(attend, ranks=3)[1:] == [[False, True, True, True]] * 2


def infer(me):
    pipeline, exact = Pipeline(me, "GPipe"), []
    pipeline.layers[0].requires_grad_(me.rank > 0)
    for only in None, lambda tensor: True:
        compressed = compress_pipeline(pipeline.stages, "qint", only=only)
        pipeline.schedule.eval(
            *((pipeline.x, pipeline.labels) if me.rank == 0 else ()), target=pipeline.x
        )
        counters = compressed.statistics()
        exact.append(counters["bypassed_bytes"] == counters["dense_bytes"])
        compressed.remove()
    return exact


def test_only_also_selects_tensors_without_a_gradient(job):
    assert job(infer)[0] == [True, False]


def refuse(me):
    pipeline = Pipeline(me, "Interleaved1F1B")
    with pytest.raises(TypeError, match="not ScheduleInterleaved1F1B"):
        compress_pipeline(pipeline.schedule, "qint")
    with pytest.raises(ValueError, match="keeps error feedback"):
        compress_pipeline(pipeline.stages, "qint", "preset:small")
    with pytest.raises(ValueError, match=r"has 4 stages.*\[0, 1\]: on each rank, pass all"):
        compress_pipeline(pipeline.stages[0], "qint")
    with pytest.raises(ValueError, match="pass the same specs on all ranks"):
        compress_pipeline(pipeline.stages, f"qint:bits={4 + me.rank}")
    compress_pipeline(pipeline.stages, "qint")
    with pytest.raises(ValueError, match="compressed already"):
        compress_pipeline(pipeline.stages, "qint")


def test_mistakes_are_refused_on_all_ranks(job):
    job(refuse)


def compress_again_and_again(me):
    pipeline, descriptors, results = Pipeline(me, "GPipe"), [], []
    for _ in range(4):
        results.append(compress_pipeline(pipeline.stages, "qint"))
        pipeline.step()
        results[-1].remove()
        descriptors.append(len(os.listdir("/proc/self/fd")))
    return descriptors, [result.statistics() for result in results]


def test_compressing_again_opens_no_connections_and_counts_anew(job, device):
    if device != "cpu":
        pytest.skip("needs Gloo")
    for descriptors, counters in job(compress_again_and_again, backend="gloo", hosts="ab"):
        assert descriptors[-1] <= descriptors[0]
        assert counters == [counters[0]] * 4 and counters[0]["sent_bytes"] > 0


def run_the_manual(me):
    page = (Path(__file__).parents[3] / "docs/reference/pytorch.md").read_text()
    names = {}
    exec(re.search(r"## Pipelines\n.*?```python\n(.*?)```", page, re.S)[1], names)
    counters = names["counters"]
    assert counters["sent_bytes"] < counters["dense_bytes"] / 6
    return counters["dense_bytes"]


def test_the_example_of_the_manual_runs(job, device):
    if device != "cpu":
        pytest.skip("it is for CPUs")
    assert job(run_the_manual, backend=None) == [64 * 256 * 4] * 2


def count_on_the_link(me, spec):
    pipeline = Pipeline(me, "1F1B", rows=4096)
    compressed = compress_pipeline(pipeline.stages, spec)
    pipeline.step()
    before, on_link = compressed.statistics(), link_bytes()
    for _ in range(3):
        pipeline.step()
    torch.distributed.barrier()
    counted = {name: value - before[name] for name, value in compressed.statistics().items()}
    return counted, link_bytes() - on_link


@pytest.mark.parametrize("spec", ["qint:bits=4,block=64", "qint:bits=4+lossless"])
def test_counters_agree_with_the_kernel(device, spec):
    if device != "cpu":
        pytest.skip("counts on CPUs")
    floats, integers = (3 * MICROBATCHES * 4096 * size for size in (WIDTH * 4, 16 * 8))
    ranks = run_on_hosts(count_on_the_link, spec, backend="gloo")
    for (counted, on_link), exact in zip(ranks, (integers, 0)):
        assert counted["sent_bytes"] == pytest.approx(on_link, rel=0.05)
        assert (counted["dense_bytes"], counted["bypassed_bytes"]) == (floats + exact, exact)
        assert on_link - exact < floats / 6
