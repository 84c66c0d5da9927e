"""Low-rank compressors on the kernels of Keras, on two ranks, with any backend."""

from pathlib import Path

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import RANK, assert_trained_like, fit, flat, keras, only_new_keras

STORED = Path(__file__).parents[2] / "compatibility/stored/keras"
KERNELS = {
    "plain": lambda: keras.layers.Conv2D(64, 3, padding="same"),
    "pointwise": lambda: keras.layers.Conv2D(64, 1),
    "transposed": lambda: keras.layers.Conv2DTranspose(64, 3, padding="same"),
    "depthwise": lambda: keras.layers.DepthwiseConv2D(5, padding="same"),
}


def convolving(kind, spec):
    keras.utils.set_random_seed(0)
    layers = [keras.Input((2, 2, 64)), KERNELS[kind](), keras.layers.GlobalAveragePooling2D()]
    model, compression = keras.Sequential(layers), hvd.Compression.spec(spec)
    optimizer = keras.optimizers.SGD(0.5)
    model.compile(hvd.DistributedOptimizer(optimizer, compression=compression), "mse")
    return model


def images(channels=64):
    x = np.random.default_rng(RANK).normal(size=(8, 2, 2, channels)).astype("float32")
    return x, x[:, 0, 0]


@pytest.mark.parametrize(
    ("kind", "method"),
    [*((kind, "powersgd") for kind in KERNELS), ("plain", "acpsgd"), ("plain", "atomo")],
)
def test_low_rank_methods_compress_convolutions(kind, method):
    model = convolving(kind, f"{method}:rank=4" + "+ef" * (method != "atomo"))
    fit(model, images())
    counters = model.optimizer.statistics()
    assert counters["sent_bytes"] < 0.3 * counters["dense_bytes"]


def test_a_convolution_resumes_with_its_factors(tmp_path):
    model, path = convolving("plain", "powersgd:rank=4+ef"), str(tmp_path / "model.keras")
    fit(model, images())
    model.save(path)
    resumed = hvd.load_model(path)
    fit(resumed, images())
    fit(model, images())
    assert_trained_like(resumed, model, 0)


@only_new_keras
@pytest.mark.parametrize("number", [1, 2])
def test_residuals_and_factors_of_each_format_open_whole(number):
    model = hvd.load_model(STORED / f"format-{number}.keras")
    fit(model, images(16))
    np.testing.assert_allclose(flat(model), np.load(STORED / f"format-{number}.npy"), atol=1e-4)
