"""Has written the file beside it, with Tersum 1.7.0 and Keras 3.16 on Python's path:

KERAS_BACKEND=jax tersum-run -n 2 --horovod -- python write.py
"""

from pathlib import Path

import horovod.keras as hvd
import keras
import numpy as np

hvd.init()
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(400), keras.layers.Dense(1)])
compression = hvd.Compression.spec("topk:ratio=0.05+ef")
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), compression=compression), "mse")
x = np.random.default_rng(hvd.rank()).normal(size=(24, 3))
model.fit(x, x.sum(1), batch_size=4, verbose=0)
if hvd.rank() == 0:
    model.save(Path(__file__).with_name("1.7.0.keras"))
