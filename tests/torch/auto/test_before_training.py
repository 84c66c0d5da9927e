"""TERSUM_AUTO takes a sharded model's weights over before anything has been trained."""

import importlib
import os
import re

import pytest
import torch
from unchanged import LEAN, LEFT, TAKEN, Net, batch, run, same, train, wrapped

ONLY_WEIGHTS = "which is not being trained, with delta"
SIZE = 4 * sum(one.numel() for one in Net().parameters())


def sent_by(model):
    """The bytes that Tersum has sent for a model, or None if it has not taken it over."""
    try:
        return importlib.import_module("tersum.torch").statistics(model)["link_sent_bytes"]
    except ValueError:
        return None


def scores(model, passes, mode=torch.no_grad):
    found, sent = [], []
    with mode():
        for number in range(passes):
            found.append(model(batch(number)).item())
            sent.append(sent_by(model))
    return found, sent


def never_trains(rank, kind, passes, mode):
    found, sent = scores(wrapped(kind), passes, mode)
    if "TERSUM_AUTO" in os.environ and passes > 1:
        assert sent[0] is None and SIZE / 4 < sent[1] and sent[-1] - sent[1] < SIZE / 20
    return torch.tensor(found)


@pytest.mark.parametrize(
    ("kind", "mode"),
    [("fsdp1", torch.no_grad), ("fsdp2", torch.no_grad), ("fsdp2", torch.inference_mode)],
)
def test_a_job_that_never_trains_sends_its_weights_twice_and_gets_the_plain_bits(kind, mode):
    said = same(never_trains, kind, 5, mode, auto=LEAN, tolerance=0)
    assert said.count(ONLY_WEIGHTS) == 1


@pytest.mark.parametrize(("passes", "hosts"), [(1, "ab"), (3, "aa")])
def test_a_single_pass_or_a_single_host_gets_no_trial_and_a_line_only_for_the_link(passes, hosts):
    lines = re.findall("tersum.*", run(only_scores, passes, auto=LEAN, hosts=hosts).said)
    line = "tersum: not counted: FSDPNet (it has gathered its weights only once)"
    assert lines == [line] * (hosts == "ab")


def only_scores(rank, passes):
    assert scores(wrapped("fsdp2"), passes)[1] == [None] * passes


def scores_and_trains(rank, kind, passes):
    """As in reinforcement learning, an actor and a reference model score before the first step."""
    actor, reference = wrapped(kind), wrapped(kind)
    optimizer = torch.optim.SGD(actor.parameters(), 0.1)
    for model in actor, reference:
        scores(model, passes)
    weights = train(actor, optimizer=optimizer)
    if passes:
        before = sent_by(reference)
        assert scores(reference, 1)[1][0] - before < SIZE / 20
    return weights


@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_training_after_scoring_gets_the_bits_of_training_alone(kind):
    first, alone = (run(scores_and_trains, kind, passes, auto=LEAN) for passes in (3, 0))
    torch.testing.assert_close(first.results, alone.results, rtol=0, atol=0)
    assert first.said.count(ONLY_WEIGHTS) == 2 and first.said.count(TAKEN) == 3
    assert LEFT not in first.said


def with_little_host_memory(rank):
    memory = importlib.import_module("tersum.torch._launcher.memory")
    memory.get = lambda *_: int(1.5 * SIZE)


def scores_around_training(rank):
    """Returns whether a reference model is taken over before another one is trained, and after."""
    reference = wrapped("fsdp2").requires_grad_(False)
    before = scores(reference, 3)[1][-1]
    model = wrapped("ddp")
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer=optimizer)
    return before is not None, scores(reference, 1)[1][-1] is not None


def test_a_host_keeps_room_for_an_optimizer_that_may_come_later():
    """Half of the free memory is 1.5 copies of the weights, and that optimizer would take 1."""
    options = {"auto": LEAN, "before": with_little_host_memory}
    results, said = run(scores_around_training, **options)
    assert results == [(False, True)] * 2 and "gather whole weights, because" in said
    variables = dict([re.search(r"With (TERSUM_DELTA_BYTES)=(\d+) it serves", said).groups()])
    assert run(scores_around_training, environment=variables, **options).results[0] == (True, True)
