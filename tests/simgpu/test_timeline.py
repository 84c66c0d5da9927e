"""A timeline of FSDP2 with delta shows the changes of several modules on their way at once."""

import collections
import json

import pytest
import tersum.torch
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

STEPS = {"finding and packing", "waiting for the link", "unpacking and applying"}
WIDTH = 1200  # With rounds of 1 MiB, a layer takes six of the eight slots, as one of a 1.1 B model.


def two_passes(rank):
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4))).to(rank.device)
    mesh = init_device_mesh(rank.device.type, (rank.size,))
    for module in *model, model:
        fully_shard(module, mesh=mesh)
    reducer = tersum.torch.compress(model, "none", weights="delta")
    with torch.no_grad():
        for _ in range(2):
            model(torch.ones(1, WIDTH, device=rank.device))
    reducer.close()


def test_the_changes_of_two_modules_travel_at_once(job, device, tmp_path):
    if device == "cpu":
        pytest.skip("needs a GPU's staging memory")
    variables = {
        "TERSUM_TRACE": str(tmp_path),
        "TERSUM_EMULATE": "10gbit,200ms",
        "TERSUM_DEVICE_SLICE_BYTES": "1M",
    }
    job(two_passes, hosts="ab", environment=variables)
    (file,) = tmp_path.rglob("timeline*.json")
    events = json.loads(file.read_text())["traceEvents"]
    spans = sorted(
        (one["ts"], one["ts"] + one["dur"])
        for one in events
        if one["name"] == "gathering changes" and one["pid"] == 0
    )
    overlaps = [later[0] < earlier[1] for earlier, later in zip(spans, spans[1:])]
    assert len(spans) == 8
    assert not any(overlaps[:4])  # The first pass only learns the order.
    assert any(overlaps[4:])
    steps = collections.Counter()
    for one in events:
        if one["name"] in STEPS and one["pid"] == 0:
            assert any(begin - 1 <= one["ts"] <= end + 1 - one["dur"] for begin, end in spans)
            steps[one["name"]] += one["dur"]
    assert set(steps) == STEPS
    assert sum(steps.values()) <= sum(end - begin + 1 for begin, end in spans)
