"""Reduced gradients that a program clears without a step never reach the weights."""

import copy

import pytest
import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, flat, init, rand, run

pytestmark = pytest.mark.long

SHAPE = (64, 64)
LINE = "continues without error feedback"


def trained(rank, letters, spec="preset:tiny", **settings):
    """b: a true pass, x: a false one, s: a step, h: one by hand, z and m: clearings, c: a save.

    w clamps the weights, as a Wasserstein GAN does, d shifts them, and r broadcasts them.
    """
    model = Given(rank.device, [SHAPE])
    optimizer = distributed(model, spec, settings={"lr": 1, **settings})
    (weight,), count = model.weights, 0
    weight.data += rank.rank * ("r" in letters)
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
        elif letter == "w":
            weight.data.clamp_(-0.5 / count, 0.5 / count)
        elif letter == "r":
            hvd.broadcast_parameters(model.state_dict(), 0)
        elif letter == "d":
            weight.data.add_(0.125)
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
    assert torch.equal(trained(rank, "bsxwz" * 5 + "bs"), trained(rank, "bswz" * 5 + "bs"))
    assert torch.equal(trained(rank, "xrzbszbs"), trained(rank, "bszbs"))
    with pytest.raises(RuntimeError, match="only some ranks have cleared"):
        trained(rank, "bszx" + "z" * rank.rank + "b")


@pytest.mark.ci
def test_a_cleared_reduction_has_never_happened(job, capfd):
    run(job, clearing)
    assert LINE not in capfd.readouterr().err


def doubtful(rank):
    """Whatever was held back arrives after the state has gone, and 8 bits lose little."""
    letters = "bszbszxdzbszbszbs"
    exact = trained(rank, letters, "none")
    assert (trained(rank, letters) - exact).norm() < 0.02 * exact.norm()
    trained(rank, "bhzbhzbh")
    with pytest.raises(RuntimeError, match="cannot tell which gradients.*preset:lean"):
        trained(rank, "bszxdzb", "dgc:ratio=0.1")


def test_any_other_loop_goes_on_without_state_unless_the_spec_defines_the_update(job, capfd):
    run(job, doubtful)
    assert capfd.readouterr().err.count(LINE) == 2
