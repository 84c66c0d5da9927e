"""Gradients that a program clears under DeepSpeed never reach the weights."""

import importlib.util

import pytest
import torch
import torch.distributed as dist
from engines import Vectors, engine_of, failures_of, noise, take_step, weights

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed")


def trained(stage, has_false_passes):
    engine = engine_of(Vectors(), stage, "preset:tiny")
    for step in range(4):
        gradient = noise(10 * step + dist.get_rank())
        gradient[::2] = 0
        engine.backward(engine(gradient))
        take_step(engine)
        if has_false_passes:
            engine.backward(engine(1 + noise(99)))
            (engine.optimizer if stage else engine).zero_grad()
    return weights(engine)


def as_without_false_passes(stage):
    got = trained(stage, True)
    assert got.any() and not got[::2].any()
    assert torch.equal(got, trained(stage, False))


def test_a_cleared_pass_has_never_happened():
    assert not failures_of({stage: (as_without_false_passes, stage) for stage in (0, 3)})
