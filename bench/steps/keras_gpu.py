"""Times a step of a Keras model of BERT's size through horovod.keras: 100 M weights, 4,096 rows.

    KERAS_BACKEND=torch bench/netlab -M -r 10gbit -- python3 bench/steps/keras_gpu.py [SPEC...]

Each spec takes turns with the step alone, and with its peer, the step without compression.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any

import numpy as np
import turns

PEER, LAYERS = "none", 24


def training_step(hvd: Any, way: str, rows: Any) -> turns.Step:
    keras, width = import_module("keras"), rows.shape[1]
    keras.utils.set_random_seed(0)
    layers = [keras.layers.Dense(width, "relu") for _ in range(LAYERS)]
    model = keras.Sequential([keras.Input((width,)), *layers])
    optimizer = keras.optimizers.SGD(1e-4, momentum=0.9)
    if way != turns.ALONE:
        compression = hvd.Compression.none if way == PEER else hvd.Compression.spec(way)
        optimizer = hvd.DistributedOptimizer(optimizer, compression=compression)
    model.compile(optimizer, "mse")
    return lambda: float(model.train_on_batch(rows, rows))


def main() -> None:
    parser = turns.parser_for(__doc__)
    parser.add_argument("specs", nargs="*", default=["preset:lean"], help="preset:lean")
    parser.add_argument("--width", type=int, default=2048, help="of the 24 layers")
    options = parser.parse_args()
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # The ranks may share a GPU.
    keras, hvd = import_module("keras"), import_module("tersum.horovod.keras")
    hvd.init()
    keras.mixed_precision.set_global_policy("mixed_bfloat16")
    shape = 2 * options.width, options.width
    drawn = np.random.default_rng(hvd.rank()).standard_normal(shape, np.float32)
    rows = keras.ops.convert_to_tensor(drawn)
    steps = {way: training_step(hvd, way, rows) for way in (turns.ALONE, PEER, *options.specs)}
    medians = turns.in_turns(steps, lambda flag: any(hvd.allgather_object(flag)), options)
    print(turns.HEADER)
    for spec in options.specs:
        turns.print_row(spec, PEER, medians, options.gbit)
    hvd.shutdown()


if __name__ == "__main__":
    main()
