"""The error for a forgotten broadcast, on two ranks, with any Keras and backend."""

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BACKEND,
    BATCH,
    RANK,
    assert_same_on_all_ranks,
    data,
    fit,
    flat,
    keras,
    make_model,
    only_tensorflow,
)

MESSAGE = r"(?s)b\.kernel differs between the ranks.*broadcast_variables.*TERSUM_CHECK_REPLICAS=0"
SGD = keras.optimizers.SGD
if BACKEND == "tensorflow":
    import horovod.tensorflow
    import tensorflow as tf

both_modes = pytest.mark.parametrize("is_graph", [False, True], ids=["eager", "graph"])


def apart():
    """Returns a model of which rank 1 has one other element."""
    model = make_model(width=4)
    weights = model.get_weights()
    weights[2][1, 2] += RANK / 1024
    model.set_weights(weights)
    return model


@pytest.mark.parametrize(("passes", "is_eager"), [(1, False), (1, True), (2, False)])
def test_a_forgotten_broadcast_fails_the_second_step(passes, is_eager, monkeypatch):
    model, (x, y) = apart(), data(RANK)
    optimizer = hvd.DistributedOptimizer(SGD(0.01), backward_passes_per_step=passes)
    model.compile(optimizer, "mse", run_eagerly=is_eager)
    for _ in range(2 * passes - 1):
        model.train_on_batch(x, y)
    weights = model.get_weights()
    with pytest.raises(Exception, match=MESSAGE):
        model.train_on_batch(x, y)
    hvd.allreduce(0.0)
    monkeypatch.setenv("TERSUM_CHECK_REPLICAS", "0")
    model = make_model(width=4)  # On JAX the failed step has consumed the variables.
    model.set_weights(weights)
    model.compile(hvd.DistributedOptimizer(SGD(0.01)), "mse", run_eagerly=is_eager)
    fit(model)


def test_the_callback_may_broadcast_after_several_steps_of_a_model_that_was_not_built():
    keras.utils.set_random_seed(RANK)
    model = keras.Sequential([keras.layers.Dense(1)])
    model.compile(hvd.DistributedOptimizer(SGD(0.01)), "mse", steps_per_execution=3)
    fit(model, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
    assert_same_on_all_ranks(flat(model))


def test_the_local_variables_of_the_callback_may_differ():
    model = apart()
    model.compile(hvd.DistributedOptimizer(SGD(0.01)), "mse")
    local = [model.get_layer("b").kernel]
    fit(model, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0, local_variables=local)])


def step_of(model, is_graph):
    """Returns a step with new tapes: two for all variables, and then one for some of them."""
    x, y = (part[:BATCH] for part in data(RANK))
    variables = model.trainable_variables

    def gradients(sources):
        with horovod.tensorflow.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = tf.reduce_mean((model(x) - y) ** 2)
        return list(zip(sources, tape.gradient(loss, sources)))

    def descend(pairs):
        for variable, gradient in pairs:
            variable.assign_sub(0.01 * gradient)

    def step():
        descend(gradients(variables) + gradients(variables))
        descend(gradients(variables[2:]))

    return tf.function(step, autograph=False) if is_graph else step


@only_tensorflow
@both_modes
def test_a_tape_fails_the_second_step_unless_the_first_was_followed_by_a_broadcast(is_graph):
    model = apart()
    step = step_of(model, is_graph)
    step()
    with pytest.raises(Exception, match=MESSAGE):
        step()
    hvd.broadcast_variables(model.variables, 0)
    step()
    model.trainable_variables[2].assign_add(tf.fill((4, 4), 1.0 * RANK))
    step()  # Nothing is compared after the replicas have agreed.


@only_tensorflow
@both_modes
@pytest.mark.parametrize("kind", ["sam", "noise"])
def test_each_rank_may_shift_its_weights_for_a_pass(kind, is_graph):
    """SAM's first pass has equal replicas. With noise no pass has, but there was a broadcast."""
    variable = tf.Variable([1.0 + RANK * (kind == "noise")])
    optimizer = horovod.tensorflow.DistributedOptimizer(SGD(0.25))

    def gradient():
        with horovod.tensorflow.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = variable**2 / 2
        return tape.gradient(loss, variable)

    def step():
        shift = (2 * RANK - 1) * (gradient() if kind == "sam" else tf.ones(1))
        variable.assign_add(shift)
        result = gradient()
        variable.assign_sub(shift)
        optimizer.apply_gradients([(result, variable)])

    step = tf.function(step, autograph=False) if is_graph else step
    if kind == "noise":
        hvd.broadcast_variables([variable], 0)
    for _ in range(3):
        step()
    assert variable.numpy() == [0.75**3]


@only_tensorflow
@both_modes
def test_nan_and_local_variables_are_no_difference(is_graph):
    nan, local = tf.Variable([1, [np.nan, -np.nan][RANK]]), tf.Variable(1.0 * RANK)
    optimizer = horovod.tensorflow.DistributedOptimizer(SGD(0.1))
    optimizer.register_local_var(local)

    def step():
        optimizer.apply_gradients([(tf.ones(2), nan), (tf.constant(1.0), local)])

    step = tf.function(step) if is_graph else step
    for _ in range(3):
        step()
