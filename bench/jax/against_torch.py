"""Exposed time of tersum.jax and tersum.torch, for the same gradients, in turn in one job.

    bench/netlab -r 1gbit -- python3 bench/jax/against_torch.py

The gradients have the shapes of a perceptron's. The loss is the sum of the parameters times given
numbers, so both frameworks get the same bits and compute little. "exposed" is what a step of SGD
takes longer than the same step without exchange. With a real backward pass PyTorch hides a part of
that, and JAX does not. Times are medians on rank 0; half of the steps lie within the spread.
"""

from __future__ import annotations

import argparse
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax  # type: ignore[import-untyped]
import tersum.jax
import tersum.torch
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch.nn.parallel import DistributedDataParallel

Step = Callable[[], None]


class Weighted(torch.nn.Module):
    """Its gradients are its inputs."""

    def __init__(self, like: list[torch.Tensor]) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros_like(one) for one in like)

    def forward(self, inputs: list[torch.Tensor]) -> Any:
        return sum(torch.dot(w.flatten(), x.flatten()) for w, x in zip(self.weights, inputs))


def torch_step(gradients: list[NDArray[Any]], spec: str | None) -> Step:
    inputs = [torch.from_numpy(one) for one in gradients]
    model: torch.nn.Module = Weighted(inputs)
    if spec:
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        tersum.torch.compress(model, spec)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).backward()
        optimizer.step()

    return step


def jax_step(gradients: list[NDArray[Any]], spec: str | None) -> Step:
    inputs = jax.device_put(gradients)
    average = tersum.jax.average_gradients(spec) if spec else optax.identity()
    optimizer = optax.chain(average, optax.sgd(0.01))
    params = optax.tree.zeros_like(inputs)
    carried = (params, optimizer.init(params))

    @functools.partial(jax.jit, donate_argnums=0)
    def train(carried: Any, inputs: Any) -> Any:
        params, state = carried
        updates, state = optimizer.update(jax.grad(optax.tree.vdot)(params, inputs), state)
        return optax.apply_updates(params, updates), state

    def step() -> None:
        nonlocal carried
        carried = jax.block_until_ready(train(carried, inputs))

    return step


def measure(ways: dict[Any, Step], rounds: int) -> dict[Any, list[float]]:
    """Milliseconds. The first two rounds compile and allocate."""
    times: dict[Any, list[float]] = {name: [] for name in ways}
    for _ in range(rounds + 2):
        for name, step in ways.items():
            dist.barrier()
            begin = time.perf_counter()
            step()
            times[name].append(1000 * (time.perf_counter() - begin))
    return {name: values[2:] for name, values in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compressors", nargs="+", default=["none", "preset:small"])
    parser.add_argument("--rounds", type=int, default=21, help="steps of each way (21)")
    parser.add_argument("--width", type=int, default=4096, help="of the hidden layers (4096)")
    options = parser.parse_args()

    torch.set_num_threads(1)
    tersum.jax.init()
    dist.init_process_group("gloo")
    width, random = options.width, np.random.default_rng(dist.get_rank())
    shapes = [(width, 1024), (width,), (width, width), (width,), (10, width), (10,)]
    gradients = [random.standard_normal(shape, np.float32) for shape in shapes]
    ways = {
        (make, spec): make(gradients, spec)
        for spec in [None, *options.compressors]
        for make in (torch_step, jax_step)
    }
    times = measure(ways, options.rounds)
    if dist.get_rank() == 0:
        megabytes = sum(one.nbytes for one in gradients) / 1e6
        print(f"{megabytes:.0f} MB of gradients; torch {torch.__version__}, jax {jax.__version__}")
        print("| | torch: exposed, ms | spread | jax: exposed, ms | spread | jax / torch |")
        print("|---|---|---|---|---|---|")
        for spec in options.compressors:
            cells, medians = [], []
            for make in (torch_step, jax_step):
                exposed = np.array(times[make, spec]) - np.median(times[make, None])
                low, median, high = np.percentile(exposed, [25, 50, 75])
                cells.append(f"{median:.0f} | {low:.0f} to {high:.0f}")
                medians.append(median)
            print(f"| `{spec}` | {' | '.join(cells)} | {medians[1] / medians[0]:.2f} |")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
