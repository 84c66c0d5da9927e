"""What libraries take from horovod.tensorflow beyond Horovod's manual, on two ranks."""

import importlib
import types

import horovod.tensorflow as hvd
import pytest
import tensorflow as tf
from keras_support import RANK, keras

both_modes = pytest.mark.parametrize("mode", [lambda f: f, tf.function], ids=["eager", "graph"])
NAMES = {
    "": "_DistributedOptimizer _DistributedGradientTape _make_subgraph _cache vars_to_refs",
    ".functions": "allgather_object broadcast_object broadcast_object_fn broadcast_variables",
    ".mpi_ops": "init rank size local_rank Sum Average ProcessSet add_process_set nccl_built",
    ".gradient_aggregation": "LocalGradientAggregationHelper",
    ".gradient_aggregation_eager": "LocalGradientAggregationHelperEager",
}


def test_horovods_modules_have_their_names():
    for module, names in NAMES.items():
        assert set(names.split()) <= set(
            dir(importlib.import_module(f"horovod.tensorflow{module}"))
        )


@both_modes
def test_the_inner_calls_sum(mode):
    def results(x):
        return [
            hvd._allreduce(x, "named")[0],
            hvd._grouped_allreduce([x], op=hvd.Max)[0][0],
            hvd._reducescatter(x)[0],
            hvd._allreduce_cond(x)[0],
        ]

    assert [float(one) for one in mode(results)(tf.fill([2], RANK + 1.0))] == [3, 2, 3, 1.5]


@both_modes
def test_a_library_may_replace_the_methods_of_a_tape(mode):
    variable, calls = tf.Variable(3.0), []

    def generic(self, *arguments):
        calls.append("gradient")
        return self.raw_gradient(*arguments, use_generic_names=True)

    def step():
        with tf.GradientTape(persistent=True) as plain:
            loss = variable * (RANK + 1)
        tape = hvd.DistributedGradientTape(plain)
        assert len(tape.watched_variables()) == 1
        tape.raw_gradient, tape.gradient = tape.gradient, types.MethodType(generic, tape)
        original = tape._allreduce_grads
        tape._allreduce_grads = lambda grads, *rest: original([2 * grads[0]], *rest)
        others = hvd.DistributedGradientTape(plain, op=hvd.Sum), plain
        return [one.gradient(loss, [variable])[0] for one in (tape, *others)]

    assert [float(one) for one in mode(step)()] == [3, 3, RANK + 1]
    assert calls == ["gradient"]


@both_modes
@pytest.mark.parametrize("passes", [1, 2])
def test_a_program_may_reduce_gradients_by_hand(mode, passes):
    variable = tf.Variable([0.0])
    optimizer = hvd.DistributedOptimizer(
        keras.optimizers.SGD(1.0), op=hvd.Sum, backward_passes_per_step=passes
    )
    optimizer.build([variable])
    function = hvd._make_allreduce_grads_fn("", "", "", hvd.Compression.none, False, hvd.Sum, 1, 0)

    def step(own):
        optimizer.apply_gradients(zip(optimizer._allreduce([own], [variable]), [variable]))
        return optimizer._allreduce_grads([None, own]), function([own])

    step = mode(step)
    for _ in range(passes):
        (nothing, first), (second,) = step(tf.constant([RANK + 1.0]))
    assert nothing is None and first == second == 3
    assert variable == -3 * passes


def test_an_optimizer_for_sessions_reduces_gradients_without_their_variables():
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        optimizer = hvd.DistributedOptimizer(tf.compat.v1.train.GradientDescentOptimizer(1))
        rows = tf.IndexedSlices(tf.constant([2.0]), tf.constant([RANK]), tf.constant([2]))
        reduced = optimizer._allreduce_grads([tf.constant(RANK + 1.0), rows])
        dense, sparse = session.run(list(map(tf.convert_to_tensor, reduced)))
    assert isinstance(optimizer, hvd._DistributedOptimizer)
    assert (dense, sparse.tolist()) == (1.5, [1, 1])
