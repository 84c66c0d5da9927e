"""A perceptron learns to read digits with Keras and Horovod's interface, on any backend.

TERSUM_COMPRESSOR=preset:lean horovodrun -np 2 python examples/horovod/keras_mnist.py
"""

import gzip
from importlib import resources
from typing import Any

import horovod.keras as hvd  # type: ignore[import-not-found, import-untyped, unused-ignore]
import keras  # type: ignore[import-not-found, import-untyped, unused-ignore]
import numpy as np

DATA = resources.files("tersum") / "compare/data"  # Tersum comes with a part of MNIST.


def read(part: str) -> tuple[Any, Any]:
    """Returns this rank's images and labels. All ranks get as many, and so take as many steps."""
    pixels, labels = (
        np.frombuffer(gzip.decompress((DATA / f"{part}-{kind}-ubyte.gz").read_bytes()), np.uint8)
        for kind in ("images-idx3", "labels-idx1")
    )
    count = len(labels[8:]) // hvd.size()
    own = slice(hvd.rank() * count, (hvd.rank() + 1) * count)
    return pixels[16:].reshape(-1, 784)[own] / np.float32(255), labels[8:][own]


hvd.init()
model = keras.Sequential(
    [keras.Input((784,)), keras.layers.Dense(256, "relu"), keras.layers.Dense(10, "softmax")]
)
optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.001 * hvd.size()))
model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
callbacks = [
    hvd.callbacks.BroadcastGlobalVariablesCallback(0),  # All ranks begin with rank 0's weights.
    hvd.callbacks.MetricAverageCallback(),
]
history = model.fit(
    *read("train"),
    batch_size=64,
    epochs=2,
    validation_data=read("test"),
    callbacks=callbacks,
    verbose=0,
).history
if hvd.rank() == 0:
    counters = optimizer.statistics()
    print(f"test accuracy {history['val_accuracy'][-1]:.3f}")
    print(f"sent {counters['sent_bytes']} bytes in place of {counters['dense_bytes']}")
