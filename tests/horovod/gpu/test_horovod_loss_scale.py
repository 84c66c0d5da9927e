"""Residuals follow a GradScaler. Its scales are powers of two, so they leave no trace at all."""

import copy

import tersum.horovod.torch as hvd
import torch
from horovod_support import Given, distributed, flat, run, train

SPEC, SETTINGS = "topk:ratio=0.1+ef+momentum=0.5", {"lr": 0.125, "momentum": 0.5}


def fresh(rank):
    model = Given(rank.device)
    scaler = torch.amp.GradScaler(rank.device.type, init_scale=1024, growth_interval=2)
    return model, distributed(model, SPEC, settings=SETTINGS), scaler


def scaled(rank, parts, steps):
    """Rank 1 has three overflows before step 3."""
    model, optimizer, scaler = parts
    for step in steps:
        for factor in [torch.inf] * 3 * (step == 3) + [1]:
            optimizer.zero_grad()
            scaler.scale(model(rank.rank, step) * (factor if rank.rank else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    return flat(model)


def changing_scales(rank):
    expected = train(*fresh(rank)[:2], rank.rank, range(8))
    parts = fresh(rank)
    scaled(rank, parts, range(2))  # The scale has just doubled, and the residuals have not.
    saved = copy.deepcopy([part.state_dict() for part in parts])
    state = hvd.elastic.TorchState(*parts[:2], scaler=parts[2])
    assert torch.equal(scaled(rank, parts, range(2, 8)), expected)
    state.restore()
    assert torch.equal(scaled(rank, parts, range(2, 8)), expected)
    for goes_on_scaled in True, False:
        parts = fresh(rank)
        for part, own in zip(parts, copy.deepcopy(saved)):
            part.load_state_dict(own)
        if goes_on_scaled:
            assert torch.equal(scaled(rank, parts, range(2, 8)), expected)
        else:
            assert torch.equal(train(*parts[:2], rank.rank, range(2, 8)), expected)
    parts = fresh(rank)
    for step in range(8):  # Only some steps are scaled.
        scaled(rank, parts, [step]) if step % 3 else train(*parts[:2], rank.rank, [step])
    assert torch.equal(flat(parts[0]), expected)
    first, second = fresh(rank), fresh(rank)
    for step in range(8):  # Only the first model's loss is scaled.
        scaled(rank, first, [step])
        train(*second[:2], rank.rank, [step])
    assert torch.equal(flat(first[0]), expected) and torch.equal(flat(second[0]), expected)


def test_a_changing_scale_leaves_no_trace_also_across_checkpoints_and_commits(job):
    run(job, changing_scales)
