"""Times 40 small all-reduces in a tf.function, as single calls and as one grouped call.

    TERSUM_EMULATE=10gbit,50ms PYTHONPATH=build/release/python build/release/src/tools/horovodrun \\
        -np 2 build/tensorflow/bin/python bench/keras_training/single_calls.py
"""

from __future__ import annotations

import importlib
import statistics
import time
from typing import Any

CALLS, ELEMENTS, ROUNDS = 40, 256, 15


def main() -> None:
    """Prints a row for each way, with the median of interleaved rounds."""
    hvd: Any = importlib.import_module("horovod.tensorflow")
    tf: Any = importlib.import_module("tensorflow")
    hvd.init()
    values = [tf.Variable(tf.ones(ELEMENTS)) for _ in range(CALLS)]
    ways = {
        "one grouped call": tf.function(lambda: hvd.grouped_allreduce([2 * v for v in values])),
        f"{CALLS} single calls": tf.function(lambda: [hvd.allreduce(2 * v) for v in values]),
    }
    times: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(1 + ROUNDS):
        for name, way in ways.items():
            start = time.perf_counter()
            way()
            times[name].append(time.perf_counter() - start)
    medians = [statistics.median(seconds[1:]) for seconds in times.values()]
    if hvd.rank() == 0:
        print("| way | median, ms | times as long as grouped |\n|---|---|---|")
        for name, median in zip(ways, medians):
            print(f"| {name} | {1e3 * median:.1f} | {median / medians[0]:.2f} |")


if __name__ == "__main__":
    main()
