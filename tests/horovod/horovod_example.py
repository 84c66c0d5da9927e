"""Runs one of Horovod's examples for TensorFlow 2 or Keras, unmodified but only for a few steps.

usage: horovodrun -np 2 python horovod_example.py EXAMPLE.py [ARGUMENT...]

The digits of this repository stand in for the download, and stubs for the names that TensorFlow and
Keras have removed. At the end it checks that all ranks have the same weights.
"""

import gzip
import runpy
import sys
import zlib
from pathlib import Path

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf

STEPS, SAMPLES = 3, 256
DATA = Path(__file__).absolute().parents[2] / "examples/data"
keras = tf.keras
trained = []  # the variables that the example has trained


def read(part):
    pixels, labels = (
        np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8)
        for path in sorted(DATA.glob(f"{part}-*.gz"))
    )
    rows = np.random.default_rng(hvd.rank()).choice(len(labels) - 8, SAMPLES)
    return pixels[16:].reshape(-1, 28, 28)[rows], labels[8:][rows]


def patch(kind, name, change):
    """Replaces a method by change(original, self, *arguments, **options)."""
    owner = next(base for base in kind.__mro__ if name in vars(base))
    original = vars(owner)[name]
    setattr(owner, name, lambda *arguments, **options: change(original, *arguments, **options))


def short_fit(fit, model, *arguments, **options):
    if options.get("steps_per_epoch"):
        options["steps_per_epoch"] = min(STEPS, options["steps_per_epoch"])
    history = fit(model, *arguments, **{**options, "epochs": 2})
    trained[:] = model.trainable_variables
    return history


def noting_gradient(gradient, tape, target, sources, *arguments, **options):
    trained[:] = sources
    return gradient(tape, target, sources, *arguments, **options)


def shorten():
    for datasets in keras.datasets, sys.modules["keras"].datasets:
        datasets.mnist.load_data = lambda path=None: (read("train"), read("test"))
    patch(keras.Model, "fit", short_fit)
    patch(tf.data.Dataset, "take", lambda take, data, count, **_: take(data, min(count, STEPS)))
    patch(tf.GradientTape, "gradient", noting_gradient)


def restore_removed_names():
    tf.ConfigProto, tf.Session = tf.compat.v1.ConfigProto, lambda config: None
    sys.modules["keras"].backend.set_session = lambda session: None
    if not hasattr(keras.optimizers.Optimizer, "stateless_apply"):
        return

    # Keras 3 has removed an argument of compile(), and `variables` is no method any more.
    def compile_(original, *arguments, experimental_run_tf_function=None, **options):
        return original(*arguments, **options)

    patch(keras.Model, "compile", compile_)
    listing = type("CallableList", (list,), {"__call__": lambda self: self})
    variables = keras.optimizers.Optimizer.variables.fget
    keras.optimizers.Optimizer.variables = property(lambda self: listing(variables(self)))


def main():
    if keras.Model.__module__.startswith("tf_keras"):  # `import keras` meant that one.
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == "tf_keras" and ".src" not in name:
                sys.modules[name.removeprefix("tf_")] = module
    shorten()
    restore_removed_names()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
    checksum = zlib.crc32(b"".join(variable.numpy().tobytes() for variable in trained))
    assert trained and len(set(hvd.allgather_object(checksum))) == 1
    print(f"all ranks have the same {len(trained)} trained variables")


if __name__ == "__main__":
    main()
