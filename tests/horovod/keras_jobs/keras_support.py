"""What the cases share. Every rank of a job of two runs them, with any Keras and backend."""

import importlib
import os
import time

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


def gate(x, function):
    """Returns `x`. The backward pass calls `function` before it passes the gradient of `x` on."""

    def call(gradient):
        function()
        return gradient

    if BACKEND == "jax":
        jax = importlib.import_module("jax")
        same = jax.custom_vjp(lambda y: y)
        like = jax.ShapeDtypeStruct(x.shape, x.dtype)
        same.defvjp(lambda y: (y, None), lambda _, g: (jax.pure_callback(call, like, g),))
        return same(x)
    tf = importlib.import_module("tensorflow")
    host = importlib.import_module("tersum.horovod._operator.host")

    def backward(gradient):
        if tf.executing_eagerly():
            return call(gradient)
        # Unlike tf.numpy_function, this node leaves a single inter-op thread to the others.
        spec = tf.TensorSpec(gradient.shape, gradient.dtype)
        return host.on_host(lambda array: [call(array)], [gradient], [spec], process_set=-1)[0]

    return tf.custom_gradient(lambda y: (tf.identity(y), backward))(x)


class SentBytes:
    """Lets a backward pass wait until an optimizer or tape has sent something in the same step."""

    def __init__(self, sender):
        self._sender, self._before, self._has_waited = sender, None, False

    def total(self):
        return self._sender.statistics()["sent_bytes"]

    def wait(self):
        """Does nothing outside watching()."""
        deadline = time.monotonic() + 60
        while self._before is not None and self.total() == self._before:
            assert time.monotonic() < deadline, "nothing has left during the backward pass"
            time.sleep(0.02)
        self._has_waited = True

    def watching(self, step):
        self._before, self._has_waited = self.total(), False
        try:
            result = step()
        finally:
            self._before = None
        assert self._has_waited
        return result
