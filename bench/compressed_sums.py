"""Times a compressed all_reduce() beside a GradientExchange of the same size.

    TERSUM_EMULATE=10gbit tersum-run -n 2 -- python bench/compressed_sums.py

The two take turns, and each time is the median over the rounds of the slowest rank.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

import numpy as np
import tersum


def seconds_of(world: tersum.Communicator, call: Callable[[], object]) -> float:
    """Returns how long `call` takes on this rank, when all ranks begin together."""
    world.barrier()
    begin = time.perf_counter()
    call()
    return time.perf_counter() - begin


def measure(world: tersum.Communicator, spec: str, megabytes: float, rounds: int) -> list[float]:
    """Returns the seconds of the all-reduce and of the exchange."""
    values = np.random.default_rng(world.rank).standard_normal(int(megabytes * 250_000), np.float32)
    exchange = tersum.GradientExchange(world, {"values": values}, spec)

    def reduce() -> None:
        world.all_reduce(values, op="average", compressor=spec)

    def step() -> None:
        exchange.submit("values", values)
        exchange.commit()

    times = np.array(
        [[seconds_of(world, call) for call in (reduce, step)] for _ in range(rounds + 1)]
    )
    world.all_reduce(times, op="max")
    return [float(median) for median in np.median(times[1:], axis=0)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compressor", default="preset:lean")
    parser.add_argument("--megabytes", type=float, nargs="+", default=[1, 10, 100])
    parser.add_argument("--rounds", type=int, default=31)
    options = parser.parse_args()
    with tersum.Communicator() as world:
        for megabytes in options.megabytes:
            reduced, exchanged = measure(world, options.compressor, megabytes, options.rounds)
            if world.rank == 0:
                print(
                    f"{megabytes:5g} MB: all_reduce {1e3 * reduced:8.2f} ms, exchange "
                    f"{1e3 * exchanged:8.2f} ms, ratio {reduced / exchanged:.2f}"
                )


if __name__ == "__main__":
    main()
