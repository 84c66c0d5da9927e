"""Reduced gradients that a program clears without a step never reach the weights."""

import copy

import pytest
import torch
from horovod_support import Given, distributed, flat, init, rand, run

SHAPE = (64, 64)


def trained(rank, letters, **settings):
    """b: a true pass, x: a false one, s: a step, h: one by hand, z and m: clearings, c: a save."""
    model = Given(rank.device, [SHAPE])
    optimizer = distributed(model, "preset:tiny", settings={"lr": 1, **settings})
    (weight,), count = model.weights, 0
    for letter in letters:
        count += letter == "b"
        if letter in "bx":
            gradient = rand(rank.rank, count, *SHAPE) + 9 * (letter == "x")
            gradient[:, ::2] *= letter == "x"
            (weight * gradient.to(rank.device)).sum().backward()
            optimizer.synchronize()
        elif letter == "s":
            with optimizer.skip_synchronize():
                optimizer.step()
        elif letter == "h":
            weight.data.sub_(weight.grad)
        elif letter == "c":
            copy.deepcopy(optimizer.state_dict())
        else:
            (optimizer if letter == "z" else model).zero_grad()
    return flat(model)


def clearing(rank):
    init()
    for letters in "xzbsxzbsxzbs", "bsxmbsxxmbs", "bsxczbsxzcbs":
        for settings in {}, {"momentum": 0.9}:
            got = trained(rank, letters, **settings)
            assert got.any() and not got[::2].any(), (letters, settings)
            assert torch.equal(got, trained(rank, letters.replace("x", ""), **settings))
    assert torch.equal(trained(rank, "bhz" * 4), trained(rank, "bsz" * 4))
    with pytest.raises(ValueError, match="only some ranks have cleared"):
        trained(rank, "bszx" + "z" * rank.rank + "b")


def test_a_cleared_reduction_has_never_happened(job):
    run(job, clearing)
