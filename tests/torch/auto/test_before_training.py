"""TERSUM_AUTO takes a sharded model's weights over before anything has been trained."""

import gc
import importlib
import os
import re

import pytest
import torch
from unchanged import LEAN, LEFT, TAKEN, Block, Net, batch, run, same, train, wrapped

pytestmark = pytest.mark.long

ONLY_WEIGHTS = "takes over the weights of"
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


@pytest.mark.ci(only=["fsdp1-no_grad"])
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
    line = (
        "tersum: not counted: Tersum's byte counts exclude the traffic of FSDPNet "
        "(it all-gathered its weights only once)"
    )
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
    survey = importlib.import_module("tersum.torch._attach.driver.survey")
    survey.get = lambda *arguments: max(0, int(1.5 * SIZE) - arguments[-1] // 2)


def sent_in_a_pass(model):
    *_, before, after = scores(model, 4)[1]
    return after - before


def scores_around_training(rank):
    """Returns what a pass of a reference model sends before another one is trained, and after."""
    reference = wrapped("fsdp2").requires_grad_(False)
    before = sent_in_a_pass(reference)
    model = wrapped("ddp")
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer=optimizer)
    return before, sent_in_a_pass(reference)


def test_a_host_keeps_room_for_an_optimizer_that_may_come_later():
    """Half of the free memory is 1.5 copies of the weights, and that optimizer would take 1."""
    options = {"auto": LEAN, "before": with_little_host_memory}
    results, said = run(scores_around_training, **options)
    assert all(after < SIZE / 20 < SIZE / 5 < before for before, after in results)
    assert said.count(ONLY_WEIGHTS) == 2 and said.count("% delta-encoded") == 1
    variables = {"TERSUM_DELTA_BYTES": "1G"}  # The user's limit needs no room beside it.
    assert run(scores_around_training, environment=variables, **options).results[0][0] < SIZE / 20


class Tuned(Net):
    """Only its small last layer is trained."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*(Block() for _ in range(10)))
        self.requires_grad_(False).last.requires_grad_()
        self.first.requires_grad_()


TUNED = 4 * sum(one.numel() for one in Tuned().parameters())


def with_room_for_most(rank):
    survey = importlib.import_module("tersum.torch._attach.driver.survey")
    survey.get = lambda *_: int(0.8 * TUNED)


def tunes(rank, kind):
    model = wrapped(kind, Tuned())
    train(model, range(1))
    if "TERSUM_AUTO" not in os.environ:
        return train(model, range(1, 3))
    statistics = importlib.import_module("tersum.torch").statistics
    before, weights, after = statistics(model), train(model, range(1, 3)), statistics(model)
    sent, plain = (after[name] - before[name] for name in ("link_sent_bytes", "link_dense_bytes"))
    assert 0.15 * plain < sent < 0.3 * plain
    gathers = [one for one in gc.get_objects() if type(one).__name__ == "DeltaGather"]
    assert 0.7 * TUNED < sum(one.statistics()["remembered_bytes"] for one in gathers) < 0.83 * TUNED
    return weights


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("fsdp2", {"before": with_room_for_most}),
        ("fsdp1", {"environment": {"TERSUM_DELTA_BYTES": str(int(0.8 * TUNED))}}),
    ],
)
def test_a_host_with_room_for_most_of_the_copy_keeps_that_part_and_says_so(kind, options):
    said = same(tunes, kind, auto="none", **options)
    line = r"(\d+) % delta-encoded \(lossless\), (\S+) MB cache per host;"
    percent, size = map(float, re.search(line, said).groups())
    assert 70 < percent < 83 and size == pytest.approx(percent * TUNED / 1e8, abs=0.06)
    assert "for the weight cache" not in said  # The library does not warn of what was chosen.
