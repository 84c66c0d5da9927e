"""Loops and collectives that a program writes with TensorFlow, on two ranks."""

import gc
import weakref

import horovod.tensorflow as hvd
import numpy as np
import pytest
import tensorflow as tf
from horovod.tensorflow.keras.callbacks import BroadcastGlobalVariablesCallback
from keras_support import (
    BATCH,
    IS_KERAS_3,
    RANK,
    STEPS,
    assert_same_on_all_ranks,
    assert_trained_like,
    data,
    fit,
    flat,
    keras,
    make_model,
    only_new_keras,
    only_tf_keras,
    trained_alone,
)

SGD, LossScaleOptimizer = keras.optimizers.SGD, keras.mixed_precision.LossScaleOptimizer
FEEDBACK = "topk:ratio=0.05+ef"
both_modes = pytest.mark.parametrize("mode", [lambda f: f, tf.function], ids=["eager", "graph"])


def loss_of(model, x, y):
    return tf.reduce_mean((model(x, training=True) - y) ** 2)


def run_steps(step, samples=None, batch=BATCH):
    x, y = samples or data(RANK)
    for start in range(0, len(x), batch):
        step(x[start : start + batch], y[start : start + batch])


def gradients_of(function, sources, **options):
    with hvd.DistributedGradientTape(tf.GradientTape(), **options) as tape:
        loss = function()
    return tape.gradient(loss, sources)


@both_modes
@pytest.mark.parametrize("wraps", ["tape", "optimizer", "tape and optimizer"])
def test_a_loop_sums_its_gradients_once(mode, wraps):
    model, optimizer = make_model(embeds=True), SGD(0.05)
    if "optimizer" in wraps:
        optimizer = hvd.DistributedOptimizer(optimizer, op=hvd.Sum)

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = loss_of(model, x, y)
        if "tape" in wraps:
            tape = hvd.DistributedGradientTape(tape, op=hvd.Sum)
        gradients = tape.gradient(loss, model.trainable_variables)
        assert isinstance(gradients[0], tf.IndexedSlices)
        gradients[1] = tf.identity(gradients[1])  # as clipping makes new tensors
        optimizer.apply_gradients(zip(gradients, model.trainable_variables))

    run_steps(mode(step), data(RANK, embeds=True))
    assert_trained_like(model, trained_alone(SGD(0.1), embeds=True))


def test_a_local_term_after_the_tape_is_averaged_by_the_optimizer():
    variable, optimizer = tf.Variable([0.0]), hvd.DistributedOptimizer(SGD(1.0))
    (gradient,) = gradients_of(lambda: variable * RANK, [variable])
    optimizer.apply_gradients([(gradient + 4 * RANK, variable)])
    assert variable.numpy() == [-2.5]


@both_modes
def test_sum_takes_no_gradient_for_summed_because_it_is_equal(mode):
    variable, optimizer = tf.Variable([0.0]), hvd.DistributedOptimizer(SGD(1.0), op=hvd.Sum)
    apply = mode(lambda gradient: optimizer.apply_gradients([(gradient, variable)]))
    waiting = gradients_of(lambda: variable * (5 + RANK), variable, op=hvd.Sum)
    for doubtful in tf.ones(1), waiting / 2:  # a local gradient, and a clipped sum
        with pytest.raises(tf.errors.OpError, match="equal on all ranks.*a plain optimizer"):
            apply(doubtful)
    for gradient, expected in (tf.zeros(1), 0), (tf.ones(1) * RANK, -1), (waiting, -12):
        apply(gradient)
        assert variable.numpy() == [expected]
    apply(tf.ones(1))  # No result waits any more.
    assert variable.numpy() == [-14]


def test_a_train_step_with_two_optimizers_trains_like_one_process():
    class TwoParts(keras.Model):
        def __init__(self, wrap):
            super().__init__()
            self.inner, self.first, self.second = make_model(), wrap(SGD(0.1)), wrap(SGD(0.3))

        def call(self, x):
            return self.inner(x)

        def train_step(self, batch):
            variables = self.inner.trainable_variables
            for optimizer, part in (self.first, variables[:4]), (self.second, variables[4:]):
                with tf.GradientTape() as tape:
                    loss = loss_of(self, *batch)
                optimizer.apply_gradients(zip(tape.gradient(loss, part), part))
            return {"own_loss": loss}

    model, reference = TwoParts(hvd.DistributedOptimizer), TwoParts(lambda plain: plain)
    model.compile()
    reference.compile()
    fit(model, callbacks=[BroadcastGlobalVariablesCallback(0)])
    fit(reference, data(), 2 * BATCH)
    assert_trained_like(model.inner, reference.inner)


@only_tf_keras
@pytest.mark.parametrize("is_legacy", [False, True])
def test_compute_gradients_gives_averages_that_are_sent_once(is_legacy):
    model = make_model()
    optimizer = hvd.DistributedOptimizer((keras.optimizers.legacy.SGD if is_legacy else SGD)(0.1))

    def step(x, y):
        pairs = optimizer.compute_gradients(lambda: loss_of(model, x, y), model.trainable_variables)
        clipped, _ = tf.clip_by_global_norm([gradient for gradient, _ in pairs], 0.2)
        optimizer.apply_gradients(zip(clipped, model.trainable_variables))

    run_steps(tf.function(step))
    assert_trained_like(model, trained_alone(SGD(0.1, global_clipnorm=0.2)))
    assert optimizer.statistics()["steps"] == STEPS


def test_eager_gradients_may_be_none_or_sparse_on_some_ranks():
    dense, rows, mixed, unused = (tf.Variable(tf.ones((3, 2))) for _ in range(4))

    def loss():
        if RANK == 0:
            return tf.reduce_sum(dense) + tf.reduce_sum(mixed)
        return tf.reduce_sum(tf.gather(rows, [2])) + tf.reduce_sum(tf.gather(mixed, [0, 0]))

    result = gradients_of(loss, {"dense": dense, "rows": rows, "mixed": mixed, "unused": unused})
    assert result["dense"].numpy().tolist() == [[0.5, 0.5]] * 3
    assert result["rows"].indices.numpy().tolist() == [2]
    assert result["rows"].values.numpy().tolist() == [[0.5, 0.5]]
    assert result["mixed"].numpy()[:, 0].tolist() == [1.5, 0.5, 0.5]
    assert result["unused"] is None


def test_a_graph_that_lacks_another_ranks_gradient_is_refused_on_all_ranks():
    first, second = tf.Variable(1.0), tf.Variable(1.0, name="second")
    step = tf.function(
        lambda: gradients_of(lambda: first * (second if RANK else 2), [first, second])
    )
    with pytest.raises(tf.errors.OpError, match="second has a gradient on rank 1.*graph of rank 0"):
        step()


def test_residuals_stay_with_their_variables_when_the_lists_change():
    first, second = (tf.Variable(tf.zeros(2000)) for _ in range(2))
    slope = tf.range(1.0, 2001.0) * (RANK + 1)
    totals = {first.ref(): 0, second.ref(): 0}

    def step(variables, factor):
        def loss():
            return tf.add_n([tf.reduce_sum(factor * slope * variable) for variable in variables])

        compression = hvd.Compression.spec("topk:ratio=0.25+ef")
        results = gradients_of(loss, variables, compression=compression)
        for variable, result in zip(variables, results):
            assert np.count_nonzero(result) <= 500
            totals[variable.ref()] += result

    step([first], 1)
    step([second, first], 1)
    step([second], 1)
    for _ in range(4):  # All that is left arrives.
        step([first, second], 0)
    for total in totals.values():
        np.testing.assert_allclose(total, 3 * np.arange(1, 2001), rtol=1e-6)


def test_a_tapes_residuals_follow_the_loss_scale():
    def trained(optimizer, scale, unscale):
        model, compression = make_model(), hvd.Compression.spec(FEEDBACK)
        variables = model.trainable_variables

        def step(x, y):
            scaled = gradients_of(
                lambda: scale(loss_of(model, x, y)), variables, compression=compression
            )
            optimizer.apply_gradients(zip(unscale(scaled), variables))

        run_steps(tf.function(step))
        return model

    scaler = LossScaleOptimizer(SGD(0.1), dynamic_growth_steps=1)
    if IS_KERAS_3:
        scaled = trained(scaler, scaler.scale_loss, list)
    else:
        scaled = trained(scaler, scaler.get_scaled_loss, scaler.get_unscaled_gradients)
    assert_trained_like(scaled, trained(SGD(0.1), tf.identity, list), 1e-6)


def test_an_overflow_in_a_local_gradient_reaches_all_ranks():
    local, shared = tf.Variable(1.0), tf.Variable(1.0)
    with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
        loss = local * (np.inf if RANK else 1.0) + shared
    tape.register_local_source(local)
    assert np.isnan(tape.gradient(loss, [local, shared])[1])


def test_one_rank_may_replace_its_variables():
    variable = tf.Variable(tf.ones(4))
    for _ in range(2):
        assert gradients_of(lambda v=variable: v * RANK, variable).numpy().tolist() == [0.5] * 4
        if RANK == 1:
            variable = tf.Variable(tf.ones(4))


def test_dropped_variables_are_freed():
    variable = tf.Variable(tf.ones(4))
    gradients_of(lambda v=variable: v * 2, variable)
    reference, variable = weakref.ref(variable), None
    gc.collect()
    assert reference() is None


def test_a_second_model_gets_no_warning_about_a_resume(capfd):
    for name in "first", "second":
        variable = tf.Variable(tf.ones(2000), name=name)
        for _ in range(2):
            compression = hvd.Compression.spec(FEEDBACK)
            result = gradients_of(lambda v=variable: v * 2, variable, compression=compression)
        assert result.numpy().max() == 4
        variable = None
        gc.collect()
    assert "residuals" not in capfd.readouterr().err


@pytest.mark.parametrize("dtype", [tf.float16, tf.bfloat16, tf.float64])
@pytest.mark.parametrize("compression", [hvd.Compression.none, hvd.Compression.fp16])
def test_gradients_keep_their_dtype(dtype, compression):
    variables = [tf.Variable(tf.ones(shape, dtype)) for shape in ([], [0], [2048])]

    def loss():
        return tf.add_n([tf.reduce_sum(variable * RANK) for variable in variables])

    step = tf.function(lambda: gradients_of(loss, variables, compression=compression))
    for variable, result in zip(variables, step()):
        assert (result.dtype, result.shape) == (dtype, variable.shape)
        assert (result.numpy() == 0.5).all()


@both_modes
def test_a_compressor_class_of_the_program_gets_tensors(mode):
    class Rounding(hvd.compression.Compressor):
        compress = staticmethod(lambda tensor: (tf.cast(tf.round(tensor), tf.int32), tensor.dtype))
        decompress = staticmethod(tf.cast)

    variable = tf.Variable(1.0)
    options = {"compression": Rounding, "op": hvd.Sum}
    assert mode(lambda: gradients_of(lambda: variable * (RANK + 1.3), variable, **options))() == 3


@both_modes
def test_an_averaged_gradient_can_be_differentiated(mode):
    variable = tf.Variable(3.0)

    def second_derivative():
        with tf.GradientTape() as outer:
            penalty = gradients_of(lambda: variable**2 * (RANK + 1), variable) ** 2
        return hvd.allreduce(outer.gradient(penalty, variable))

    assert float(mode(second_derivative)()) == pytest.approx(54)  # of (3 v)²


def test_collectives_and_their_gradients_work_in_a_graph():
    @tf.function(input_signature=[tf.TensorSpec([None], tf.float32)])
    def results(x):
        with tf.GradientTape(persistent=True) as tape:
            tape.watch(x)
            outputs = [
                hvd.allreduce(x[:2], op=hvd.Sum),
                hvd.allgather(x),
                hvd.broadcast(x[:2], 1),
                hvd.alltoall(x, [1, RANK + 1])[0],
                hvd.reducescatter(x[:2]),
            ]
        return outputs, [tape.gradient(output, x) for output in outputs]

    outputs, gradients = tf.nest.map_structure(
        lambda tensor: tensor.numpy().tolist(), results([[1.0, 2.0], [3.0, 4.0, 5.0]][RANK])
    )
    own = [[[1, 3], [2]], [[2, 4, 5], [3]]][RANK]
    assert outputs == [[4, 6], [1, 2, 3, 4, 5], [3, 4], *own]
    ones, pad = [1] * (2 + RANK), [0] * RANK
    assert gradients == [[2, 2, *pad], ones, [RANK, RANK, *pad], ones, [1, 1, *pad]]


def test_calls_in_nested_functions_keep_their_order_when_ranks_differ_in_speed():
    weight = tf.Variable(tf.ones((300, 300)))

    @tf.function
    def late(value, rounds):
        product = weight
        for _ in range(rounds):
            product = tf.tanh(product @ weight)
        return hvd.allreduce(value + 0 * product[0, 0])

    step = tf.function(lambda: [late(1.0, 10 * RANK), late(2.0, 10 - 10 * RANK)])
    for _ in range(5):
        assert [float(result) for result in step()] == [1, 2]


@both_modes
def test_a_mismatch_names_the_ranks_and_the_job_goes_on(mode):
    with pytest.raises(tf.errors.OpError, match=r"(?s)rank 0.*rank 1"):
        mode(lambda: hvd.allreduce(tf.ones(2 + RANK)))()
    with pytest.raises(tf.errors.OpError, match=r"(?s)rank 0.*rank 1"):
        mode(lambda: hvd.broadcast(1.0, 0) if RANK else hvd.allreduce(1.0))()
    assert hvd.allreduce(float(RANK)) == 0.5


def test_a_rank_that_has_joined_counts_as_zeros():
    variable = tf.Variable(tf.ones(2000))
    for step in range(1 + 2 * RANK):
        result = gradients_of(
            lambda: variable * 4, variable, compression=hvd.Compression.spec("fp16")
        )
        assert (result.numpy() == (2 if step else 4)).all()
    assert hvd.join() == 1
    assert gradients_of(lambda: variable * RANK, variable)[0] == 0.5


def test_a_process_set_leaves_the_other_ranks_alone():
    only_1, variable = hvd.add_process_set([1]), tf.Variable(1.0)
    assert gradients_of(lambda: variable * RANK, variable, process_set=only_1) == RANK
    assert hvd.process_set_included_op(only_1.process_set_id) == RANK
    hvd.remove_process_set(only_1)


def test_batch_normalization_has_the_moments_of_all_samples():
    x = np.random.default_rng(0).normal(100, 2, (7, 3)).astype("float32")
    rows = slice(2, 7) if RANK else slice(0, 2)
    plain, synced = keras.layers.BatchNormalization(), hvd.SyncBatchNormalization()
    result = tf.function(lambda: synced(x[rows], training=True))()
    np.testing.assert_allclose(result, plain(x, training=True)[rows], atol=2e-3)
    assert_same_on_all_ranks(flat(synced))


def test_xla_and_elastic_training_are_refused_with_a_remedy():
    with pytest.raises(ValueError, match="pass jit_compile=False"):
        tf.function(lambda: hvd.allreduce(tf.ones(2)), jit_compile=True)()
    for name in hvd.elastic.run, hvd.elastic.TensorFlowKerasState:
        with pytest.raises(NotImplementedError, match="Tersum does not support"):
            name(0)


def test_a_traced_step_works_in_the_next_job():
    variable = tf.Variable(tf.ones(4))
    step = tf.function(lambda: gradients_of(lambda: variable * RANK, variable))
    step()
    hvd.shutdown()
    hvd.init()
    assert step().numpy().tolist() == [0.5] * 4


def bytes_of_steps(spec, kind, mode=lambda f: f, is_built=False):
    """Returns the bytes of each of three steps with a tape and a plain optimizer."""
    model, optimizer, compression = make_model(), kind(), hvd.Compression.spec(spec)
    variables, sent = model.trainable_variables, []
    if is_built:
        optimizer.build(variables)

    @mode
    def step(x, y):
        gradients = gradients_of(lambda: loss_of(model, x, y), variables, compression=compression)
        optimizer.apply(gradients, variables)

    counted = hvd.DistributedGradientTape(tf.GradientTape(), compression=compression)
    for _ in range(3):
        before = counted.statistics()["sent_bytes"]
        step(*data(RANK))
        sent.append(counted.statistics()["sent_bytes"] - before)
    assert_same_on_all_ranks(flat(model))
    return sent


@only_new_keras
def test_a_tape_sends_8_bits_for_a_muon_that_any_rank_has_built():
    muon = keras.optimizers.Muon
    wide, narrow = (bytes_of_steps(spec, muon)[0] for spec in ("preset:muon", "lean:bits=4"))
    assert wide > 1.2 * narrow
    # The variables of earlier models are still in the tapes' plan, which shifts a few bytes.
    wide, narrow = (pytest.approx(size, rel=0.03) for size in (wide, narrow))
    assert bytes_of_steps("preset:lean", muon) == [narrow, wide, wide]
    assert bytes_of_steps("preset:lean", muon, is_built=RANK == 1) == [wide] * 3
    assert bytes_of_steps("preset:lean", muon, tf.function) == [wide] * 3
    assert bytes_of_steps("preset:lean", SGD) == [narrow] * 3
