"""overlap() defers each update until its parameter is used, and no program can tell."""

import copy
import logging
import logging.handlers

import pytest
import tersum.torch as tt
import torch
from small_models import Side, Sums, flat, mlp, pickled, sgd
from tersum.torch._frameworks.ddp.buckets import Loans, strides_in_bucket, view_in_bucket
from tersum.torch._frameworks.ddp.tap import GradientOrder
from tersum.torch._gradients.forward import Hook, Order
from torch import nn


class Shuffled(nn.Module):
    """Calls its layers in another order than it lists them, and uses one without calling it."""

    def __init__(self):
        super().__init__()
        self.last, self.uncalled, self.first, self.tied = (nn.Linear(2, 2, False) for _ in range(4))
        self.tied.weight = self.first.weight

    def forward(self, x):
        return self.first(self.tied(self.last(self.first(x)))) @ self.uncalled.weight


def test_each_parameter_belongs_to_the_module_that_needs_it_first():
    net = Shuffled()
    order, names = Order(net), {p: name for name, p in net.named_parameters()}
    net.last(torch.ones(2))  # an evaluation
    for _ in range(2):
        order.begin_training()
        net(torch.ones(2))
    order.begin_training()
    order.end()
    assert [(module, [names[p] for p in own]) for module, own in order.needed.items()] == [
        (net, ["uncalled.weight"]),
        (net.first, ["first.weight"]),
        (net.last, ["last.weight"]),
        (net.tied, []),
    ]
    assert not any(module._forward_pre_hooks for module in net.modules())
    recorder = GradientOrder(names)
    net.uncalled(net.last(net.first(torch.ones(2)))).sum().backward()
    found = [names[p] for p in recorder.forward_order(net)]
    assert found == ["first.weight", "last.weight", "uncalled.weight"]


def test_a_hook_does_nothing_in_copies_and_after_its_removal():
    layer, hook = nn.Identity(), Hook(lambda _, inputs: inputs[0] + 1)
    remove = hook.remover(layer.register_forward_pre_hook(hook))
    assert [one(1) for one in (layer, copy.deepcopy(layer), pickled(layer))] == [2, 1, 1]
    remove()
    assert hook(layer, [1]) is None and not layer._forward_pre_hooks


def test_a_bucket_has_the_strides_of_dense_parameters_only():
    assert strides_in_bucket(torch.zeros(2, 3).t()) == (1, 3)
    assert strides_in_bucket(torch.zeros(4, 3)[::2].t()) == (2, 1)
    parameter, values = torch.zeros(2, 2, dtype=torch.cfloat), torch.arange(10.0)[2:]
    assert view_in_bucket(parameter, values, (1, 2)).tolist() == [
        [2 + 3j, 6 + 7j],
        [4 + 5j, 8 + 9j],
    ]


def test_only_lent_gradients_that_the_program_has_kept_are_copied():
    loans, bucket = Loans(), torch.arange(4.0)
    kept, in_flight, replaced, viewing = parameters = [nn.Parameter(torch.ones(1)) for _ in bucket]
    for parameter, view in zip(parameters, bucket.split(1)):
        parameter.grad = view if parameter is viewing else torch.zeros(1)
        parameter.grad = loans.lend(parameter, view)
    replaced.grad = own = torch.ones(1)
    loans.end({in_flight})
    bucket += 10
    assert [one.grad.item() for one in parameters] == [0, 11, 1, 13]
    assert replaced.grad is own and kept.grad is not None


class Marked(nn.Parameter):
    pass


class Program:
    """Each method is a word of a program. What it returns is what the program has seen."""

    def __init__(self, side, overlaps, **options):
        self.side, self.net, self.batch = side, mlp(), 0
        self.net[2].bias = Marked(self.net[2].bias.detach())
        self.model, self.weight = side.ddp(self.net, **options), self.net[0].weight
        first, *rest = self.model.parameters()
        groups = [{"params": rest}, {"params": [first], "lr": torch.tensor(0.3)}]
        self.optimizer = torch.optim.SGD(groups, 0.1, 0.9)
        if overlaps:
            tt.overlap(self.optimizer, self.model)

    def back(self):
        self.batch += 1
        self.side.loss(self.model, self.batch).backward()

    def local(self):
        with self.model.no_sync():
            self.back()

    def step(self):
        self.optimizer.step()

    def closure(self):
        return [self.optimizer.step(lambda: self.back() or torch.ones(1))]

    def drop(self):
        self.optimizer.zero_grad()
        assert self.weight.grad is None

    def zero(self):
        self.optimizer.zero_grad(set_to_none=False)

    def decay(self):
        for group in self.optimizer.param_groups:
            group["lr"] *= 0.5

    def assign(self):
        self.weight.grad = torch.ones_like(self.weight)

    def gradient(self):
        return [self.weight.grad + 0]

    def weights(self):
        nested = torch.cat(tensors=[self.net[4].weight])
        return [nested, copy.deepcopy(self.weight)]

    def state(self):
        return [self.optimizer.state[self.weight]["momentum_buffer"]]

    def forget(self):
        self.optimizer.load_state_dict({**self.optimizer.state_dict(), "state": {}})

    def alias(self):
        self.kept = self.weight.detach()

    def aliased(self):
        return [self.kept]

    def evaluate(self):
        with torch.no_grad():
            return [self.side.loss(self.net, 0)]


PROGRAMS = [
    "back step decay weights drop",
    "back step drop state evaluate",
    "back step zero gradient",
    "back step gradient zero",
    "back gradient step step drop",
    "back assign step assign gradient drop",
    "back local back step drop",
    "closure forget drop",
    "alias back step aliased drop",
]


def programs(rank):
    for words in PROGRAMS:
        for as_view in False, True:
            results = []
            for overlaps in False, True:
                program = Program(Side(rank), overlaps, gradient_as_bucket_view=as_view)
                seen = [
                    flat(getattr(program, one)() or [torch.ones(0)]) for one in words.split() * 4
                ]
                results.append(torch.cat([*seen, flat(program.model.parameters())]))
                assert type(program.net[2].bias) is Marked and type(program.weight) is nn.Parameter
            assert torch.allclose(*results, rtol=1e-5, atol=1e-6), (words, as_view)


@pytest.mark.long
def test_programs_see_what_they_see_without_overlap(job):
    job(programs)


def deferring(rank):
    side = Side(rank)
    model = side.ddp(mlp())
    reducer, optimizer = tt.compress(model, "none"), tt.overlap(sgd(model), model)
    overlap, weight, pending = optimizer.overlap, model.module[0].weight, []
    for layer in model.module[::2]:
        layer.register_forward_hook(lambda *_: pending.append(len(overlap.works)))
    for step in range(3):
        side.loss(model, step).backward()
        optimizer.step()
    assert pending == [0] * 6 + [4, 2, 0]
    assert (weight.shape, weight.numel(), weight.dtype) == (
        weight.grad.shape,
        48 * 48,
        torch.float32,
    )
    optimizer.zero_grad(set_to_none=False)
    assert len(overlap.works) == 6
    weight.sum()
    assert len(overlap.works) == 5
    optimizer.finish()
    assert not overlap.works
    side.loss(model, 3).backward()
    optimizer.finish()
    assert len(overlap.works) == 6
    optimizer.synchronize()
    assert not overlap.works
    side.loss(model, 4).backward()
    optimizer.step()
    reducer.close()
    assert not overlap.works and overlap.is_closed

    # Used gradients are cleared without zero_grad(), unless the program has changed them.
    records = logging.handlers.BufferingHandler(10)
    logging.getLogger("tersum.torch").addHandler(records)
    for finds_unused in False, True:
        model = side.ddp(Sums(), find_unused_parameters=finds_unused)
        optimizer = tt.overlap(sgd(model, lr=1), model)
        for _ in range(3):
            model(1.0 + 2 * rank.rank, 1.0).backward()
            optimizer.step()
            model.module.b.grad.fill_(10)
        assert flat(model.parameters())[::4096].tolist() == [-6, -23]
    said = ["gains nothing with find_unused" in one.getMessage() for one in records.buffer]
    assert said == [True] * (rank.rank == 0)


@pytest.mark.long
def test_updates_wait_for_their_layer_and_used_gradients_are_cleared(job):
    job(deferring)
