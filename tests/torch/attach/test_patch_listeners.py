"""Patches call their listeners and go away with them, and the process-wide counters are right."""

import gc
import os
import sys
import types

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum import _patches, _unused
from tersum.torch._attach.boundary import Boundary


def subtract(a, b=0):
    return a - b


@pytest.fixture
def modules(monkeypatch):
    """Three modules that hold subtract(), two of which belong to one package."""
    monkeypatch.setattr(_patches, "ALL", [])
    monkeypatch.setattr(_patches, "pending", [])
    made = [types.ModuleType(name) for name in ("some_package", "some_package.user", "outsider")]
    for module, name in zip(made, ("subtract", "alias", "alias")):
        setattr(module, name, subtract)
        monkeypatch.setitem(sys.modules, module.__name__, module)
    return made


def test_a_patch_and_its_aliases_last_until_the_last_listener_has_gone(modules):
    (package, user, outsider), calls = modules, []
    patch = _patches.Patch("some_package", "subtract", _patches._before, "some_package")
    once = patch.add(lambda a, b: (calls.append("once"), once()))
    remove = patch.add(lambda a, b: calls.append((a, b)))
    assert user.alias is package.subtract is not subtract is outsider.alias
    assert user.alias.__name__ == "subtract"
    assert [package.subtract(5, b=2), user.alias(7, 1)] == [3, 6]
    assert calls == ["once", (5, 2), (7, 1)]
    once()
    assert _patches.active() == ["some_package.subtract"]
    remove()
    assert user.alias is package.subtract is subtract and _patches.active() == []
    patch.add(print)
    remove()
    assert patch.is_active
    _patches.pending += [lambda: calls.append(1), lambda: calls.append(2)]
    _patches.undo()
    assert package.subtract is subtract and set(calls[3:]) == {1, 2} and not _patches.pending


def test_listeners_get_the_result_or_are_nested_with_the_last_one_outermost(modules):
    (package, _, outsider), calls = modules, []
    after = _patches.Patch("some_package", "subtract", _patches._after)
    after.add(lambda result, a, b: calls.append((result, a, b)), only_looks=True)
    assert (package.subtract(5, b=1), calls) == (4, [(4, 5, 1)])
    assert not after._listeners.breaks_graphs
    for only_looks in False, True:
        after.add(print, only_looks)
        assert after._listeners.breaks_graphs
    around = _patches.Patch("outsider", "alias", _patches._around)
    around.add(lambda inner, a, b: 10 * inner(a, b=b))
    around.add(lambda inner, a, b: 1 + inner(a, b=b))
    assert (outsider.alias(5, b=2), around.is_around, after.is_around) == (31, True, False)


def test_a_boundary_keeps_only_the_errors_of_a_listener_that_has_not_begun_real_work():
    errors = []
    boundary = Boundary(errors.append)

    def fail(error, crosses=False):
        if crosses:
            boundary.cross()
        raise error

    with pytest.raises(KeyError):
        boundary.guard(fail)(KeyError(), crosses=True)
    with pytest.raises(dist.DistBackendError):
        boundary.guard(fail)(dist.DistBackendError())
    assert boundary.guard(fail)(error := KeyError()) is None
    assert (boundary.guard(subtract)(5, b=2), errors) == (3, [error])


@pytest.mark.parametrize(
    ("listener", "result", "events"),
    [
        (lambda inner, a, b: 10 * inner(a, b), 30, ["call"]),
        (lambda inner, a, b: {}[0], 3, ["call", KeyError]),
        (lambda inner, a, b: {}[inner(a, b)], 3, ["call", KeyError]),
        (lambda inner, a, b: inner(a, None), TypeError, ["call"]),
    ],
)
def test_a_guarded_function_runs_once_whatever_its_listener_does(listener, result, events):
    seen = []

    def original(a, b):
        seen.append("call")
        return a - b

    guarded = Boundary(lambda error: seen.append(type(error))).guard_around(listener)
    try:
        found = guarded(original, 5, b=2)
    except TypeError:
        found = TypeError
    assert (found, seen) == (result, events)


class Halver:
    def choose(self, parameters, limit, norm):
        self.seen = len(parameters), limit, norm.item()
        return limit / 2


def clip_and_skip(_):
    weight = torch.zeros(2, requires_grad=True)
    halvers = [Halver(), Halver()]
    for index in range(2):
        _patches.CLIPPING.add_method(halvers[index].choose)
    weight.grad = torch.tensor([6.0, 8.0])
    torch.nn.utils.clip_grads_with_norm_(weight, 4, torch.tensor(10.0))
    assert weight.grad.tolist() == pytest.approx([0.6, 0.8])
    assert [one.seen for one in halvers] == [(1, 4, 10), (1, 2, 10)]
    halvers.clear()
    gc.collect()
    assert not _patches.CLIPPING.is_active

    optimizer, scaler = torch.optim.SGD([weight], 1), torch.amp.GradScaler("cpu", 8.0)
    found = []
    for factor, skips in (1, False), (1, True), (float("inf"), False):
        remove = _patches.SCALED_STEP.add(
            lambda _, has_overflow, skips=skips: found.append(has_overflow()) or skips
        )
        optimizer.zero_grad()
        scaler.scale(factor * weight.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        remove()
    assert (found, weight.tolist(), scaler.get_scale()) == ([False, False, True], [-1, -1], 2)


@pytest.mark.long
def test_listeners_change_the_clipping_while_they_live_and_can_fake_an_overflow():
    run_ranks(clip_and_skip, ranks=1, backend=None)


@pytest.mark.parametrize(
    ("variables", "exchange", "named"),
    [
        ({}, ("fp16", {"*": "none"}), ["COMPRESSOR=bf16", "COMPRESSOR_RULES=*=bf16"]),
        ({}, ("", {"*": "none"}), ["COMPRESSOR_RULES=*=bf16"]),
        ({}, ("fp16", None), ["COMPRESSOR=bf16"]),
        ({}, (None, None), []),
        ({"TERSUM_COMPRESSOR": " none "}, ("fp16", None), []),
        ({"RANK": "1", "TERSUM_RANK": "0"}, ("fp16", None), []),
    ],
)
def test_rank_0_warns_once_of_each_unused_variable(monkeypatch, caplog, variables, exchange, named):
    monkeypatch.setattr(_unused, "_settled", set())
    monkeypatch.delattr(sys, "last_value", raising=False)
    usual = {"RANK": "0", "TERSUM_COMPRESSOR": "bf16", "TERSUM_COMPRESSOR_RULES": "*=bf16"}
    for name, value in {**usual, **variables}.items():
        monkeypatch.setenv(name, value)
    _unused.note_exchange(*exchange)
    for _ in range(2):
        _unused._after_step()
    assert [one.split()[1].removeprefix("TERSUM_") for one in caplog.messages] == named


def step_without_compression(me, is_launched):
    os.environ.update(TERSUM_COMPRESSOR_RULES="*=bf16", RANK="0")
    _unused.watch.cache_clear()
    _unused.watch()
    if is_launched:
        _unused.wait_for_exit()
    optimizer, warned = torch.optim.SGD([torch.zeros(1)], 1), []
    sys.last_value = ValueError("an uncaught exception")
    for _ in range(2):
        optimizer.step()
        warned.append("TERSUM_COMPRESSOR_RULES" in _unused._settled)
        vars(sys).pop("last_value", None)
    return warned


@pytest.mark.long
def test_the_warning_follows_a_step_unless_the_program_has_failed_or_is_launched():
    for is_launched in False, True:
        warned = run_ranks(step_without_compression, is_launched, backend="gloo")
        assert warned == [[False, not is_launched], [False, False]]
