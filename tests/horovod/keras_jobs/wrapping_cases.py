"""What DistributedOptimizer() returns, and what libraries do with it, on two ranks."""

import types

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BACKEND,
    BATCH,
    IS_KERAS_3,
    RANK,
    assert_same_on_all_ranks,
    assert_trained_like,
    data,
    fit,
    flat,
    keras,
    make_model,
    only_new_keras,
    only_tensorflow,
    only_tf_keras,
)

SGD, LossScaleOptimizer = keras.optimizers.SGD, keras.mixed_precision.LossScaleOptimizer
KINDS = {"new": SGD} if IS_KERAS_3 else {"new": SGD, "legacy": keras.optimizers.legacy.SGD}
stateful_scaler = pytest.mark.skipif(BACKEND == "jax", reason="Keras scales there only statelessly")
all_kinds = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)


def step(optimizer, gradient=RANK + 1.0):
    """Applies this rank's gradient to a new variable of zero, and returns its value."""
    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    layer.build((1, 1))
    optimizer.apply_gradients([(layer.kernel + gradient, layer.kernel)])
    return layer.get_weights()[0].item()


@all_kinds
def test_each_wrapping_gives_a_new_optimizer_and_leaves_the_given_one_plain(kind):
    template = kind(1.0, 0.5)
    first = hvd.DistributedOptimizer(template)
    second = hvd.DistributedOptimizer(template, op=hvd.Sum)
    assert step(first) == -1.5
    first.learning_rate = 8.0
    assert (step(second), int(second.iterations.numpy())) == (-3, 1)
    template.learning_rate = 2.0
    assert step(hvd.DistributedOptimizer(template)) == -3
    assert step(template) == -2 * (RANK + 1)


@stateful_scaler
@all_kinds
def test_two_wrappings_of_a_scaler_share_nothing(kind):
    template = LossScaleOptimizer(kind(1.0), initial_scale=4.0)
    for _ in range(2):
        optimizer = hvd.DistributedOptimizer(template)
        assert step(optimizer) == -1.5 / (4 if IS_KERAS_3 else 1)
        assert int(optimizer.inner_optimizer.iterations.numpy()) == 1


@only_new_keras
def test_two_wrappings_of_several_optimizers_share_nothing():
    template = keras.optimizers.MultiOptimizer(keras.optimizers.OptimizerMap(SGD(1.0, 0.5)))
    assert [step(hvd.DistributedOptimizer(template)) for _ in range(2)] == [-1.5, -1.5]


@all_kinds
@pytest.mark.parametrize("scales", [False, pytest.param(True, marks=stateful_scaler)])
def test_a_program_that_ignores_the_result_averages_with_its_own_optimizer(kind, scales):
    optimizer = kind(1.0)
    used = LossScaleOptimizer(optimizer, initial_scale=1.0) if scales else optimizer
    hvd.DistributedOptimizer(optimizer)
    assert step(used) == -1.5


@all_kinds
def test_the_new_optimizer_has_what_the_configuration_lacks(kind):
    class Halves(keras.optimizers.schedules.LearningRateSchedule):
        def __call__(self, step):
            return 0.5

        def get_config(self):
            return {}

    class Own(kind):
        def __init__(self, factor=1.0, **options):
            super().__init__(**options)
            self._factor = factor

    class Demanding(kind):
        def __init__(self, needed):
            super().__init__(needed)

    template = Own(3.0, learning_rate=Halves())
    optimizer = hvd.DistributedOptimizer(template)
    assert optimizer is not template and optimizer._factor == 3 and step(optimizer) == -0.75
    assert step(hvd.DistributedOptimizer(Demanding(1.0))) == -1.5


def test_variables_stay_excluded_from_weight_decay():
    layer, template = keras.layers.Dense(1, bias_initializer="ones"), SGD(1.0, weight_decay=0.5)
    layer.build((1, 1))
    template.exclude_from_weight_decay(var_names=["bias"])
    hvd.DistributedOptimizer(template).apply_gradients([(0 * v, v) for v in layer.weights])
    assert layer.get_weights()[1] == 1


@only_tensorflow
@all_kinds
def test_an_optimizer_keeps_what_a_checkpoint_has_restored_before_its_first_step(kind, tmp_path):
    import tensorflow as tf

    trained, resumed = kind(1.0), kind(1.0)
    step(trained)
    path = tf.train.Checkpoint(optimizer=trained).write(str(tmp_path / "saved"))
    tf.train.Checkpoint(optimizer=resumed).read(path).expect_partial()
    assert int(hvd.DistributedOptimizer(resumed).iterations.numpy()) == 1


@all_kinds
def test_libraries_know_a_distributed_optimizer_and_files_do_not(kind):
    plain = kind()
    optimizer = hvd.DistributedOptimizer(plain)
    assert type(optimizer).__module__ == "horovod._keras" and "horovod._keras" in str(optimizer)
    assert optimizer.process_set is hvd.global_process_set
    assert keras.optimizers.serialize(optimizer) == keras.optimizers.serialize(plain)
    if BACKEND == "tensorflow":
        assert len(optimizer.variables()) == len(optimizer.variables)


@pytest.mark.parametrize(("passes", "scales"), [(1, True), (2, False)])
def test_a_library_sees_the_gradients_and_registers_local_variables(passes, scales):
    model, calls = make_model(width=4), []
    optimizer = hvd.DistributedOptimizer(SGD(0.1), backward_passes_per_step=passes)
    allreduce, allreduce_grads = optimizer._allreduce, optimizer._allreduce_grads

    def registering(self, grads, variables):
        self.register_local_var(variables[0])
        return allreduce(grads, variables)

    def naming(self, grads, variables):
        calls.append(len(grads))
        return allreduce_grads(grads, variables, use_generic_names=True)

    optimizer._allreduce = types.MethodType(registering, optimizer)
    optimizer._allreduce_grads = types.MethodType(naming, optimizer)
    model.compile(LossScaleOptimizer(optimizer) if scales else optimizer, "mse")
    fit(model)
    local, *shared = model.get_weights()
    assert_same_on_all_ranks(np.concatenate([weight.ravel() for weight in shared]))
    assert calls and not np.allclose(*hvd.allgather_object(local), atol=1e-3)


NESTINGS = {
    "inside": lambda wrap, plain: wrap(LossScaleOptimizer(plain)),
    "outside": lambda wrap, plain: LossScaleOptimizer(wrap(plain)),
    "both": lambda wrap, plain: wrap(LossScaleOptimizer(wrap(plain))),
}


def with_fp16(optimizer, **options):
    return hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.fp16, **options)


@all_kinds
@pytest.mark.parametrize("nesting", NESTINGS)
def test_tiny_gradients_travel_in_fp16_with_their_loss_scale(kind, nesting):
    model, reference = make_model(), make_model()
    before, options = flat(model), {"loss_weights": [1e-8], "run_eagerly": nesting != "outside"}
    model.compile(NESTINGS[nesting](with_fp16, kind(1e7)), "mse", **options)
    reference.compile(SGD(0.1), "mse", run_eagerly=True)
    model.train_on_batch(*(part[:BATCH] for part in data(RANK)))
    reference.train_on_batch(*(part[: 2 * BATCH] for part in data()))
    assert_trained_like(model, reference, np.abs(flat(reference) - before).max() / 200)


@only_tf_keras
@all_kinds
@pytest.mark.parametrize("way", ["compute_gradients", "apply_gradients", "passes"])
def test_a_loop_of_tf_keras_reduces_with_the_loss_scale(kind, way):
    import tensorflow as tf

    variable, passes = tf.Variable(tf.zeros(4)), 1 + (way == "passes")
    optimizer = LossScaleOptimizer(with_fp16(kind(1e8), backward_passes_per_step=passes))
    for _ in range(passes):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(variable * (RANK + 1) * 1e-8)
            scaled = optimizer.get_scaled_loss(loss)
        if way == "compute_gradients":
            pairs = optimizer.compute_gradients(loss, [variable], tape)
        else:
            gradients = optimizer.get_unscaled_gradients(tape.gradient(scaled, [variable]))
            pairs = zip(gradients, [variable])
        optimizer.apply_gradients(pairs)
    np.testing.assert_allclose(variable, -1.5 * passes, rtol=2e-3)
