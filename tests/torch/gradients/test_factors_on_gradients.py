"""A varying factor on .grad ends error feedback, and the applied gradients still add up."""

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from lettered_loops import WRAPPERS
from small_models import Side, Sums

TOPK, LINE = "topk:ratio=0.05+ef", "multiplies .grad by a factor that varies"
VARYING, CONSTANT = [1000, 1000, 10, 300, 20, 1000], [300] * 6


def train(rank, kind, counts, clips=False):
    """Returns whether the model has kept its state, and the relative error of the applied sum."""
    side, net = Side(rank), Sums()
    model = WRAPPERS["ddp" if kind in ("overlap", "momentum") else kind](side, net)
    optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum=0.5 * (kind == "momentum"))
    spec = "sign+ef" if kind == "momentum" else TOPK  # Top-k discards velocity by design.
    reducer = tt.compress(model, spec, optimizer=optimizer)
    if kind == "overlap":
        tt.overlap(optimizer, model)
    scaler = torch.amp.GradScaler(side.device.type, 4.0, growth_interval=2, enabled=clips)
    expected, velocity = torch.zeros(8192, device=side.device), 0
    for step, count in enumerate(counts):
        gradient = side.random(step, 8192)
        optimizer.zero_grad()
        scaler.scale(model(*gradient.chunk(2)) * count).backward()
        for param in model.parameters():
            if param.grad is not None:
                param.grad.data /= count
        if clips:
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0 + step)
        scaler.step(optimizer)
        scaler.update()
        dist.all_reduce(gradient)
        velocity = velocity * optimizer.defaults["momentum"] + gradient / rank.size
        expected -= velocity
    error = (whole_weights(model, net) - expected).norm() / expected.norm()
    return reducer.has_state, float(error)


def whole_weights(model, net):
    if hasattr(model, "summon_full_params"):
        with model.summon_full_params(model):
            return torch.cat([net.a.detach(), net.b.detach()])
    return torch.cat([getattr(p, "full_tensor", p.detach)().detach() for p in (net.a, net.b)])


def varies(rank, kind):
    has_state, error = train(rank, kind, VARYING + [1000] * 8 * (kind == "momentum"))
    assert not has_state and error < 0.03, error


@pytest.mark.ci(on="gpus", only=["ddp", "fsdp2"])
@pytest.mark.parametrize("kind", ["ddp", "overlap", "momentum", "fsdp2", "original"])
def test_a_token_count_does_not_scale_the_residual(job, device, capfd, kind):
    job(varies, kind, backend="gloo" if device == "cpu" else "tersum")
    logged = capfd.readouterr().err
    assert logged.count(LINE) == logged.count("divide the loss instead") == 1


def stays(rank):
    for kind in "ddp", "overlap", "fsdp2":
        assert train(rank, kind, CONSTANT, clips=True)[0], kind


def test_constant_factors_clipping_and_loss_scales_keep_error_feedback(job):
    job(stays, backend="gloo")
