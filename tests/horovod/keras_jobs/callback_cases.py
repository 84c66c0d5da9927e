"""Horovod's callbacks on two ranks that differ, with any Keras and backend."""

import types

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BATCH,
    RANK,
    STEPS,
    assert_same_on_all_ranks,
    data,
    fit,
    flat,
    keras,
    make_model,
    only_tensorflow,
    only_tf_keras,
)
from tersum.horovod._host.calls import join

Broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback
Average = hvd.callbacks.MetricAverageCallback
layers, SGD = keras.layers, keras.optimizers.SGD


def compiled(model=None, rate=0.125):
    model = model or make_model(seed=RANK, width=4)
    model.compile(hvd.DistributedOptimizer(SGD(rate)), "mse")
    return model


def test_all_ranks_get_the_metrics_that_only_some_have():
    logs = [{"note": "text", "both": 1, "flag": True}, {"both": 2.0, "rows": np.ones(2)}][RANK]
    Average().on_epoch_end(0, logs)
    assert logs.pop("rows").tolist() == [1, 1]
    assert logs == {"both": 1.5, "flag": 1, **({} if RANK else {"note": "text"})}
    logs = {} if RANK else {"loss": 3.0}
    Average().on_epoch_end(0, logs)
    assert logs == {"loss": 3}


def test_callbacks_decide_alike_if_only_rank_0_validates():
    model, validation = compiled(), None if RANK else data(0)
    plateau = keras.callbacks.ReduceLROnPlateau(factor=0.5, patience=1, min_delta=100)
    stopping = keras.callbacks.EarlyStopping(patience=2, min_delta=100)
    callbacks = [Broadcast(0), Average(), plateau, stopping]
    history = fit(model, epochs=9, validation_data=validation, callbacks=callbacks)
    assert_same_on_all_ranks(flat(model))
    assert len(history["val_loss"]) == 3
    assert model.optimizer.get_config()["learning_rate"] == 0.125 / 4

    callbacks = [plateau, Average()]
    with pytest.raises(RuntimeError, match="rank 0 and 0.03125 on rank 1.*MetricAverageCallback"):
        fit(model, epochs=3, validation_data=validation, callbacks=callbacks)


@pytest.mark.parametrize("steps", [0, 1, STEPS], ids=["at once", "after a step", "after an epoch"])
def test_the_callbacks_go_on_when_the_root_has_joined(steps):
    model, (x, y) = compiled(), data(RANK)
    callbacks = [Broadcast(0), *[Average()] * (steps != 1)]
    if RANK == 0 and steps:
        fit(model, (x[: steps * BATCH], y[: steps * BATCH]), callbacks=callbacks)
    if RANK == 1:
        losses = fit(model, epochs=2, callbacks=callbacks)["loss"]
        warmup = hvd.callbacks.LearningRateWarmupCallback(1e-12)
        last = fit(model, callbacks=[Broadcast(0), Average(), warmup])["loss"]
    assert join() == 1
    if RANK == 1:  # The average is over the ranks that are left.
        assert len(losses) == 2
        assert last == pytest.approx([model.evaluate(x, y, verbose=0)], rel=1e-4)


def test_a_library_may_register_local_variables_in_on_batch_end():
    model, callback = compiled(rate=0.0), Broadcast(0)
    local, original = model.get_layer("b").kernel, callback.on_batch_end
    before = model.get_weights()[2]

    def registering(self, batch, logs=None):
        self.register_local_var(local)
        original(batch, logs)

    callback.on_batch_end = types.MethodType(registering, callback)
    fit(model, callbacks=[callback])
    assert_same_on_all_ranks(model.get_weights()[0])
    assert (model.get_weights()[2] == before).all()


def test_a_loop_may_call_on_batch_end_alone():
    model, callback = compiled(), Broadcast(1)
    callback.set_model(model)
    callback.on_batch_end(0)
    assert_same_on_all_ranks(flat(model))


def assert_predicts_alike(first, samples, inputs):
    model = compiled(keras.Sequential([inputs, *first, layers.Flatten(), layers.Dense(1)]))
    fit(model, (samples, np.ones(len(samples))), callbacks=[Broadcast(0)])
    assert_same_on_all_ranks(model.predict_on_batch(samples))
    return model


def test_the_broadcast_brings_what_a_normalization_has_adapted_to():
    layer = layers.Normalization()
    layer.adapt(data(RANK)[0])
    assert_predicts_alike([layer], data(0)[0], keras.Input((3,)))


@only_tensorflow
@pytest.mark.parametrize("mode", ["int", "tf_idf"])
def test_the_broadcast_brings_an_adapted_vocabulary(mode):
    words = np.array([[7], [7], [7], [8], [8], [9]])
    lookup = layers.IntegerLookup(output_mode=mode)
    lookup.adapt(16 - words if RANK else words)
    first = [lookup, layers.Embedding(4, 2)] if mode == "int" else [lookup]
    model = assert_predicts_alike(first, words, keras.Input((1,), dtype="int64"))
    assert lookup.get_vocabulary() == [-1, 7, 8, 9]
    hvd.broadcast_variables(model.variables, 0)
    state = hvd.elastic.KerasState(model)
    state.sync()
    state.restore()


@only_tf_keras
def test_keras_trains_in_a_graph_of_tensorflow_1():
    import tensorflow as tf

    with tf.Graph().as_default():
        model = make_model(seed=RANK, width=4)
        model.compile(hvd.DistributedOptimizer(keras.optimizers.legacy.SGD(0.1, 0.9)), "mse")
        warmup = hvd.callbacks.LearningRateWarmupCallback(0.1, steps_per_epoch=STEPS)
        history = fit(model, callbacks=[Broadcast(0), Average(), warmup])
        assert_same_on_all_ranks(flat(model))
        assert_same_on_all_ranks(history["loss"])
        assert hvd.broadcast(RANK + 5, 1) == 6
        hvd.broadcast_global_variables(0)
