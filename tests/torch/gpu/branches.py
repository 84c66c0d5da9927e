"""A model whose branches compute on several streams, so that its hooks run on several streams."""

from unittest import mock

import torch
from gpu_support import keep_busy
from tersum.torch._groups import Pending
from torch import nn

SIZE, STEPS = 2048, 3
# The stream of each branch. It has no period, so all pairs of streams meet at all distances.
PLACES = (0, 1, 1, 0, 2, 0, 1, 2, 2, 1, 0, 0)
LAG_MS = 15


class Branch(nn.Module):
    """Its temporaries have the size of its gradient, so they take that memory once it is freed."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(SIZE))

    def forward(self, x):
        return (self.weight * x.to(self.weight.dtype)).tanh().float()


class Branches(nn.Module):
    """Sums branches that wait for nothing but their input. In each pass another stream lags.

    With one stream it computes the same bits, without a lag.

    ties: the first branch also runs second, on another stream.
    """

    def __init__(self, device, streams, ties=False):
        super().__init__()
        torch.manual_seed(0)
        self.branches = nn.ModuleList(Branch() for _ in PLACES)
        self.to(device)
        self.device, self.ties = device, ties
        self.streams = [torch.accelerator.current_stream(device)]
        self.streams += [torch.Stream(device) for _ in range(streams - 1)]
        self.lagging, self.hook_streams = None, set()

    def lag(self, _=None):
        if torch.accelerator.current_stream(self.device) == self.lagging:
            keep_busy(self.device, LAG_MS)

    def _in_backward(self, _):
        self.hook_streams.add(torch.accelerator.current_stream(self.device))
        self.lag()

    def forward(self, rank, step):
        generator = torch.Generator().manual_seed(100 * step + rank)
        x = torch.randn(SIZE, generator=generator).to(self.device)
        main, *others = self.streams
        self.lagging = self.streams[step % len(self.streams)] if others else None
        for stream in others:
            stream.wait_stream(main)
            x.record_stream(stream)
        self.lag()
        calls, results = list(zip(self.branches, PLACES)), []
        if self.ties:
            calls.insert(1, (self.branches[0], 2))
        for branch, place in calls:
            with self.streams[place % len(self.streams)]:
                # A common gradient of `x` would make the streams wait for each other.
                results.append(branch(x.detach().requires_grad_()))
                results[-1].register_hook(self._in_backward)
            results[-1].record_stream(main)
        for stream in others:
            main.wait_stream(stream)
        return torch.stack(results).sum(0).square().mean()


def weights_of(model):
    """This rank's part of them."""
    parts = [getattr(one, "to_local", one.detach)().detach() for one in model.parameters()]
    return torch.cat([one.flatten().float().cpu() for one in parts])


def compare_streams(rank, train, *arguments, ties=False):
    """Requires that train(rank, model, *arguments) returns the same on three streams as on one.

    A stream also lags whenever the CPU has waited for Tersum, just before it reads the results.
    The run on one stream also loads all kernels. A first launch would wait for all streams.
    """
    results, wait = [], Pending.wait

    def wait_and_lag(*arguments):
        is_done = wait(*arguments)
        model.lag()
        return is_done

    for streams in 1, 3:
        model = Branches(rank.device, streams, ties)
        with mock.patch.object(Pending, "wait", wait_and_lag):
            results.append(train(rank, model, *arguments))
        torch.accelerator.synchronize()
        assert len(model.hook_streams) == streams
    wrong = int((results[0] != results[1]).sum())
    assert wrong == 0, f"{wrong} of {results[0].numel()} values differ on several streams"
