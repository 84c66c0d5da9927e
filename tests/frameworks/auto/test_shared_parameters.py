"""ZeRO's hooks also fire in backward passes that are not its engine's, and that changes nothing."""

import pytest
import torch
from engines import engine_of
from unchanged import TAKEN, Net, batch, flat, same, train, wrapped

pytestmark = pytest.mark.long(variants=True)

EXACT = {"environment": {"TERSUM_COMPRESSOR": "none", "TERSUM_TORCH_WEIGHTS": "delta"}}
ROOMY = {"reduce_bucket_size": 2_000_000}  # DeepSpeed fails once an idle engine's bucket is full.


def trained_engine(net, stage, calls_engine=True):
    engine = engine_of(net, stage, zero=ROOMY, given=torch.optim.SGD(net.parameters(), 0.1))
    for number in range(3):
        loss = engine(batch(number))
        engine.backward(loss) if calls_engine else loss.backward()
        engine.step()
    return engine


def wraps_twice(rank, first, second):
    net = Net()
    engines = [trained_engine(net, first)]
    if second == "ddp":
        return train(wrapped("ddp", net))
    engines.append(trained_engine(net, second))
    return flat(net)


@pytest.mark.parametrize(("first", "second"), [(2, 2), (3, 3), (2, 1), (2, 3), (2, "ddp")])
def test_a_later_wrapper_trains_the_parameters_of_a_living_engine(first, second):
    assert same(wraps_twice, first, second, **EXACT).count(TAKEN) == 2


def looks_at_gradients(rank):
    engine = trained_engine(net := Net(), 2)
    if rank == 0:
        engine.module(batch(9)).backward()
        return [parameter.grad.clone() for parameter in net.parameters()]
    return []


@pytest.mark.long
def test_one_rank_may_compute_gradients_of_the_bare_module():
    assert TAKEN in same(looks_at_gradients, **EXACT)


class EarlyHead(torch.autograd.Function):
    """Computes the gradients of the last layer in the forward pass, as a tiled loss does."""

    @staticmethod
    def forward(context, hidden, head):
        with torch.enable_grad():
            context.hidden = hidden.detach().requires_grad_()
            (loss := head(context.hidden).square().mean()).backward()
        return loss.detach()

    @staticmethod
    def backward(context, gradient):
        return context.hidden.grad * gradient, None


class Tiled(Net):
    def forward(self, x):
        return EarlyHead.apply(self.layers(self.first(x)), self.last)


def with_early_gradients(rank, stage, calls_engine):
    return flat(trained_engine(Tiled(), stage, calls_engine).module)


@pytest.mark.long
@pytest.mark.parametrize("calls_engine", [True, False])
@pytest.mark.parametrize("stage", [2, 3])
def test_gradients_of_the_forward_pass_reach_the_exchange(stage, calls_engine):
    assert TAKEN in same(with_early_gradients, stage, calls_engine, **EXACT)
