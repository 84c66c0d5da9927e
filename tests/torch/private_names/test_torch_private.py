"""The private names of PyTorch that sync() and Horovod's optimizer rely on."""

import warnings

import pytest
import torch
from tersum import _patches, _torch_private
from tersum._tensors import guard, release

pytestmark = pytest.mark.long(on="gpus")


def test_a_callback_runs_after_its_backward_pass_which_has_a_number():
    x, seen = torch.ones(1, requires_grad=True), []

    def hook(_):
        seen.append(_torch_private.backward_pass())
        _torch_private.after_backward(lambda: seen.append(x.grad.item()))

    x.register_hook(hook)
    x.sum().backward()
    x.sum().backward()
    assert seen[0] != seen[2] and seen[1::2] == [1, 2]


def test_a_guard_is_called_once_for_a_tensor_in_a_list():
    gradient, calls = torch.ones(2), []
    guard(gradient, lambda: calls.append(release(gradient)))
    assert torch.cat([gradient, gradient]).sum() == 4 and len(calls) == 1


def test_a_scheduler_believes_mark_stepped():
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    _torch_private.mark_stepped(optimizer)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        scheduler.step()


def test_a_step_that_runs_hooks_gets_no_more():
    class Own(torch.optim.SGD):
        def step(self):
            return super().step()

    step = Own.step
    _torch_private.runs_step_hooks(step)
    Own([torch.ones(1, requires_grad=True)], lr=1)
    assert Own.step is step


def test_steps_with_hooks_are_counted_along_the_bases():
    class Base(torch.optim.Optimizer):
        def step(self):
            pass

    class Own(Base):
        def step(self):
            return super().step()

    Own([torch.ones(1, requires_grad=True)], {})
    assert _torch_private.steps_with_hooks(Own) == 1
    Base([torch.ones(1, requires_grad=True)], {})
    assert _torch_private.steps_with_hooks(Own) == 2


def test_a_scaler_asks_before_it_steps(request):
    kind, seen = torch.amp.GradScaler, []
    patch = _patches.SCALED_STEP
    request.addfinalizer(patch.add(lambda optimizer, overflow: seen.append(overflow()) or True))
    x, scaler = torch.ones(1, requires_grad=True), kind("cpu", 4.0)
    optimizer = torch.optim.SGD([x], lr=1)
    for factor in 1, torch.inf:
        scaler.scale(x * factor).backward()
        scaler.step(optimizer)
        scaler.update()
    assert seen == [False, True] and x == 1 and scaler.get_scale() == 1
