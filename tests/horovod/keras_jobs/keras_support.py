"""What the cases share. Every rank of a job of two runs them, with any Keras and backend."""

import importlib
import os

import horovod.keras as hvd
import numpy as np
import pytest

keras = importlib.import_module("tf_keras" if os.environ.get("TF_USE_LEGACY_KERAS") else "keras")
IS_KERAS_3 = hasattr(keras, "ops")  # Until TensorFlow 2.15, `keras` is what became tf-keras.
BACKEND = keras.backend.backend()
BATCH, STEPS = 4, 6

os.environ["HOROVOD_DYNAMIC_PROCESS_SETS"] = "1"
hvd.init()
RANK = hvd.rank()

only_keras_3 = pytest.mark.skipif(not IS_KERAS_3, reason="tf-keras has no such thing")
only_new_keras = pytest.mark.skipif(
    not hasattr(keras.optimizers, "MultiOptimizer"), reason="this Keras is too old for it"
)
only_tf_keras = pytest.mark.skipif(IS_KERAS_3, reason="Keras 3 has no such thing")
only_tensorflow = pytest.mark.skipif(BACKEND != "tensorflow", reason="it is of TensorFlow")


def make_model(seed=0, embeds=False, width=48):
    """Its second kernel is large enough to be compressed."""
    keras.utils.set_random_seed(seed)
    first = [keras.layers.Embedding(20, 4), keras.layers.Flatten()] if embeds else []
    hidden = [keras.layers.Dense(width, activation="tanh", name=name) for name in ("a", "b")]
    last = keras.layers.Dense(1, dtype="float32", name="c")
    return keras.Sequential([keras.Input((3,)), *first, *hidden, last])


def data(rank=None, embeds=False):
    """Returns the samples of one rank, or those of both in batches of twice the size."""
    random = np.random.default_rng(1)
    shape = STEPS, 2, BATCH, 3
    x = random.integers(0, 20, shape) if embeds else random.normal(size=shape).astype("float32")
    y = np.sin(x.sum(-1, keepdims=True)).astype("float32")
    chosen = slice(None) if rank is None else rank
    return x[:, chosen].reshape(-1, 3), y[:, chosen].reshape(-1, 1)


def fit(model, samples=None, batch=BATCH, **options):
    x, y = samples or data(RANK)
    return model.fit(x, y, batch_size=batch, shuffle=False, verbose=0, **options).history


def flat(model):
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def assert_same_on_all_ranks(array):
    first, second = hvd.allgather_object(np.asarray(array))
    assert np.isfinite(first).all()
    assert first.tobytes() == second.tobytes()


def assert_trained_like(model, reference, tolerance=2e-5):
    assert_same_on_all_ranks(flat(model))
    np.testing.assert_allclose(flat(model), flat(reference), atol=tolerance)


def trained_alone(optimizer, embeds=False, batch=2 * BATCH, **options):
    """Returns a model that one process has trained with the batches of both ranks."""
    reference = make_model(embeds=embeds)
    before = flat(reference)
    reference.compile(optimizer, "mse", **options)
    fit(reference, data(None, embeds), batch)
    assert np.abs(flat(reference) - before).max() > 1e-3
    return reference
