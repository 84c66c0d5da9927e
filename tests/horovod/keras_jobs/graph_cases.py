"""How calls in TensorFlow's graphs find their peers, on two ranks."""

import json
import os
import subprocess
import sys
import threading

import horovod.tensorflow as hvd
import numpy as np
import pytest
import tensorflow as tf
from keras_support import IS_KERAS_3, RANK, keras
from tersum.horovod import _job
from tersum.horovod._operator import native

both_modes = pytest.mark.parametrize("mode", [lambda f: f, tf.function], ids=["eager", "graph"])


def in_own_order(items):
    return list(items)[:: 1 - 2 * RANK]


def floats(tensors):
    return [float(tensor) for tensor in tensors]


def slow(x, is_slow=True):
    """Returns `x`. If `is_slow`, it and its gradient come late. All ranks have the same graph."""

    def late(value):
        square = tf.fill([400, 400], 0 * tf.reduce_sum(value))[: 400 * int(is_slow) + 1]
        return value + tf.reduce_sum(tf.matmul(square, square, transpose_a=True))

    return tf.custom_gradient(lambda x: (late(x), late))(x)


@pytest.fixture
def short_timeout(monkeypatch):
    monkeypatch.setenv("HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", "0.3")
    native._on_set(0, _job.job().sets[0])
    yield
    monkeypatch.undo()
    native._on_set(0, _job.job().sets[0])


@pytest.mark.parametrize("named", ["call", "tensor"])
def test_ranks_may_make_named_calls_in_different_orders(named):
    def call(number):
        value, name = tf.constant(float(number + RANK)), f"part_{number}"
        if named == "call":
            return hvd.allreduce(value, name=name)
        return hvd.allreduce(tf.identity(value, name=name))

    step = tf.function(lambda: {number: call(number) for number in in_own_order(range(40))})
    results = step()
    assert floats(results[number] for number in range(40)) == [n + 0.5 for n in range(40)]


@pytest.mark.parametrize("holder", ["function", "function with a variable", "cond"])
def test_nodes_that_hold_named_calls_may_come_in_different_orders(holder):
    weight, values = tf.Variable(1.0) if "variable" in holder else 1, {"a": 1.0, "b": 100.0}

    def part(name):
        x = tf.constant(values[name])
        if holder == "cond":
            return tf.cond(x > 0, lambda: hvd.allreduce(x, name=name), lambda: x)
        return tf.function(lambda x: hvd.allreduce(x * weight, name=name))(x)

    step = tf.function(lambda: {name: part(name) for name in in_own_order("ab")}, autograph=False)
    assert {name: float(result) for name, result in step().items()} == values


@pytest.mark.parametrize("name", [None, "same"])
def test_each_call_of_a_nested_function_meets_its_own_peer(name):
    weight = tf.Variable(1.0)  # With it TensorFlow keeps no order between the functions.
    inner = tf.function(lambda x: hvd.allreduce(x * weight, name=name))
    middle = tf.function(lambda x, y: [inner(x), inner(y)])
    if RANK:  # Only this rank has older traces.
        inner.get_concrete_function(tf.TensorSpec([3]))
        middle.get_concrete_function(tf.TensorSpec([2]), tf.TensorSpec([2]))

    @tf.function
    def step(x):
        values = [slow(x * number, number % 2 == RANK) for number in range(5)]
        last = values[4]
        return [*middle(*values[:2]), *middle(*values[2:4]), hvd.allreduce(last, name=name)]

    for _ in range(3):
        assert floats(step(tf.constant(1.0))) == [0, 1, 2, 3, 4]
    assert float(inner(tf.constant(float(RANK)))) == 0.5


def test_a_rank_may_inline_what_another_nests():
    inner = (tf.function if RANK else lambda f: f)(lambda x: hvd.allreduce(x))
    assert floats(tf.function(lambda x: [inner(x), inner(3 * x)])(tf.constant(1.0))) == [1, 3]


def test_ranks_may_take_different_branches():
    @tf.function
    def step(is_root):
        first = tf.cond(is_root, lambda: hvd.broadcast(7.0, 0), lambda: hvd.broadcast(0.0, 0))
        return first, tf.cond(is_root, lambda: hvd.allreduce(1.0), lambda: hvd.allreduce(2.0))

    assert floats(step(tf.constant(RANK == 0))) == [7, 1.5]


def test_the_iterations_of_a_parallel_loop_do_not_mix():
    def body(x):
        return hvd.allreduce(tf.cond(x % 2 == RANK, lambda: slow(x), lambda: x))

    step = tf.function(lambda x: tf.map_fn(body, x, parallel_iterations=10))
    assert floats(step(tf.range(12.0))) == list(range(12))


def test_calls_are_neither_pruned_nor_merged_nor_folded():
    @tf.function
    def step():
        one = tf.constant(1.0)
        results = [hvd.allreduce(one), hvd.allreduce(one if RANK else 3 * one), hvd.allreduce(one)]
        return results[: 2 + RANK]

    for _ in range(2):
        assert floats(step()) == [1, 2, 1][: 2 + RANK]


def test_names_without_a_match_are_listed_and_the_job_goes_on(short_timeout):
    step = tf.function(lambda: [hvd.allreduce(1.0, name=n) for n in ("both", f"of_{RANK}")])
    listing = 'only rank 0 has called all_reduce "allreduce.of_0"; only rank 1 .*of_1'
    with pytest.raises(tf.errors.FailedPreconditionError, match=listing):
        step()
    assert hvd.allreduce(float(RANK)) == 0.5


def test_a_late_rank_is_waited_for(short_timeout):
    step = tf.function(lambda: hvd.allreduce(float(RANK)))
    step.get_concrete_function()
    threading.Event().wait(RANK)
    assert step() == 0.5


@pytest.mark.parametrize("traced", ["model", "step", "both"])
def test_the_gradients_of_parallel_calls_do_not_mix(traced):
    def model(a, b):
        first, second = slow(hvd.allreduce(a), RANK == 0), slow(hvd.allreduce(b), RANK == 1)
        return (first if RANK else first * 1.0) + 100 * second

    model = model if traced == "step" else tf.function(model)

    def step(a, b):
        with tf.GradientTape() as tape:
            tape.watch([a, b])
            loss = model(a, b)
        return tape.gradient(loss, [a, b])

    step = step if traced == "model" else tf.function(step)
    for _ in range(3):
        assert floats(step(tf.constant(1.0), tf.constant(2.0))) == [1, 100]


@pytest.mark.parametrize("nest", [lambda f: f, tf.function], ids=["inline", "nested"])
def test_two_gradients_of_one_call_do_not_mix(nest):
    table = tf.Variable([1.0, 2.0])  # The gradient of a gather uses the variable.
    model = nest(lambda: hvd.allreduce(tf.gather(table, 0)))

    @tf.function
    def step():
        with tf.GradientTape(persistent=True) as tape:
            result = model()
            losses = slow(result, RANK == 0), 100 * slow(result, RANK == 1)
        return [tf.convert_to_tensor(tape.gradient(loss, table))[0] for loss in losses]

    for _ in range(3):
        assert floats(step()) == [1, 100]


def test_eager_calls_keep_no_memory_for_their_names():
    def resident_after(steps):
        for step in steps:
            assert hvd.allreduce(tf.ones(1), name=f"loss.{step}") == 1
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    before = resident_after(range(100))
    assert resident_after(range(100, 1100)) - before < 10e6  # A kernel for each would take 40 MB.


def test_named_eager_calls_have_gradients_in_the_same_order_only():
    x = tf.constant(1.0 + RANK)
    with tf.GradientTape(persistent=True) as tape:
        tape.watch(x)
        results = [hvd.allreduce(x * x, name="square") for _ in range(2)]
    assert tape.gradient(results[0], x) == 2 * x
    with pytest.raises(tf.errors.OpError, match=r"allreduce\.square\.gradient"):
        tape.gradient(results[RANK], x)


def test_eager_gradients_in_different_orders_are_refused():
    x = tf.Variable(1.0)
    with tf.GradientTape(persistent=True) as tape:
        results = [hvd.allreduce(x), hvd.allreduce(2 * x)]
    with pytest.raises(tf.errors.FailedPreconditionError, match="the gradient of call"):
        tape.gradient(results[RANK], x)


@both_modes
def test_a_custom_gradient_of_a_traced_model_may_make_calls(mode):
    shared = tf.custom_gradient(lambda x: (tf.identity(x), hvd.allreduce))
    model = tf.function(lambda x: shared(x) * RANK)

    def step(a, b):
        with tf.GradientTape() as tape:
            tape.watch([a, b])
            loss = slow(model(a), RANK == 0) + 100 * slow(model(b), RANK == 1)
        return tape.gradient(loss, [a, b])

    assert floats(mode(step)(tf.constant(1.0), tf.constant(2.0))) == [0.5, 50]


def test_two_tapes_in_nested_functions_reduce_their_own_gradients():
    variables = [tf.Variable(tf.ones(3)) for _ in range(2)]

    @tf.function
    def gradient(index, factor):
        with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = tf.reduce_sum(variables[index] * factor)
        return tape.gradient(loss, variables[index])[0]

    step = tf.function(lambda x: [gradient(i, slow(x * 100**i, i == RANK)) for i in range(2)])
    for _ in range(3):
        assert floats(step(tf.constant(1.0))) == [1, 100]


def test_the_first_call_may_come_in_a_later_trace():
    total = tf.Variable(0.0)

    @tf.function
    def step(applies):
        total.assign_add(RANK)
        if applies:
            total.assign(hvd.allreduce(total))

    for applies in False, True, False, True:
        step(applies)
    assert total == 2
    assert step.experimental_get_tracing_count() == 2


@pytest.mark.parametrize("flow", ["cond", "while_loop"])
def test_batch_normalization_trains_in_control_flow(flow):
    x, count = np.random.default_rng(0).normal(size=(8, 3)).astype("float32"), tf.Variable(2)

    def gradient(layer, rows):
        layer.build(x.shape)

        def once(h):
            return tf.tanh(layer(h, training=True))

        @tf.function
        def step(h):
            with tf.GradientTape() as tape:
                tape.watch(h)
                if flow == "cond":
                    out = tf.cond(count > 0, lambda: once(h), lambda: h)
                else:
                    out = tf.while_loop(
                        lambda i, _: i < count, lambda i, h: (i + 1, once(h)), (0, h)
                    )[1]
                loss = tf.reduce_sum(out**3)
            return tape.gradient(loss, h)

        return step(x[rows])

    own = slice(4 * RANK, 4 * RANK + 4)
    expected = gradient(keras.layers.BatchNormalization(), slice(None))[own]
    np.testing.assert_allclose(gradient(hvd.SyncBatchNormalization(), own), expected, atol=1e-4)


@both_modes
def test_batch_normalization_leaves_padding_out(mode):
    x = np.random.default_rng(0).normal(3, 1, (4, 6, 3)).astype("float32")
    mask, own = np.arange(6) < np.array([[1], [2], [6], [5]]), slice(2 * RANK, 2 * RANK + 2)
    plain, synced = keras.layers.BatchNormalization(), hvd.SyncBatchNormalization()
    result = mode(lambda: synced(x[own], training=True, mask=tf.constant(mask[own])))()
    expected = plain(x, training=True, mask=tf.constant(mask))[own]
    np.testing.assert_allclose(result, expected, atol=1e-4)


def test_the_timeline_shows_a_graphs_calls(monkeypatch, tmp_path):
    monkeypatch.setenv("HOROVOD_TIMELINE", "DYNAMIC")
    hvd.start_timeline(str(tmp_path / "timeline.json"))
    tf.function(lambda: hvd.allgather([1.0], name="shown"))()
    hvd.stop_timeline()
    if RANK == 0:
        events = json.loads((tmp_path / "timeline.json").read_text())
        assert [event["name"] for event in events if event["ph"] == "X"] == ["ALLGATHER"]


def test_traced_calls_work_in_the_next_job_and_on_a_process_set():
    step = tf.function(lambda: hvd.allreduce(float(RANK)))
    step()
    hvd.shutdown()
    with pytest.raises(tf.errors.UnknownError, match="has not been initialized"):
        step()
    hvd.init()
    only_1 = hvd.add_process_set([1])

    @tf.function
    def mixed():
        return [hvd.broadcast(5.0, 1, process_set=only_1) if RANK else 5.0, step()]

    assert floats(mixed()) == [5, 0.5]
    hvd.remove_process_set(only_1)


SERVING = """
import sys, tensorflow as tf
model = tf.saved_model.load(sys.argv[1])
print(model.serve(tf.ones((2, 3))).numpy().sum())
try:
    model.train(tf.ones((2, 3)))
except tf.errors.OpError as error:
    print("cannot make calls of Horovod" in error.message)
"""


def test_a_saved_model_serves_without_tersum(tmp_path):
    model = keras.Sequential([keras.Input((3,)), hvd.SyncBatchNormalization()])
    module, specs = tf.Module(), [tf.TensorSpec([None, 3])]
    module.parts = [weight.value for weight in model.weights] if IS_KERAS_3 else model
    module.serve = tf.function(lambda x: model(x), input_signature=specs)
    module.train = tf.function(lambda x: model(x, training=True), input_signature=specs)
    module.train(tf.ones((2, 3)))
    if RANK == 0:
        tf.saved_model.save(module, str(tmp_path))
        command, plain = [sys.executable, "-c", SERVING, tmp_path], {**os.environ, "PYTHONPATH": ""}
        total, is_refused = subprocess.check_output(command, env=plain, text=True).split()
        assert float(total) == pytest.approx(np.sum(model(tf.ones((2, 3)))), rel=1e-5)
        assert is_refused == "True"
    module.train(tf.ones((2, 3)))
