"""The optimizer that parameter_server() returns."""

import tersum.torch
import torch


def two_steps(rank):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer, weights = tersum.torch.parameter_server(model, "sgd:lr=0.5"), []
    for rate in 1, 0.25:
        model(torch.tensor([1.0 + 2 * rank.rank])).backward()  # The average gradient is 2.
        optimizer.step(rate=rate)
        weights.append(model.weight.item())
    optimizer.close()
    return weights


def test_a_step_multiplies_the_learning_rate_by_its_rate(job):
    assert job(two_steps, backend=None) == [[-1, -1.25]] * 2
