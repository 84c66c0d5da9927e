"""Gradients that leave while TensorFlow's backward pass goes on, on two ranks."""

import horovod.tensorflow as hvd
import numpy as np
import pytest
import tensorflow as tf
from keras_support import RANK, SentBytes, assert_same_on_all_ranks, gate, keras, only_tf_keras
from tersum.horovod._host import checkpoints

FEEDBACK = hvd.Compression.spec("randomk:ratio=0.25+ef")
ONE_THREAD = tf.compat.v1.ConfigProto(inter_op_parallelism_threads=1, use_per_session_threads=True)


def layers():
    """Returns two kernels. Only the second is compressed, so they are in different buckets."""
    random = np.random.default_rng(0)
    return [tf.Variable(random.normal(size=s).astype("float32")) for s in ([3, 8], [8, 512])]


def loss_of(kernels, between=lambda: None):
    """Its backward pass calls `between` before it computes the first kernel's gradient."""
    hidden = gate(tf.fill([2, 3], RANK + 1.0) @ kernels[0], between)
    return tf.reduce_mean(tf.sin(hidden @ kernels[1]))


def tape_of():
    return hvd.DistributedGradientTape(tf.GradientTape(), compression=FEEDBACK)


def gradients_of(kernels, between=lambda: None, factor=1.0):
    with tape_of() as tape:
        loss = factor * loss_of(kernels, between)
    return tape.gradient(loss, kernels)


def assert_equal(results, expected):
    for result, other in zip(tf.nest.flatten(results), tf.nest.flatten(expected)):
        np.testing.assert_allclose(result, other, rtol=1e-4, atol=1e-6)


@pytest.fixture(autouse=True)
def new_job():
    """Tapes share an exchange, whose random numbers depend on its steps."""
    hvd.shutdown()
    hvd.init()


def eager_results(factors):
    """Returns what steps give of which nothing leaves early, and begins a new job."""
    kernels = layers()
    results = [gradients_of(kernels, factor=factor) for factor in factors]
    hvd.shutdown()
    hvd.init()
    return results


def test_the_last_layer_leaves_a_function_before_the_first_has_its_gradient():
    expected, kernels, sent = eager_results([1.0] * 3), layers(), SentBytes(tape_of())
    step = tf.function(lambda: gradients_of(kernels, sent.wait))
    assert_equal([step(), sent.watching(step), sent.watching(step)], expected)


@pytest.mark.parametrize("passes", [1, 2])
def test_the_last_layer_leaves_a_session_before_the_first_has_its_gradient(passes):
    with tf.Graph().as_default(), tf.compat.v1.Session(config=ONE_THREAD) as session:
        plain, kernels = tf.compat.v1.train.GradientDescentOptimizer(0.1), layers()
        options = {"compression": FEEDBACK, "backward_passes_per_step": passes}
        optimizer = hvd.DistributedOptimizer(plain, **options)
        sent = SentBytes(optimizer)
        train = optimizer.minimize(loss_of(kernels, sent.wait))
        session.run(tf.compat.v1.global_variables_initializer())
        for _ in range(2 * passes - 1):
            session.run(train)
        sent.watching(lambda: session.run(train))
        assert_same_on_all_ranks(session.run(kernels[1]))


def test_two_tapes_of_a_function_send_early_and_only_once():
    first, second, sent = layers(), tf.Variable(tf.ones(9000, tf.float64)), SentBytes(tape_of())

    @tf.function
    def step():
        early = gradients_of(first, sent.wait)
        with tape_of() as tape:
            loss = second * 2  # Its gradient exists long before the first tape has ended.
        return early, tape.gradient(loss, second)

    step()
    totals = [sent.total()]
    for _ in range(4):
        sent.watching(step)
        totals.append(sent.total())
    assert np.diff(totals).max() < 1.1 * totals[0]


def test_an_overflow_after_the_first_bucket_leaves_the_residuals_alone():
    expected, kernels, sent = eager_results([1.0] * 3), layers(), SentBytes(tape_of())

    @tf.function
    def step(factor):
        with tape_of() as tape:
            first = tf.custom_gradient(lambda x: (tf.identity(x), lambda g: g * factor))
            loss = loss_of([first(tf.identity(kernels[0])), kernels[1]], sent.wait)
        return tape.gradient(loss, kernels)

    results = [step(tf.constant(1.0))]
    spoilt = sent.watching(lambda: step(tf.constant(np.inf if RANK else 1.0)))
    assert not np.isfinite(spoilt[0]).all()
    assert_equal(results + [step(tf.constant(1.0)) for _ in range(2)], expected)


@pytest.mark.parametrize("clip", [tf.clip_by_global_norm, lambda g, n: ([g[0], g[1] * n], None)])
def test_a_gradient_that_the_program_changes_is_sent_as_it_is_applied(clip):
    def trained(mode):
        kernels = layers()
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), compression=FEEDBACK)

        def step():
            with tf.GradientTape() as tape:
                loss = loss_of(kernels)
            clipped, _ = clip(tape.gradient(loss, kernels), 0.01 * (RANK + 1))
            optimizer.apply_gradients(zip(clipped, kernels))

        step = mode(step)
        for _ in range(3):
            step()
        return kernels

    assert_equal(trained(tf.function), trained(lambda step: step))


def test_a_tape_that_needs_another_tapes_result_takes_its_early_gradients_back():
    def results(mode, sent):
        outer, inner = layers(), layers()
        of_inner = mode(lambda: gradients_of(inner, sent.wait)[0])

        def step():
            late = tf.stop_gradient(of_inner())
            with tape_of() as tape:
                loss = tf.reduce_sum(outer[0] * late) + tf.reduce_sum(outer[1] ** 2) * RANK
            return tape.gradient(loss, outer)

        step = mode(step)
        return [step() for _ in range(6)]

    expected = results(lambda function: function, SentBytes(tape_of()))
    hvd.shutdown()
    hvd.init()
    assert_equal(results(tf.function, SentBytes(tape_of())), expected)


def test_ranks_may_reach_two_tapes_in_different_orders():
    with tf.Graph().as_default(), tf.compat.v1.Session(config=ONE_THREAD) as session:
        variables, results = [tf.Variable(tf.zeros(2000)) for _ in range(2)], []
        factors = [tf.constant(1.0 + RANK), tf.constant(100.0 + RANK)]
        factors[RANK] += 0 * tf.reduce_sum(tf.random.uniform([500, 500]) @ tf.ones([500, 500]))
        for variable, factor in zip(variables, factors):
            with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
                loss = tf.reduce_sum(variable * factor)
            results.append(tape.gradient(loss, variable)[-1])
        session.run(tf.compat.v1.global_variables_initializer())
        for _ in range(20):
            assert session.run(results) == [1.5, 100.5]


def failing_step(kernels, sent):
    """Returns a step that fails, if it is told to, when its last layer has left."""
    failing = []

    def between():
        if failing:
            sent.wait()
            raise ValueError(failing.pop())

    step = tf.function(lambda factor: gradients_of(kernels, between, factor))

    def fail():
        failing.append("the program's error")
        with pytest.raises(tf.errors.InvalidArgumentError, match="the program's error"):
            sent.watching(lambda: step(tf.constant(7.0)))

    return lambda: step(tf.constant(1.0)), fail


@pytest.mark.parametrize("ranks", [[0, 1], [1]], ids=["all", "one"])
def test_a_backward_pass_that_fails_leaves_no_trace(ranks):
    expected = eager_results([1.0] * 3)
    step, fail = failing_step(layers(), SentBytes(tape_of()))
    results = [step()]
    if RANK in ranks:
        fail()
    assert_equal([*results, step(), step()], expected)


def test_residuals_can_be_saved_after_a_backward_pass_has_failed(recwarn):
    expected, kernels = eager_results([1.0] * 2), layers()
    step, fail = failing_step(kernels, SentBytes(tape_of()))
    results = [step()]
    fail()
    hvd.allgather_object(None)
    saved = b"".join(checkpoints.to_pieces(kernels)) if RANK == 0 else b""
    hvd.allgather_object(None)
    assert_equal([*results, step()], expected)
    checkpoints.from_bytes(saved, kernels)
    assert_equal(step(), expected[1])
    assert not [one for one in recwarn if "residuals" in str(one.message)]


def test_a_rank_may_join_when_its_backward_pass_has_failed():
    expected = eager_results([1.0] * 3)
    step, fail = failing_step(layers(), SentBytes(tape_of()))
    results = [step()]
    if RANK:
        fail()
    for _ in range(0 if RANK else 2):
        assert np.isfinite(step()[1]).all()
    hvd.join()
    assert_equal([*results, step(), step()], expected)


def test_one_rank_may_run_eagerly():
    expected, kernels = eager_results([1.0] * 3), layers()
    step = (tf.function if RANK else lambda f: f)(lambda: gradients_of(kernels))
    assert_equal([step() for _ in range(3)], expected)


@pytest.mark.parametrize("mode", [lambda f: f, tf.function], ids=["eager", "graph"])
@pytest.mark.parametrize("reducer", ["tape", pytest.param("optimizer", marks=only_tf_keras)])
def test_two_pending_gradients_of_one_variable_are_each_summed_once(reducer, mode):
    trunk = tf.Variable([0.0])
    optimizers = [hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum) for _ in "ab"]

    def pairs(optimizer, factor):
        if reducer == "optimizer":
            return optimizer.compute_gradients(lambda: trunk * factor, [trunk])
        with hvd.DistributedGradientTape(tf.GradientTape(), op=hvd.Sum) as tape:
            loss = trunk * factor
        return [(tape.gradient(loss, trunk), trunk)]

    def step():
        pending = [pairs(one, factor * (RANK + 1)) for one, factor in zip(optimizers, (1, 10))]
        for optimizer, gradients in zip(optimizers, pending):
            optimizer.apply_gradients(gradients)

    step = mode(step)
    for count in 1, 2:
        step()
        assert trunk.numpy() == [-33 * count]


def test_a_function_that_was_traced_before_any_tape_applies_a_tapes_sum_once():
    variable = tf.Variable([0.0])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum)
    apply = tf.function(lambda gradient: optimizer.apply_gradients([(gradient, variable)]))
    apply(tf.ones(1))
    with hvd.DistributedGradientTape(tf.GradientTape(), op=hvd.Sum) as tape:
        loss = variable * 10
    apply(tape.gradient(loss, variable))
    assert variable.numpy() == [-22]
