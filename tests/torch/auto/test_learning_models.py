"""A model counts as trained when it learns, and the others keep Tersum's all-gathers."""

import importlib
import multiprocessing.util
import re

import pytest
import torch
from torch import nn
from unchanged import LEAN, LEFT, Net, batch, flat, run, same, wrapped

pytestmark = pytest.mark.long

SIZE = 4 * sum(parameter.numel() for parameter in Net().parameters())


def sent_by(model):
    return importlib.import_module("tersum.torch").statistics(model)["link_sent_bytes"]


class Teacher(Net):
    pass


def distils(rank, kind, steps, learns_from):
    """The teacher runs first, with gradients. It gets some from step `learns_from` on."""
    teacher, student = wrapped(kind, Teacher()), wrapped(kind)
    optimizer = torch.optim.SGD(student.parameters(), 0.01)
    for number in range(steps):
        target = teacher(batch(number))
        target = target if number >= learns_from else target.detach()
        (student(batch(number)) * target).backward()
        optimizer.step()
        optimizer.zero_grad()
    multiprocessing.util._run_finalizers(100)


@pytest.mark.ci(only=["fsdp2-11-99"])
@pytest.mark.parametrize(
    ("kind", "steps", "learns_from"),
    [("fsdp2", 11, 99), ("fsdp1", 11, 99), ("fsdp2", 2, 99), ("fsdp2", 13, 12)],
)
def test_a_teacher_without_no_grad_is_lossy_only_once_its_gradients_travel(
    kind, steps, learns_from
):
    said = run(distils, kind, steps, learns_from, auto=LEAN).said
    lossy = re.findall(rf"takes over .*(Net|Teacher) with {LEAN}", said)
    assert lossy == ["Net", "Teacher"][: 1 + (learns_from < steps)]
    assert re.findall("takes over the weights of .*(Net|Teacher) with delta", said) == ["Teacher"]
    assert said.count("tersum: 10 steps") == (steps >= 10)


class Probe(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.encoder = wrapped("fsdp2", Teacher().requires_grad_(False))
        self.head = nn.Linear(32, width)

    def forward(self, x):
        with torch.no_grad():
            feature = self.encoder(x)
        return (self.head(x) - feature).square().mean()


def probes(rank, width):
    """Returns what the encoder has sent in its last pass."""
    net = Probe(width)
    names = [f"encoder.{name}" for name, _ in net.encoder.named_parameters()]
    nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, names)
    model = wrapped("ddp", net)
    for number in range(3):
        with model.no_sync():
            model(batch(number)).backward()
        before = sent_by(net.encoder) if number else 0
        model(batch(number)).backward()
    return sent_by(net.encoder) - before


@pytest.mark.parametrize(("spec", "width"), [("none", 1024), (LEAN, 1), (LEAN, 1024)])
def test_a_frozen_sharded_encoder_inside_ddp_keeps_delta(spec, width):
    results, said = run(probes, width, auto=spec)
    assert max(results) < SIZE / 20 and said.count("takes over the weights of") == 1
    assert (LEFT in said) == ((spec, width) != (LEAN, 1024))


def scores_around_a_release(rank):
    model, untrained = wrapped("fsdp2"), importlib.import_module("tersum.torch._weights.untrained")
    with torch.no_grad():
        for number in range(6):
            if number == 3:
                untrained.release(nn.Sequential(model))  # as the setup of a parent does
            before = sent_by(model) if number == 5 else 0
            model(batch(number))
    return sent_by(model) - before


def test_a_model_whose_all_gathers_are_closed_is_decided_anew():
    results, said = run(scores_around_a_release, auto=LEAN)
    assert max(results) < SIZE / 20 and said.count("takes over the weights of") == 2


def joins_in_inference_mode(rank):
    model = wrapped("ddp")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with torch.inference_mode():
        joined = model.join()
    with joined:
        for number in range(3):
            model(batch(number)).backward()
            optimizer.step()
            optimizer.zero_grad()
    return flat(model)


def test_a_setup_inside_inference_mode_serves_in_training():
    assert f"with {LEAN}" in same(joins_in_inference_mode, auto=LEAN, tolerance=0.01)
