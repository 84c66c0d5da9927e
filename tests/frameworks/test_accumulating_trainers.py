"""The Trainer and Lightning give accumulation="local" their sign, without a changed line."""

import functools
import json
from pathlib import Path

import pytest
import torch
from launching import launch

PROGRAM = Path(__file__).parent / "programs/accumulating.py"
WAYS = ["fsdp2", "fsdp2 --sync-each-batch", "fsdp1", "zero2", "zero3", "lightning"]


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
def test_a_trainer_crosses_the_link_once_in_a_step(tmp_path, way):
    run = functools.partial(launch, PROGRAM, tmp_path, *way.split(), on_hosts=True)
    local = {"torch_weights": "delta", "torch_accumulation": "local"}
    # Without a learning rate, only gradients cross the link.
    one, four = (
        run("--rate", 0, "--micro-batches", count, compressor="preset:lean", **local)
        for count in (1, 4)
    )
    assert 100_000 < four.first["step_bytes"] <= 1.1 * one.first["step_bytes"]
    assert "does not say which micro-batch" not in one.output + four.output

    adapter = json.dumps({"compressor": "none", "weights": "delta", "accumulation": "local"})
    start, plain, ours = (
        torch.tensor(result.first["weights"])
        for result in (four, run(plain=True), run("--adapter", adapter, plain=True))
    )
    assert 0 < (ours - plain).norm() < 1e-3 * (plain - start).norm()
