"""Which momentum a compressor takes over, and how its velocities become gradients again."""

import math
import warnings
from types import SimpleNamespace

import pytest
import torch
from tersum import _momentum
from tersum._exchange.kept import Planned
from tersum._tensors import ELEMENT_TYPES
from tersum._velocity import TensorVelocities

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


def velocities():
    momenta = {"a": 0.5, "b": 0.25, "plain": 0}
    return TensorVelocities([Planned(name, (2,), 0, 0) for name in momenta], momenta)


def step(velocities, **results):
    """Each result is a zero and the given number. Returns what these numbers have become."""
    tensors = {name: torch.tensor([0.0, value]) for name, value in results.items()}
    for name, tensor in {**tensors, "empty": torch.empty(0)}.items():
        velocities.arrive(name, tensor)
    velocities.commit()
    return [tensor[1].item() for tensor in tensors.values()]


def test_each_gradient_loses_its_own_momentum_times_its_last_velocity():
    ours = velocities()
    assert step(ours, a=4, b=8, plain=1) == [4, 8, 1]
    assert step(ours, a=6, plain=1) == [4, 1]
    ours.scale(2)
    assert step(ours, a=10, b=10) == [4, 6]
    assert ours.state_dict().keys() == {"a", "b"}


@pytest.mark.parametrize("name", ["b", "plain"])
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_an_overflow_in_any_gradient_keeps_all_velocities_for_one_step(name, value):
    ours = velocities()
    step(ours, a=4, b=8)
    step(ours, a=100, **{name: value})
    assert step(ours, b=10) == [8]
    assert step(ours, a=10, b=10) == [8, 7.5]


def test_loading_finds_wrapped_names_and_clears_what_was_not_saved():
    ours = velocities()
    step(ours, a=4, b=8)
    ours.load_state_dict({"_orig_mod.b": torch.tensor([[0.0, 20.0]])})
    assert step(ours, a=1, b=6) == [1, 1]


def test_a_mark_outlasts_steps_and_follows_the_scale():
    ours = velocities()
    step(ours, a=4, b=8)
    ours.mark()
    step(ours, a=100, b=100)
    ours.mark(but={"a"})
    step(ours, a=200, b=200)
    ours.scale(2)
    assert [one[1] for one in ours.state_dict(marked=True).values()] == [8, 200]
    ours.undo({"a"})
    assert step(ours, a=0, b=0) == [-4, -100]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_long_gradients_of_each_dtype_are_rounded_once_and_can_be_rolled_back(dtype):
    ours = TensorVelocities([Planned("a", (10001,), ELEMENT_TYPES[dtype], 0)], {"a": 0.5})
    first, dropped, second = torch.randn(3, 10001, dtype=dtype)
    for result, end in (first, ours.commit), (dropped, ours.rollback):
        ours.arrive("a", result.clone())
        end()
    expected = (second.double() - first.double() / 2).to(dtype)
    ours.arrive("a", second)
    assert torch.equal(second, expected)
    with pytest.raises(ValueError, match="velocity of a has the wrong size"):
        ours.load_state_dict({"a": torch.ones(3)})
