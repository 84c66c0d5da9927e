"""Under DeepSpeed, cleared gradients never reach the weights, and a doubt ends error feedback."""

import importlib.util

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import Vectors, deepspeed, engine_of, failures_of, noise, take_step, weights

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed")


def clear(engine):
    (engine.optimizer if engine.zero_optimization_stage() else engine).zero_grad()


def has_state(engine):
    return tersum.torch._compress.reducer_of(engine).has_state


def trained(stage, has_false_passes, **config):
    engine = engine_of(Vectors(), stage, "preset:tiny", **config)
    for step in range(4):
        gradient = noise(10 * step + dist.get_rank())
        gradient[::2] = 0
        engine.backward(engine(gradient))
        take_step(engine)
        if has_false_passes:
            engine.backward(engine(1 + noise(99)))
            clear(engine)
    assert has_state(engine)
    return weights(engine)


def as_without_false_passes(stage):
    got = trained(stage, True)
    assert got.any() and not got[::2].any()
    assert torch.equal(got, trained(stage, False))
    assert not trained(stage, True, gradient_clipping=0.1)[::2].any()


def test_a_cleared_pass_has_never_happened():
    assert not failures_of({stage: (as_without_false_passes, stage) for stage in (0, 3)})


def with_a_write(stage, spec):
    """The program sets a gradient to itself plus a little, after it has cleared a pass."""
    engine, utilities = engine_of(Vectors(), stage, spec), deepspeed().utils
    for step in range(6):
        if step == 3:
            engine.backward(engine(1 + noise(99)))
            clear(engine)
        engine.backward(engine(noise(10 * step + dist.get_rank())))
        if step == 3:
            gradient = utilities.safe_get_full_grad(engine.module.b)
            utilities.safe_set_full_grad(engine.module.b, gradient + 0.001)
        take_step(engine)
    assert not has_state(engine)
    return weights(engine)


def delivers_what_is_owed(stage):
    got, right = (with_a_write(stage, spec) for spec in ("topk:ratio=0.05+ef", "none"))
    assert (got - right).norm() < 0.02 * right.norm()


def test_a_doubt_delivers_what_is_owed():
    assert not failures_of({stage: (delivers_what_is_owed, stage) for stage in (0, 3)})
