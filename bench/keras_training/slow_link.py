"""Times a Keras model of 10 M parameters on two emulated hosts, dense and compressed.

It also runs TensorFlow's MultiWorkerMirroredStrategy, which needs tf-keras. All ways start from the
same weights and see the same batches of digits. It needs what bench/netlab needs.

    PYTHONPATH=build/release/python build/tensorflow/bin/python bench/keras_training/slow_link.py
"""

from __future__ import annotations

import argparse
import contextlib
import gzip
import importlib
import ipaddress
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

ROOT = Path(__file__).absolute().parents[2]
STRATEGY = "MultiWorkerMirroredStrategy"
WIDTHS = 784, 3000, 2600, 10
BATCH = 16  # on each of the two ranks
WARM_UP = 2  # steps that are not timed


def read(part: str, count: int) -> tuple[Any, Any]:
    """Returns `count` images and labels, in a fixed random order."""
    pixels, labels = (
        np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8)
        for path in sorted((ROOT / "examples/data").glob(f"{part}-*.gz"))
    )
    rows = np.resize(np.random.default_rng(0).permutation(len(labels) - 8), count)
    return pixels[16:].reshape(-1, 784)[rows] / np.float32(255), labels[8:][rows].astype(np.int32)


def make_model(keras: Any) -> Any:
    """Returns the perceptron, whose weights do not depend on the package of Keras."""
    layers = [keras.layers.Dense(width, "relu") for width in WIDTHS[1:-1]]
    last = keras.layers.Dense(WIDTHS[-1], "softmax")
    model = keras.Sequential([keras.Input(WIDTHS[:1]), *layers, last])
    random, weights = np.random.default_rng(0), []
    for rows, columns in zip(WIDTHS, WIDTHS[1:]):
        kernel = random.standard_normal((rows, columns), np.float32) * (2 / rows) ** 0.5
        weights += [kernel, np.zeros(columns, np.float32)]
    model.set_weights(weights)
    return model


def run_rank(way: str, steps: int) -> None:
    """Trains as one rank under bench/netlab, and prints the results as JSON."""
    rank, tf = int(os.environ["RANK"]), importlib.import_module("tensorflow")
    x, y = read("train", steps * 2 * BATCH)
    scope: Any = contextlib.nullcontext()
    if way == STRATEGY:
        first = ipaddress.ip_address(os.environ["MASTER_ADDR"])
        cluster = {"worker": [f"{first + host}:29600" for host in range(2)]}
        task = {"type": "worker", "index": rank}
        os.environ["TF_CONFIG"] = json.dumps({"cluster": cluster, "task": task})
        scope = tf.distribute.MultiWorkerMirroredStrategy().scope()
        batches = tf.data.Dataset.from_tensor_slices((x, y)).batch(2 * BATCH)  # It divides them.
    else:
        hvd = importlib.import_module("tersum.horovod.keras")
        hvd.init()
        batches = tf.data.Dataset.from_tensor_slices((x[rank::2], y[rank::2])).batch(BATCH)
    with scope:
        model, optimizer = make_model(tf.keras), tf.keras.optimizers.SGD(0.05)
        if way != STRATEGY:
            optimizer = hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.spec(way))
        model.compile(optimizer, "sparse_categorical_crossentropy")
    ends: list[float] = []
    clock = tf.keras.callbacks.LambdaCallback(
        on_batch_end=lambda *_, **__: ends.append(time.perf_counter())
    )
    model.fit(batches, callbacks=[clock], verbose=0)
    images, labels = read("test", 1000)
    likelihoods = model(images).numpy()[np.arange(len(labels)), labels]
    seconds = statistics.median(np.diff(ends[WARM_UP - 1 :]))
    print(json.dumps({"seconds": seconds, "loss": float(-np.log(likelihoods).mean())}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "ways",
        nargs="*",
        default=["none", "preset:lean", STRATEGY],
        help="compressors, or the strategy",
    )
    parser.add_argument("--rate", default="200mbit", help="of each host's link (200mbit)")
    parser.add_argument("--steps", type=int, default=20, help="of each way (20)")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.steps <= WARM_UP:
        parser.error(f"--steps must be above {WARM_UP}")
    if options.rank:
        run_rank(options.ways[0], options.steps)
        return
    print(f"| way | median step in ms | speed | test loss after {options.steps} steps |")
    print("|---|---|---|---|", flush=True)
    first = None
    for way in options.ways:
        netlab = [str(ROOT / "bench/netlab"), "-H", "2", "-r", options.rate, "-b", "128kb", "--"]
        rank = [sys.executable, __file__, "--rank", f"--steps={options.steps}", way]
        variables = {**os.environ, "TF_USE_LEGACY_KERAS": str(int(way == STRATEGY))}
        ended = subprocess.run([*netlab, *rank], env=variables, capture_output=True, text=True)
        if ended.returncode:
            sys.exit(f"{way} has failed:\n{ended.stdout}{ended.stderr}")
        result = json.loads(next(x for x in ended.stdout.splitlines() if x.startswith("{")))
        seconds, first = result["seconds"], first or result["seconds"]
        print(
            f"| {way} | {1000 * seconds:.0f} | {first / seconds:.2f} | {result['loss']:.4f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
