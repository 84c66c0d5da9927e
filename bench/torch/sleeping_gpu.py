"""Times a training step whose layers sleep, so that the CPU is free as it is beside a GPU.

bench/netlab -r 1gbit -- python3 bench/torch/sleeping_gpu.py local none none/overlap
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

LAYERS, WIDTH, FORWARD_SECONDS, BACKWARD_SECONDS, WARM_UP_STEPS = 12, 1024, 0.01, 0.02, 4
GRADIENT = torch.randn(WIDTH, WIDTH)


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        time.sleep(FORWARD_SECONDS)
        return x.clone()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, Tensor]:
        time.sleep(BACKWARD_SECONDS)
        return gradients[0], GRADIENT.clone()


class Layer(nn.Linear):
    def forward(self, x: Tensor) -> Any:
        return Sleep.apply(x, self.weight)


def steps_ms(way: str, steps: int, bucket_mb: float | None) -> list[float]:
    spec = way.removesuffix("/overlap")
    model: Any = nn.Sequential(*(Layer(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=1e-4)
    if way != "local":
        model = nn.parallel.DistributedDataParallel(
            model, gradient_as_bucket_view=True, bucket_cap_mb=bucket_mb
        )
    if way == "gloo+fp16":
        model.register_comm_hook(None, fp16_compress_hook)
    elif way not in ("local", "gloo"):
        tersum.torch.compress(model, spec)
    if way != spec:
        optimizer = tersum.torch.overlap(optimizer, model)
    times = []
    for _ in range(WARM_UP_STEPS + steps):
        begin = time.perf_counter()
        optimizer.zero_grad()
        model(torch.zeros(1, requires_grad=True)).sum().backward()
        optimizer.step()
        times.append(1000 * (time.perf_counter() - begin))
    if way != spec:
        optimizer.finish()
    return times[WARM_UP_STEPS:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "ways", nargs="+", help="local, gloo, gloo+fp16, a compressor's spec, or SPEC/overlap"
    )
    parser.add_argument("--bucket-mb", type=float, help="DDP's bucket_cap_mb")
    parser.add_argument("--steps", type=int, default=10, help="timed steps (10)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    for way in options.ways:
        times = steps_ms(way, options.steps, options.bucket_mb)
        median = statistics.median(times)
        print(f"step {median:.0f} ms ({min(times):.0f} to {max(times):.0f}): {way}", flush=True)
        dist.barrier()


if __name__ == "__main__":
    main()
