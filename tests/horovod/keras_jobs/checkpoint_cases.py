"""Residuals and distributed optimizers in the files of Keras, on two ranks, with any backend."""

import copy
import subprocess
import sys
import tracemalloc
import zipfile
from pathlib import Path
from unittest import mock

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BACKEND,
    IS_KERAS_3,
    RANK,
    assert_same_on_all_ranks,
    assert_trained_like,
    fit,
    flat,
    keras,
    make_model,
    only_new_keras,
    only_tensorflow,
    only_tf_keras,
)
from tersum._exchange.kept import KeptExchange
from tersum.horovod._host import checkpoints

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


@pytest.mark.parametrize("name", [*WHOLE, "model.weights.h5", *["weights.h5"] * (not IS_KERAS_3)])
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


def test_a_save_without_memory_has_the_weights_and_both_ends_say_so(tmp_path):
    model, path = compiled(), str(tmp_path / "model.keras")
    fit(model)
    with mock.patch.object(KeptExchange, "fetch", side_effect=MemoryError):
        with pytest.warns(UserWarning, match="lacks the residuals: the host lacks the memory"):
            model.save(path)
    with pytest.warns(UserWarning, match="resumes without the residuals.*memory"):
        assert flat(hvd.load_model(path)).tobytes() == flat(model).tobytes()


def test_an_entry_shares_the_memory_of_the_fetched_states(tmp_path):
    model, resumed = make_model(width=800), make_model(width=800)
    for one in model, resumed:
        one.compile(hvd.DistributedOptimizer(SGD(0.01), compression=FEEDBACK), "mse")
    fit(model)
    tracemalloc.start()  # It does not see the library's memory.
    pieces = checkpoints.to_pieces(model.weights)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < sum(map(len, pieces)) / 5
    resumed.set_weights(model.get_weights())
    checkpoints.from_bytes(b"".join(pieces), resumed.weights)
    assert_goes_on_like(resumed, model)


def test_a_variable_of_another_shape_starts_without_its_residual_and_velocity(tmp_path):
    compression, path = hvd.Compression.spec("topk:ratio=0.05+ef+momentum=0.5"), "a.weights.h5"
    model, wider = compiled(0, compression, lambda: SGD(0.05, 0.5)), make_model(width=56)
    fit(model)
    model.save_weights(str(tmp_path / path))
    wider.compile(hvd.DistributedOptimizer(SGD(0.05, 0.5), compression=compression), "mse")
    with pytest.warns(UserWarning) as said:  # Keras warns too.
        wider.load_weights(str(tmp_path / path), skip_mismatch=True)
    assert any("b.kernel" in str(one.message) and "dropped" in str(one.message) for one in said)
    fit(wider)
    assert_same_on_all_ranks(flat(wider))


@only_tf_keras
def test_loading_by_name_says_that_it_leaves_the_residuals(tmp_path):
    model, resumed, path = compiled(), compiled(), str(tmp_path / "weights.h5")
    fit(model)
    model.save_weights(path)
    resumed.load_weights(path, by_name=True)
    with pytest.warns(UserWarning, match="resumes without the residuals"):
        fit(resumed)


@only_new_keras
def test_a_state_tree_has_no_residuals_and_the_first_step_says_so():
    model = compiled()
    model.set_state_tree(model.get_state_tree())
    with pytest.warns(UserWarning, match="resumes without the residuals"):
        fit(model)


@only_new_keras
def test_orbax_keeps_the_residuals_of_a_whole_model(folder):
    pytest.importorskip("orbax.checkpoint")
    model = compiled()
    saving = [keras.callbacks.OrbaxCheckpoint(str(folder), save_on_background=False)]
    fit(model, callbacks=saving if RANK == 0 else [])
    barrier()
    assert_goes_on_like(hvd.load_model(str(folder)), model)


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
