"""One tensor of more than 2**31 elements, as fused experts have, on both of its ways."""

import contextlib
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from tersum.torch import _groups
from tersum.torch._counters import Counters, Hosts
from tersum.torch._gradients.pieces import Piece, PieceSums, cut
from tersum.torch._gradients.rules import Choice
from tersum.torch._weights.delta import Deltas

pytestmark = pytest.mark.long

COUNT, RUN = 2**31 + 3 * 4096, 4096
# Runs that begin the tensor, cross the first index that needs 32 bits or a byte's, and end it.
PLACES = [slice(at, at + RUN) for at in (0, 2**30 - RUN // 2, 2**31 - RUN // 2, COUNT - RUN)]


def require_memory(gigabytes):
    lines = Path("/proc/meminfo").read_text().splitlines()
    if int(next(one for one in lines if "MemAvailable" in one).split()[1]) < gigabytes * 1e6:
        pytest.skip(f"needs {gigabytes} GB of free memory")


def marked(values, first):
    """Writes first, first + 1 and so on to PLACES."""
    for number, place in enumerate(PLACES):
        values[place] = first + number
    return values


def marked_sum(values):
    return sum(float(part.sum(dtype=torch.float32)) for part in values.split(1 << 20))


def gradient(rank):
    backend, border = _groups.backend_of(dist.group.WORLD), 2**31 + RUN
    pieces = cut(Piece("w", 0, (COUNT,), torch.bfloat16), [(0, border, 0), (border, COUNT, 1)])
    choice = Choice("preset:lean", ";")
    sums = PieceSums("w", backend, choice, pieces, ["w"], rank.device, payloads_wait=True)
    values = torch.zeros(COUNT, dtype=torch.bfloat16, device=rank.device)
    sums.submit({"w": marked(values, 1 + 10 * rank.rank)}, 1)
    if any(one.lacks_memory for one in sums.set_aside("w")):
        del values
        values = sums.new_buffer("w", torch.bfloat16)
    sums.wait()
    numbers = [3] if rank.rank else [0, 1, 2]
    for number in numbers:
        found = values[PLACES[number]].float()
        assert float(found.mean()) == pytest.approx(12 + 2 * number, rel=0.05), number
    own = values[border:] if rank.rank else values[:border]
    assert marked_sum(own) == pytest.approx(RUN * sum(12 + 2 * n for n in numbers), rel=0.05)


def test_a_gradient(job):
    require_memory(14)
    job(gradient, hosts="ab", timeout=600)


def weights(rank):
    whole = torch.zeros(COUNT, dtype=torch.bfloat16, device=rank.device)
    own, other = (whole.chunk(2)[place] for place in (rank.rank, 1 - rank.rank))
    planned = {"w": whole.nbytes}
    deltas = Deltas(dist.group.WORLD, Hosts(), Counters(), planned, rank.device)
    with contextlib.closing(deltas):
        assert deltas.statistics()["remembered_bytes"] == whole.nbytes
        for first in 1, 11:
            marked(whole, first)
            other.fill_(-1)
            before = deltas.statistics()["link_sent_bytes"]
            deltas.all_gather("w", whole, own).wait()
            for number, place in enumerate(PLACES):
                assert (whole[place] == first + number).all(), (first, number)
            assert marked_sum(whole) == RUN * (4 * first + 6)
        assert deltas.statistics()["link_sent_bytes"] - before < own.nbytes / 1000


def test_weights(job):
    require_memory(20)
    job(weights, hosts="ab", timeout=600, environment={"TERSUM_DELTA_BYTES": "5G"})
