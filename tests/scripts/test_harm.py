"""bench/loss/harm.py trains as PyTorch's optimizers would, and turns losses into steps."""

import importlib
from pathlib import Path

import pytest
import tersum.torch
import torch

pytestmark = pytest.mark.long


@pytest.fixture
def harm(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "bench/loss")
    return importlib.import_module("harm")


def test_the_loss_of_the_shorter_training_is_a_harm_of_its_missing_steps(harm):
    found = harm.harms([2.0, 2.2, 1.9], dense=[2.0, 2.1, 2.0], short=[2.1, 2.2, 2.1])
    assert found == pytest.approx([0, 0.3, 1 - 1 / 0.7])


@pytest.mark.parametrize("has_muon", [False, True])
def test_a_model_of_a_stack_steps_like_one_with_its_own_optimizer(harm, has_muon):
    stack = harm.Stack([1, 2], [not has_muon, has_muon], (32, 1, 8), "cpu")
    net = torch.nn.ParameterList(one[1].clone() for one in stack.matrices(stack.weights))
    by_adamw = ["0", "1", "2"] if has_muon else "*"
    optimizer = tersum.torch.MuonAdamW(net, 0.01, momentum=0.95, adamw=by_adamw)
    texts = torch.randint(128, (3, 2, 4, 16, 9), generator=torch.Generator().manual_seed(0))
    for text in texts:
        gradients = stack.gradients(text).sum(1)
        whole_batch = stack.gradients(text.flatten(1, 2)[:, None])[:, 0]
        torch.testing.assert_close(gradients, whole_batch)
        for weight, gradient in zip(net, stack.matrices(gradients)):
            weight.grad = gradient[1].clone()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1)
        optimizer.step()
        stack.step(gradients, torch.tensor([0.5, 0.01]))
    for weight, stacked in zip(net, stack.matrices(stack.weights)):
        torch.testing.assert_close(weight, stacked[1], rtol=0, atol=1e-4)
