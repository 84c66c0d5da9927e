"""Prints, as JSON, the bytes that the ranks of a Keras job send between two hosts.

usage: keras_front_end.py FRONT_ENDS SPEC...

The tests of horovod/keras_jobs start it on all ranks, with any backend. FRONT_ENDS is "optimizer",
"tape", or both with a comma.
"""

import importlib
import json
import os
import sys

import gradient_checks as checks
import horovod.keras as hvd
import keras
import numpy as np
from keras import ops


def link_bytes(front_end, spec):
    """Returns all ranks' bytes to the other host."""
    weight = keras.Variable(np.zeros(checks.LARGE, np.float32), name="weight")
    compression = hvd.Compression.spec(spec)
    optimizer = keras.optimizers.SGD(checks.LEARNING_RATE)
    if front_end == "optimizer":
        optimizer = hvd.DistributedOptimizer(optimizer, compression=compression)

    def step(gradient):
        gradients = [ops.convert_to_tensor(gradient)]
        if front_end == "tape":
            with importlib.import_module("tensorflow").GradientTape() as tape:
                loss = ops.sum(ops.multiply(weight, gradient))
            wrap = importlib.import_module("horovod.tensorflow").DistributedGradientTape
            gradients = wrap(tape, compression=compression).gradient(loss, [weight])
        optimizer.apply(gradients, [weight])
        hvd.allgather_object(None)

    return hvd.allgather_object(checks.link_bytes_of(hvd.rank(), hvd.size(), step))


def main(front_ends, *specs):
    rank, local_size = int(os.environ["TERSUM_RANK"]), int(os.environ["TERSUM_SIZE"]) // 2
    os.environ["TERSUM_HOST_ID"] = "ab"[rank // local_size]
    os.environ.update(TERSUM_LOCAL_RANK=str(rank % local_size), TERSUM_LOCAL_SIZE=str(local_size))
    hvd.init()
    found = {
        f"{front_end} {spec}": link_bytes(front_end, spec)
        for front_end in front_ends.split(",")
        for spec in specs
        if not (front_end == "tape" and checks.has_momentum(spec))
    }
    if rank == 0:
        print(f"bytes: {json.dumps(found)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
