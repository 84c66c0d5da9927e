"""The state that the launcher and the adapters keep in checkpoints opens in later releases.

`stored/` has each format, as the commit that introduced it saved it after three steps.
"""

import pytest
import torch
from places import STORED
from rank_processes import run_ranks
from tersum.torch._attach import Options, attach, checkpoints
from tersum.torch._attach.attachment import FORMAT

FOLDER = STORED / "launcher"
METHODS = {"compress": {"compressor": "topk:ratio=0.1+ef"}, "sync": {"sync": "diloco:steps=2"}}


class Model(torch.nn.Module):
    """Its gradient is its input, so that every machine computes the same."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1024))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def train(rank, method, save_to=None, load_from=None, format=FORMAT):
    """Returns how far the weights move in the last three of six steps."""
    model = torch.nn.parallel.DistributedDataParallel(Model())
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    attachment = attach(model, [optimizer], Options.of(**METHODS[method]))
    if load_from:
        states = checkpoints.read_files(attachment, load_from)
        attachment.load([{**state, "format": max(state["format"], format)} for state in states])
    for step in range(3 if load_from else 0, 6):
        if step == 3:
            start = model.module.weight.detach().clone()
            if save_to:
                checkpoints.save_file(attachment, save_to)
        optimizer.zero_grad()
        model((torch.arange(1024.0) * (7 + step + 11 * rank.rank) % 1021 - 510) / 64).backward()
        optimizer.step()
    return model.module.weight.detach() - start


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("format", range(1, FORMAT + 1))
def test_it_goes_on_as_the_run_that_saved_it(method, format):
    resumed = run_ranks(train, method, None, FOLDER / f"{method}-{format}")
    torch.testing.assert_close(resumed, run_ranks(train, method), rtol=1e-6, atol=1e-5)


def ranks_whose_state_is_read(rank):
    model = torch.nn.parallel.DistributedDataParallel(Model())
    attachment = attach(model, [], Options.of(**METHODS["compress"]))
    return [state["rank"] for state in checkpoints.read_files(attachment, FOLDER / "compress-2")]


@pytest.mark.parametrize("ranks", [1, 3])
def test_with_another_number_of_ranks_each_reads_all_that_was_saved(ranks):
    assert run_ranks(ranks_whose_state_is_read, ranks=ranks) == [[0, 1]] * ranks


def keep_the_step(rank, stored):
    """Frameworks keep this state in their own files."""
    model = torch.nn.parallel.DistributedDataParallel(Model())
    attachment = attach(model, [], Options.of(compressor="preset:lean"))
    if stored:
        attachment.load([{**stored, "rank": rank.rank}])
    for _ in range(1 if stored else 4):
        model.zero_grad()
        model(torch.arange(1024.0) + rank.rank).backward()
    return model.module.weight.grad.tolist(), attachment.save()["step"]


def test_a_method_without_state_goes_on_with_its_draws():
    stored = {"format": 2, "size": 2, "sync": "", "step": 3}
    assert run_ranks(keep_the_step, stored) == run_ranks(keep_the_step, None)


def test_a_newer_format_is_refused():
    with pytest.raises(AssertionError, match="saved by a newer Tersum"):
        run_ranks(train, "compress", None, FOLDER / "compress-1", FORMAT + 1)
