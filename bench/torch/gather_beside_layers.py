"""Times a delta all-gather on an idle GPU, and while that GPU computes layers of a 70 B model.

    python3 bench/torch/gather_beside_layers.py

The ranks of 2 hosts x 2 are threads of this process, so that no time slices between processes blur
the result. Each rank's share is 214 MB, as for one such layer with 8 GPUs in a host. The weights do
not change, so the link carries almost nothing. With --device simgpu, tiny sizes only try it out.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import tersum
import torch
import transformers
from tersum._devices import handle_of
from tersum._tensors import array_of

RANKS = 4


def milliseconds(function: Callable[[], object], before: Callable[[], object] = tuple) -> float:
    """Returns the median time of `function`. What `before` queues on the GPU runs meanwhile."""
    times = []
    for _ in range(7):
        torch.accelerator.synchronize()
        before()
        begin = time.perf_counter()
        function()
        times.append(1e3 * (time.perf_counter() - begin))
    return statistics.median(times[2:])


def computing(device: torch.device, layers: int) -> Callable[[], object]:
    """Returns a function that queues the forward passes of so many layers."""
    width, inner, tokens = (8192, 28672, 4096) if device.type == "cuda" else (128, 256, 16)
    config = transformers.LlamaConfig(
        vocab_size=8,
        hidden_size=width,
        intermediate_size=inner,
        num_hidden_layers=1,
        num_attention_heads=width // 128,
        num_key_value_heads=max(1, width // 1024),
        use_cache=False,
    )
    model: Any = transformers.LlamaModel
    with device:
        model = model(config).bfloat16().requires_grad_(False)
        x = torch.randn(1, tokens, width, dtype=torch.bfloat16)
        angles = model.rotary_emb(x, torch.arange(tokens)[None])
    return lambda: [model.layers[0](x, position_embeddings=angles).shape for _ in range(layers)]


def main() -> None:
    """Prints a row of a Markdown table for each place of the share."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--device", default="cuda", choices=("cuda", "simgpu"))
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "32")  # for the streams of four ranks
    device = torch.device(parser.parse_args().device, 0)
    size, layers = (107 << 20, 20) if device.type == "cuda" else (1 << 16, 2)
    compute = computing(device, layers)

    def compute_and_wait() -> None:
        compute()
        torch.accelerator.synchronize()

    layer = milliseconds(compute_and_wait) / layers
    stream = torch.Stream(device, priority=-1)
    inputs = [torch.randint(256, (size,), dtype=torch.uint8).to(device) for _ in range(RANKS)]
    outputs = [one.new_empty(RANKS * size) for one in inputs]
    ticket, pool = tersum.make_ticket(), ThreadPoolExecutor(RANKS)

    def connect(rank: int) -> Any:
        host = f"host{rank // 2}"
        return tersum.Communicator(ticket=ticket, rank=rank, size=RANKS, host_id=host, threads=1)

    def measure(place: str) -> str:
        planned = {"layer": RANKS * size}
        gathers = [*pool.map(lambda one: tersum.DeltaGather(one, planned, 0, place), groups)]

        def gather() -> None:
            options = {"async_op": True, "stream": handle_of(stream)}
            for work in [
                one.all_gather("layer", array_of(own), array_of(whole), **options)
                for one, own, whole in zip(gathers, inputs, outputs)
            ]:
                work.wait()

        idle, beside = milliseconds(gather), milliseconds(gather, compute)
        if not all(torch.equal(whole, torch.cat(inputs)) for whole in outputs):
            raise SystemExit(f"the all-gather with the share in {place} memory has a wrong result")
        return f"| {place} | {idle:.1f} | {beside:.1f} | {layer:.1f} |"

    groups = [*pool.map(connect, range(RANKS))]
    print("| share | on an idle GPU, ms | beside layers, ms | a layer, ms |\n|---|---|---|---|")
    for place in "device", "pinned":
        print(measure(place), flush=True)
    list(pool.map(lambda one: one.close(), groups))


if __name__ == "__main__":
    main()
