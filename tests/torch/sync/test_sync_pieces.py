"""The pieces of sync() that need no other rank: rules, hooks, loaded weights and saved names."""

import pytest
import torch
from tersum.torch._sync import rules, state, warm_up
from tersum.torch._sync.hooks import StepHooks, hooks_of
from tersum.torch._sync.watch import LoadWatcher
from torch import nn

NAMES = ["net.weight", "net2.weight", "table[0]"]


def test_rules_follow_the_method_in_their_order():
    assert rules.with_rules("bsp|sign", None) == "bsp|sign"
    given = {"b*": "qint:bits=8", "a*": "none"}
    assert rules.with_rules("bsp;c=fp16", given) == "bsp;c=fp16;b*=qint:bits=8;a*=none"


@pytest.mark.parametrize(
    ("rule", "matches"),
    [
        ("net2.*=qint:bits=8", True),
        (" net.weight =none", True),
        ("table[0]=none", True),
        ("no compressor", True),  # The library reports malformed rules.
        ("=none", True),
        ("net=none", False),
        ("NET.*=none", False),
        ("net[2].weight=none", False),
    ],
)
def test_a_rule_that_matches_nothing_is_refused_for_a_model_and_left_out_for_a_part(rule, matches):
    method = f"diloco:steps=4;{rule};*=fp16"
    assert rules.for_part(method, NAMES) == (method if matches else "diloco:steps=4;*=fp16")
    if matches:
        rules.check(method, NAMES)
    else:
        with pytest.raises(ValueError, match=r"matches no parameter\. Names look like net\.weight"):
            rules.check(method, NAMES)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("bsp", ("", "")),
        (" bsp | sign+ef ;a=none;b=fp16", ("sign+ef", "a=none;b=fp16")),
        ("bsp|topk|qint+ef", ("topk|qint+ef", "")),
        ("diloco:warmup=4|sign+ef;a=fp16", ("", "")),
    ],
)
def test_only_bsp_applies_its_compressor_and_rules_to_gradients(method, expected):
    assert warm_up._choice_of(method) == expected


def test_a_saved_part_is_renamed_wherever_it_names_a_parameter():
    part = {"names": ["a", "b"], "moved": ["b"], "held": {"a": 1}, "parked": {"b": 2}, "steps": 3}
    assert state._with_names(part, {"a": "module.a", "b": "module.b"}) == {
        "names": ["module.a", "module.b"],
        "moved": ["module.b"],
        "held": {"module.a": 1},
        "parked": {"module.b": 2},
        "steps": 3,
    }


def watched():
    """Returns two layers of zeros, their watcher, and a function that loads a value into all."""
    model = nn.Sequential(nn.Linear(1, 2, bias=False), nn.Linear(2, 1, bias=False))

    def load(value, names=("0.weight", "1.weight")):
        values = {name: torch.full_like(model.get_parameter(name), value) for name in names}
        model.load_state_dict(values, strict=False)

    load(0)
    watcher = LoadWatcher(None)
    watcher.watch(model)
    watcher.mark(model.parameters())
    return model, watcher, load


def test_only_trainable_weights_that_a_load_has_changed_count_as_loaded():
    model, watcher, load = watched()
    load(0)
    assert not watcher.changed()
    load(1, ["1.weight"])
    load(1, ["1.weight"])
    assert watcher.changed() == {model[1].weight}
    watcher.clear()
    model[1].requires_grad_(False)
    load(2)
    assert watcher.changed() == {model[0].weight}
    watcher.clear()
    watcher.end()
    load(3)
    assert not watcher.changed()


def test_weights_that_are_put_back_do_not_count_as_loaded():
    model, watcher, load = watched()
    load(1)
    load(0)
    assert not watcher.changed()
    load(2)
    watcher.clear()  # From now on these are the trained weights.
    for value, expected in (2, set()), (3, set(model.parameters())):
        for parameter in model.parameters():
            parameter.data.fill_(7)
        load(value)
        assert watcher.changed() == expected


class Doubling:
    """A listener that notes its calls, and doubles a gradient in place of averaging it."""

    def __init__(self, kind=torch.optim.SGD, averages=True, **options):
        self.weight, self.calls, self.averages = nn.Parameter(torch.zeros(1)), [], averages
        self.optimizer = kind([self.weight], lr=1, **options)
        self.hooks = StepHooks(self, self.optimizer)

    def closure(self):
        self.calls.append("closure")
        self.weight.grad = torch.ones(1)
        return torch.tensor(5.0)

    def before_step(self, optimizer):
        self.calls.append("before")
        return self.averages

    def combine(self, optimizer, has_overflow):
        self.calls.append("combine")
        self.weight.grad *= 2
        return has_overflow

    def after_step(self, optimizer):
        self.calls.append("after")


class Twice(torch.optim.SGD):
    def step(self, closure=None):
        closure()
        closure()


@pytest.mark.long
def test_gradients_are_averaged_between_a_closure_and_the_update():
    for averages, weight in (True, -4), (False, -2):
        one = Doubling(averages=averages)
        assert one.optimizer.step(one.closure) == one.optimizer.step(closure=one.closure) == 5
        assert one.calls == ["before", "closure", *["combine"] * averages, "after"] * 2
        one.hooks.remove(one.optimizer)
        assert one.weight.item() == weight and not hooks_of(one.optimizer)
        one.calls.clear()
        one.optimizer.step()
        assert not one.calls


@pytest.mark.long
def test_a_closure_may_run_only_once_in_a_step_that_averages_gradients():
    for one, runs in (Doubling(Twice), 1), (Doubling(torch.optim.LBFGS, max_iter=2), 0):
        with pytest.raises(ValueError, match="calls its closure more than once"):
            one.optimizer.step(one.closure)
        assert one.calls.count("closure") == runs
    one = Doubling(torch.optim.LBFGS, max_iter=1)
    one.optimizer.step(one.closure)
    assert one.calls == ["before", "closure", "combine", "after"]
