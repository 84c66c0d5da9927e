"""compress() and overlap() give what DDP gives on Gloo, whatever the parameters are like."""

import copy
import weakref

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from rank_processes import collect_until
from small_models import Branch, Side, as_on_gloo, flat, mlp, pickled, sgd
from tersum.torch._gradients.exchange import Declared, Exchange
from tersum.torch._gradients.rules import Choice
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


def connect(side, model, optimizer, how):
    if side.is_ours and how == "overlap":
        tt.overlap(optimizer, model)
    elif side.is_ours:
        tt.compress(model, how)


def convolutions(side, how, options, converts_late):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(3, 16, 3), nn.Tanh(), nn.Conv2d(16, 16, 3))
    net.register_buffer("cache", torch.zeros(1))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["cache", "0.bias"])
    if not converts_late:
        net.to(memory_format=torch.channels_last)
    model = side.ddp(net, **options)
    optimizer = sgd(model, lr=0.5)
    connect(side, model, optimizer, how)
    for step in range(5):
        if step == 3 and converts_late:
            net.to(memory_format=torch.channels_last)
        optimizer.zero_grad()
        x = side.random(step, 4, 3, 8, 8).contiguous(memory_format=torch.channels_last)
        (model(x) - x[:, :1, :4, :4]).square().mean().backward()
        optimizer.step()
    return flat(model.parameters())


@pytest.mark.everyday(only=["options0-False-none", "options2-False-overlap"])
@pytest.mark.parametrize("how", ["none", "overlap"])
@pytest.mark.parametrize(
    ("options", "converts_late"),
    [
        ({}, False),
        ({}, True),
        ({"gradient_as_bucket_view": True}, False),
        ({"find_unused_parameters": True}, False),
        ({"static_graph": True}, False),
    ],
)
def test_channels_last(job, how, options, converts_late):
    job(as_on_gloo, convolutions, how, options, converts_late)


class Odd(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.body, self.kind = mlp(), kind
        if kind == "sparse":
            self.table = nn.Embedding(100, 48, sparse=True)
        else:
            values = {
                "complex": torch.randn(48, 48, dtype=torch.cfloat).t() / 8,
                "double": torch.randn(48, 48, dtype=torch.double) / 8,
                "gaps": (torch.randn(96, 48) / 8)[::2].t(),
                "empty": torch.zeros(0, 48),
            }
            self.weight = nn.Parameter(values[kind])

    def forward(self, x):
        if self.kind == "sparse":
            return self.body(self.table((x[:, 0].abs() * 20).long().clamp(max=99)))
        if self.kind == "empty":
            return self.body(x + self.weight.sum(0))
        return self.body((x.to(self.weight.dtype) @ self.weight).abs().float())


def odd_parameters(side, kind, how, options):
    model = side.ddp(Odd(kind), **options)
    optimizer = sgd(model)
    connect(side, model, optimizer, how)
    return side.train(model, optimizer, range(5))


@pytest.mark.everyday(only=["none-options0-sparse"])
@pytest.mark.parametrize("kind", ["sparse", "complex", "double", "gaps", "empty"])
@pytest.mark.parametrize(
    ("how", "options"),
    [("none", {}), ("none", {"find_unused_parameters": True}), ("overlap", {})],
)
def test_odd_parameters(job, kind, how, options):
    job(as_on_gloo, odd_parameters, kind, how, options)


def lossy_odd_parameters(rank, kind):
    as_on_gloo(rank, odd_parameters, kind, "preset:safe", {}, tolerance=1e-3)


@pytest.mark.parametrize("kind", ["sparse", "complex"])
def test_odd_parameters_beside_a_lossy_compressor(job, kind):
    job(lossy_odd_parameters, kind)


def uneven_inputs(side, how, by_initial, batches):
    model = side.ddp(mlp())
    optimizer = sgd(model)
    connect(side, model, optimizer, how)
    for epoch in range(2):
        with model.join(divide_by_initial_world_size=by_initial):
            side.train(model, optimizer, range(10 * epoch, 10 * epoch + batches[side.rank]))
    return flat(model.parameters())


@pytest.mark.ci(only=["batches0-True-none"])
@pytest.mark.parametrize("how", ["none", "overlap"])
@pytest.mark.parametrize("by_initial", [True, False])
@pytest.mark.parametrize("batches", [(6, 3), (0, 4, 2)])
def test_uneven_inputs(job, how, by_initial, batches):
    job(as_on_gloo, uneven_inputs, how, by_initial, batches, ranks=len(batches))


def skipped_buckets(side):
    net = Branch()
    model = side.ddp(
        net, find_unused_parameters=True, skip_all_reduce_unused_params=True, bucket_cap_mb=0.001
    )
    optimizer = sgd(model, momentum=0.9)
    connect(side, model, optimizer, "none")
    for step in range(6):
        net.with_extra = step % 3 == 1
        side.train(model, optimizer, [step])
    return flat(model.parameters())


def test_buckets_that_ddp_skips(job):
    job(as_on_gloo, skipped_buckets)


def frozen_before_compress(side):
    net = mlp()
    net[2].requires_grad_(False)
    model = side.ddp(net, find_unused_parameters=True)
    net[0].requires_grad_(False)
    optimizer = sgd(model)
    connect(side, model, optimizer, "none")
    side.train(model, optimizer, range(2))
    net[0].requires_grad_(True)
    side.train(model, optimizer, range(2, 4))
    net[2].requires_grad_(True)
    if not side.is_ours:
        return side.train(model, optimizer, [4])
    with pytest.warns(UserWarning, match="2.weight was frozen"):
        return side.train(model, optimizer, [4])


@pytest.mark.everyday
def test_ddp_decides_which_parameters_are_averaged(job):
    job(as_on_gloo, frozen_before_compress)


def copies(rank):
    side = Side(rank)
    model = DistributedDataParallel(mlp().to(rank.device))
    tt.compress(torch.compile(model, backend="eager"), "preset:small")
    optimizer = tt.overlap(sgd(model), model)
    side.train(model, optimizer, range(3))
    results = [side.train(one, sgd(one), [3]) for one in (copy.deepcopy(model), pickled(model))]
    assert torch.equal(*results)
    assert tt.statistics(model)["steps"] == 3
    assert type(pickled(optimizer)) is torch.optim.SGD
    alive = weakref.ref(model.module)
    del model, optimizer
    assert collect_until(lambda: alive() is None)


def test_copies_are_plain_and_nothing_keeps_a_model_alive(job):
    job(copies)


def wrong_tensors(rank):
    backend = tt._groups.backend_of()
    exchange = Exchange(backend, Choice("none", ""), rank.device)
    exchange.plan([Declared("weight", (2, 4), torch.float32, 0)])
    good, freed = (torch.full((8,), float(rank.rank), device=rank.device) for _ in range(2))
    freed.untyped_storage().resize_(0)
    for indices, tensors, words in (
        ([0], [good[:7]], "weight has 7 elements"),
        ([0], [good.double()], "of torch.float64"),
        ([0], [good.repeat(2)[::2]], "not a dense, contiguous"),
        ([0], [good.to("meta")], "on meta"),
        ([0], [freed], "no memory"),
        ([0, 0], [good], "shorter"),
        ([0], [good.cpu().to_sparse()], "weight is not a dense|on cpu"),
    ):
        with pytest.raises(ValueError, match=words):
            exchange.submit(indices, tensors)
    with pytest.raises(ValueError, match="uint8"):
        exchange.load([good])
    exchange.submit([0], [good]).wait()
    assert good.tolist() == [0.5] * 8


def test_the_exchange_checks_every_tensor(job):
    job(wrong_tensors)


def lost_rank(rank):
    side = Side(rank)
    model = side.ddp(mlp())
    tt.compress(model, "preset:small")
    side.train(model, sgd(model), range(3))
    dist.barrier()
    if rank.rank == 0:
        with pytest.raises(dist.DistBackendError, match="rank 1"):
            side.loss(model, 3).backward()


@pytest.mark.everyday
def test_backward_raises_the_error_of_the_exchange(job):
    job(lost_rank)
