"""Residuals and distributed optimizers in the files of Keras, on two ranks, with any backend."""

import copy
import subprocess
import sys
import zipfile
from pathlib import Path

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BACKEND,
    IS_KERAS_3,
    RANK,
    assert_trained_like,
    fit,
    flat,
    keras,
    make_model,
    only_new_keras,
    only_tensorflow,
)

if BACKEND == "tensorflow":
    import horovod.tensorflow
    import tensorflow as tf

SGD, LossScaleOptimizer = keras.optimizers.SGD, keras.mixed_precision.LossScaleOptimizer
FEEDBACK = hvd.Compression.spec("topk:ratio=0.05+ef")
# Keras 3 itself cannot train with the optimizer of an .h5 file.
WHOLE = ["model.keras"] if IS_KERAS_3 else ["model.keras", "model.h5", "saved_model"]
STORED = Path(__file__).parents[2] / "compatibility/stored/keras"


@pytest.fixture
def folder(tmp_path):
    """The folder of rank 0."""
    return hvd.broadcast_object(tmp_path)


def barrier():
    hvd.allgather_object(None)


def compiled(seed=0, compression=FEEDBACK, make=lambda: SGD(0.05), **options):
    model = make_model(seed)
    model.compile(hvd.DistributedOptimizer(make(), compression=compression, **options), "mse")
    return model


def assert_goes_on_like(resumed, model, **options):
    fit(resumed, **options)
    fit(model)
    assert_trained_like(resumed, model, 0)


@pytest.mark.parametrize("name", [*WHOLE, "model.weights.h5"])
def test_all_ranks_resume_from_rank_0s_file(name, folder):
    model, path, is_whole = compiled(), str(folder / name), "weights" not in name
    saving = keras.callbacks.ModelCheckpoint(path, save_weights_only=not is_whole)
    fit(model, callbacks=[saving] if RANK == 0 else [])
    barrier()
    if is_whole:
        resumed = hvd.load_model(path)
    else:
        resumed = compiled(seed=5)
        resumed.optimizer.build(resumed.trainable_variables)
        resumed.load_weights(path)
    assert_goes_on_like(resumed, model)


def test_the_rank_that_has_loaded_hands_out_residuals_momentum_and_their_scale(folder):
    def make():
        return LossScaleOptimizer(SGD(0.05, 0.5), dynamic_growth_steps=4)

    compression = hvd.Compression.spec("topk:ratio=0.05+ef+momentum=0.5")
    model, resumed = (compiled(seed, compression, make) for seed in (0, 5))
    fit(model)
    if RANK == 0:
        model.save(folder / "first.keras")
        keras.models.load_model(folder / "first.keras").save(folder / "again.keras")
        resumed = hvd.load_model(folder / "again.keras", compression=compression)
    broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
    fit(resumed, callbacks=[broadcast])
    fit(model)
    assert_trained_like(resumed, model, 1e-6)


@only_new_keras
def test_a_live_model_returns_to_the_shards_that_each_rank_has_saved(tmp_path):
    model = compiled()
    fit(model)
    model.save_weights(tmp_path / "model.weights.json", max_shard_size=1e-5)
    fit(model)
    expected = flat(model)
    model.load_weights(tmp_path / "model.weights.json")
    fit(model)
    assert flat(model).tobytes() == expected.tobytes()


def test_a_model_that_loads_leaves_the_residuals_of_its_neighbour_alone(folder):
    def pair():
        parts, samples = [make_model(seed) for seed in (1, 2)], keras.Input((3,))
        both = keras.Model(samples, parts[0](samples) + parts[1](samples))
        both.compile(hvd.DistributedOptimizer(SGD(0.05), compression=FEEDBACK), "mse")
        return both, parts[1]

    (model, _), (resumed, part) = pair(), pair()
    for name in "part.weights.h5", "whole.weights.h5":
        saved, path = part if "part" in name else resumed, str(folder / name)
        fit(model)
        fit(resumed)
        if RANK == 0:
            saved.save_weights(path)
            saved.load_weights(path)
    assert_goes_on_like(resumed, model)


def test_a_resume_names_the_ranks_that_a_file_lacks(tmp_path):
    model = compiled()
    fit(model)
    if RANK == 1:
        model.save(tmp_path / "model.keras")
    path = hvd.broadcast_object(tmp_path, 1) / "model.keras"
    with pytest.warns(UserWarning, match="without some residuals.*rank 0"):
        fit(hvd.load_model(path, compression=FEEDBACK))


@pytest.mark.parametrize("way", [*WHOLE, *["copy"] * IS_KERAS_3])
def test_keras_own_loading_gives_a_distributed_model_with_its_options(way, tmp_path):
    model = compiled(op=hvd.Sum, backward_passes_per_step=2)
    fit(model)
    if way == "copy":
        resumed = copy.deepcopy(model)
    else:
        model.save(str(tmp_path / way))
        resumed = keras.models.load_model(str(tmp_path / way))
    assert_goes_on_like(resumed, model)


def test_only_a_state_gets_an_entry_and_plain_keras_ignores_it(tmp_path):
    path = tmp_path / "model.keras"
    for compression in hvd.Compression.spec("preset:lean"), FEEDBACK:
        model = compiled(compression=compression)
        fit(model)
        model.save(path)
        weights = zipfile.ZipFile(path).read("model.weights.h5")
        assert (b"tersum" in weights) == (compression is FEEDBACK)
    if RANK == 0:
        code = f"import {keras.__name__} as k; print(k.models.load_model('{path}').optimizer.built)"
        code = code if IS_KERAS_3 else code.replace(".built", "._built")
        ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
        assert ended.stdout == "True\n" and "UserWarning" not in ended.stderr, ended.stderr
    barrier()


@only_new_keras
def test_a_file_of_release_1_7_opens():
    model = hvd.load_model(STORED / "1.7.0.keras", compression=FEEDBACK)
    assert int(model.optimizer.iterations.numpy()) == 6
    fit(model)


@only_tensorflow
def test_a_tensorflow_checkpoint_has_the_residuals_of_a_tape_for_two_models(folder):
    def models():
        layers = [keras.layers.Dense(2048, use_bias=False) for _ in range(2)]
        return [keras.Sequential([layer]) for layer in layers]

    def train(pair, steps):
        for step in steps:
            for index, model in enumerate(pair):
                slope = np.random.default_rng([RANK, step, index]).normal(size=2048)
                tape = tf.GradientTape()
                with horovod.tensorflow.DistributedGradientTape(tape, compression=FEEDBACK) as tape:
                    loss = tf.reduce_sum(model(tf.ones((1, 1))) * slope.astype("float32"))
                (kernel,) = model.trainable_variables
                kernel.assign_sub(tape.gradient(loss, kernel))
                if step == 0:
                    hvd.broadcast_variables([kernel], 0)
        return np.concatenate([flat(model) for model in pair])

    first, second = models(), models()
    train(first, range(3))
    if RANK == 0:
        tf.train.Checkpoint(one=first[0], other=first[1]).write(str(folder / "saved"))
    expected = train(first, range(3, 5))
    for model in second if IS_KERAS_3 else ():  # Only tf-keras restores before it builds.
        model.build((1, 1))
    tf.train.Checkpoint(one=second[0], other=second[1]).read(str(folder / "saved"))
    for model in second:
        model(tf.ones((1, 1)))
    assert train(second, range(3, 5)).tobytes() == expected.tobytes()
