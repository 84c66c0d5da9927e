"""Which momentum a compressor takes over, and how its velocities become gradients again."""

import warnings
from types import SimpleNamespace

import pytest
import tersum
import torch
from tersum import _momentum
from tersum._exchange.kept import KeptExchange, Options, Planned
from tersum._tensors import ELEMENT_TYPES, array_of
from tersum._velocity import load_velocities, velocities_of

SGD = {"momentum": 0.9, "dampening": 0, "nesterov": False, "maximize": False}
UNUSUAL = [{**SGD, "dampening": 0.1}, {**SGD, "nesterov": True}, {**SGD, "maximize": True}]


def optimizer_of(*groups):
    """Each group has one parameter, which is a letter."""
    return SimpleNamespace(param_groups=[{**one, "params": [p]} for p, one in zip("abc", groups)])


@pytest.mark.parametrize(
    ("groups", "momentum"),
    [
        ([SGD, SGD], 0.9),
        ([SGD, {**SGD, "momentum": 0.8}], 0),
        ([{**SGD, "momentum": 0, "max_momentum": 0.95}], 0),
        ([{"momentum": 0.9}], 0),  # as in RMSprop
        *(([SGD, one], 0) for one in UNUSUAL),
    ],
)
def test_only_one_plain_momentum_for_all_parameters_is_taken_over(groups, momentum):
    assert _momentum.momentum_of(optimizer_of(*groups)) == momentum


def test_a_momentum_is_undone_unless_the_optimizer_leaves_it_to_the_compressor():
    optimizer = optimizer_of(SGD, {**SGD, "momentum": 0}, {"betas": (0.9, 0.99)})
    momenta = {"a": 0.9, "b": 0.5, "c": 0, "of another optimizer": 0.7}
    assert _momentum.momenta_to_undo(optimizer, momenta) == {"a": 0.9, "of another optimizer": 0.7}
    with pytest.raises(ValueError, match="does not go with SimpleNamespace: use SGD"):
        _momentum.momenta_to_undo(optimizer, {"c": 0.9})
    with pytest.raises(ValueError, match="momentum of 0.5 in place of the optimizer's, .* 0.9"):
        _momentum.momenta_to_undo(optimizer, {"a": 0.5})
    for group in UNUSUAL:
        with pytest.raises(ValueError, match="without nesterov, dampening and maximize"):
            _momentum.momenta_to_undo(optimizer_of(group), {"a": 0.9})


def test_only_adam_is_warned_and_only_beyond_a_fifteenth():
    adam, sgd = SimpleNamespace(defaults={"betas": ()}), SimpleNamespace(defaults=SGD)
    with pytest.warns(UserWarning, match="compressed 16 times"):
        _momentum.warn_if_too_coarse(adam, {"sent_bytes": 10, "dense_bytes": 160})
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        _momentum.warn_if_too_coarse(adam, {"sent_bytes": 10, "dense_bytes": 150})
        _momentum.warn_if_too_coarse(sgd, {"sent_bytes": 10, "dense_bytes": 1000})


def exchange_with_velocities(dtype=torch.float32, length=2):
    """Its compressor loses nothing, so each result is the gradient, and each velocity the rest."""
    planned = [
        Planned(name, (length,), ELEMENT_TYPES[dtype], 0, undoes_momentum=name != "left")
        for name in ("a", "b", "left")
    ]
    exchange = KeptExchange()
    options = Options("", "*=topk:ratio=1+ef+momentum=0.5")
    exchange.replan(tersum.Communicator(status_port=0, compress_min_bytes=1), planned, options)
    return exchange


def step(exchange, *gradients):
    exchange.submit(dict(enumerate(map(array_of, gradients)))).wait()
    return [one.tolist() for one in gradients]


def test_loading_finds_wrapped_names_and_clears_what_was_not_saved():
    exchange = exchange_with_velocities()
    step(exchange, *torch.ones(3, 2))
    assert {name: one.tolist() for name, one in velocities_of(exchange).items()} == {
        "a": [1, 1],
        "b": [1, 1],
    }
    load_velocities(exchange, {"_orig_mod.b": torch.tensor([[0.0, 20.0]])})
    assert step(exchange, *torch.full((3, 2), 6.0)) == [[6, 6], [6, -4], [6, 6]]
    load_velocities(exchange, {"a": torch.ones(3)})  # of another shape
    assert not velocities_of(exchange)["a"].any()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_long_gradients_of_each_dtype_are_rounded_once(dtype):
    exchange = exchange_with_velocities(dtype, 10001)
    first, second = torch.randn(2, 3, 10001, dtype=dtype)
    expected = (second[0].double() - first[0].double() / 2).to(dtype)
    step(exchange, *first)
    assert torch.equal(velocities_of(exchange)["a"], first[0])
    assert step(exchange, *second)[0] == expected.tolist()
