"""Writes format-NUMBER.keras, and the weights of its next epoch.

Run it on two ranks, with that number as its argument, and a Tersum that writes that format.
"""

import sys
from pathlib import Path

import horovod.keras as hvd
import keras
import numpy as np

hvd.init()
keras.utils.set_random_seed(0)
convolutions = [keras.layers.Conv2D(16, size, padding="same") for size in (3, 5)]
pooling = keras.layers.GlobalAveragePooling2D()
model = keras.Sequential([keras.Input((2, 2, 16)), *convolutions, pooling])
compression = hvd.Compression.spec("powersgd:rank=2+ef")
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.5), compression=compression), "mse")
x = np.random.default_rng(hvd.rank()).normal(size=(8, 2, 2, 16)).astype("float32")
model.fit(x, x[:, 0, 0], batch_size=4, shuffle=False, verbose=0)
if hvd.rank() == 0:
    model.save(Path(__file__).with_name(f"format-{sys.argv[1]}.keras"))
model.fit(x, x[:, 0, 0], batch_size=4, shuffle=False, verbose=0)
if hvd.rank() == 0:
    weights = np.concatenate([weight.ravel() for weight in model.get_weights()])
    np.save(Path(__file__).with_name(f"format-{sys.argv[1]}.npy"), weights)
