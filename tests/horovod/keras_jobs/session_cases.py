"""Programs for tf.compat.v1, on two ranks. Their sessions have one inter-op thread."""

import os
import subprocess
import sys

import horovod.tensorflow as hvd
import numpy as np
import pytest
import tensorflow.compat.v1 as tf
from keras_support import BATCH, RANK, STEPS, assert_same_on_all_ranks, data

CONFIG = tf.ConfigProto(inter_op_parallelism_threads=1, use_per_session_threads=True)


@pytest.fixture(autouse=True)
def graph():
    with tf.Graph().as_default():
        yield


@pytest.fixture
def old_control_flow():
    tf.disable_control_flow_v2()
    yield
    tf.enable_control_flow_v2()


def trained(train, samples, batch, seed=0, is_resource=True, hooks=()):
    """Returns the weights and the global step. train(loss, step) gives the training operation."""
    random = np.random.default_rng(seed)
    with tf.Graph().as_default():
        table, kernel, unused = (
            tf.Variable(random.normal(size=shape).astype("float32"), use_resource=is_resource)
            for shape in ([20, 4], [4, 1], [2])
        )
        x, y = tf.placeholder(tf.int32, [None, 3]), tf.placeholder(tf.float32, [None, 1])
        loss = tf.reduce_mean((tf.reduce_sum(tf.gather(table, x), 1) @ kernel - y) ** 2)
        step = tf.train.get_or_create_global_step()
        operation = train(loss, step)
        with tf.train.MonitoredTrainingSession(hooks=list(hooks), config=CONFIG) as session:
            for start in range(0, len(samples[0]), batch):
                parts = [part[start : start + batch] for part in samples]
                session.run(operation, dict(zip((x, y), parts)))
            *weights, count = session.run([table, kernel, unused, step])
    return np.concatenate([weight.ravel() for weight in weights]), count


@pytest.mark.parametrize(("passes", "is_resource"), [(1, True), (2, True), (1, False), (2, False)])
def test_a_session_trains_like_one_process(passes, is_resource, request):
    if not is_resource:
        request.getfixturevalue("old_control_flow")

    def distributed(loss, step):
        return hvd.DistributedOptimizer(
            tf.train.MomentumOptimizer(0.01, 0.9),
            backward_passes_per_step=passes,
            average_aggregated_gradients=True,
        ).minimize(loss, step)

    hooks = [hvd.BroadcastGlobalVariablesHook(0)]
    weights, count = trained(distributed, data(RANK, True), BATCH, RANK, is_resource, hooks)
    plain = tf.train.MomentumOptimizer(0.01, 0.9).minimize
    expected, _ = trained(plain, data(None, True), 2 * BATCH * passes)
    assert_same_on_all_ranks(weights)
    np.testing.assert_allclose(weights, expected, atol=1e-5)
    assert count == STEPS


def saving(folder, steps, spec="topk:ratio=0.05+ef"):
    """Returns the weights after these steps. Rank 0 resumes from `folder`, and saves in it."""
    with tf.Graph().as_default():
        weights, slope = tf.Variable(tf.zeros(4096), name="w"), tf.placeholder(tf.float32, [4096])
        plain, compression = tf.train.GradientDescentOptimizer(1.0), hvd.Compression.spec(spec)
        optimizer = hvd.DistributedOptimizer(plain, compression=compression)
        train = optimizer.minimize(weights * slope, tf.train.get_or_create_global_step())
        with tf.train.MonitoredTrainingSession(
            checkpoint_dir=str(folder) if folder and RANK == 0 else None,
            scaffold=tf.train.Scaffold(saver=tf.train.Saver(tf.global_variables(), max_to_keep=2)),
            hooks=[hvd.BroadcastGlobalVariablesHook(0)],
            save_checkpoint_steps=1,
            save_summaries_steps=None,
            log_step_count_steps=None,
            config=CONFIG,
        ) as session:
            for step in steps:
                session.run(train, {slope: np.random.default_rng([RANK, step]).normal(size=4096)})
            return session.run(weights)


def test_a_saver_keeps_the_residuals_as_long_as_their_checkpoint(tmp_path):
    expected = saving(None, range(6))
    saving(tmp_path, range(4))
    if RANK == 0:
        names = sorted(path.name for path in tmp_path.glob("*tersum*"))
        assert names == [f"model.ckpt-{step}.tersum_residuals" for step in (3, 4)]
        assert set(dict(tf.train.list_variables(str(tmp_path)))) == {"w", "global_step"}
    assert saving(tmp_path, range(4, 6)).tobytes() == expected.tobytes()


def test_a_checkpoint_without_residuals_opens_and_the_resume_says_so(tmp_path, recwarn):
    saving(tmp_path, range(2), "preset:lean")
    saving(tmp_path, [2], "preset:lean")
    assert not list(tmp_path.glob("*tersum*"))
    assert_same_on_all_ranks(saving(tmp_path, [3]))
    assert sum("without the residuals" in str(one.message) for one in recwarn) == (RANK == 0)


IMPORTING = """
import sys, numpy as np, tensorflow.compat.v1 as tf, horovod.tensorflow as hvd
hvd.init()
with tf.Graph().as_default(), tf.Session() as session:
    tf.train.import_meta_graph(sys.argv[1] + ".meta").restore(session, sys.argv[1])
    for _ in range(2):  # The second time, this process has nodes of its own.
        try:
            session.run(tf.get_collection("train_op")[0], {"Placeholder:0": np.ones(4096)})
        except tf.errors.InvalidArgumentError as error:
            print("another process has built this graph" in error.message)
        own = tf.Variable(0.0)
        hvd.DistributedOptimizer(tf.train.GradientDescentOptimizer(1.0)).minimize(own * own)
"""


def test_training_from_an_imported_graph_is_refused(tmp_path):
    saving(tmp_path, [0])
    if RANK == 0:
        command = [sys.executable, "-m", "tersum.horovod", str(tmp_path / "importing.py")]
        (tmp_path / "importing.py").write_text(IMPORTING)
        alone = {k: v for k, v in os.environ.items() if not k.startswith(("TERSUM_", "HOROVOD_"))}
        alone |= {"TERSUM_RANK": "0", "TERSUM_SIZE": "1"}
        path = tf.train.latest_checkpoint(str(tmp_path))
        assert subprocess.check_output([*command, path], env=alone).split() == [b"True"] * 2
    hvd.allgather_object(None)


def test_gradients_that_the_program_computes_are_averaged():
    variable = tf.Variable(0.0)
    optimizer = hvd.DistributedOptimizer(tf.train.GradientDescentOptimizer(1.0))
    train = optimizer.apply_gradients(zip(tf.gradients(variable * RANK, [variable]), [variable]))
    with tf.Session(config=CONFIG) as session:
        session.run(variable.initializer)
        session.run(train)
        assert session.run(variable) == -0.5


@pytest.mark.parametrize("place", ["inside", "outside"])
def test_tiny_gradients_travel_in_fp16_with_the_loss_scale(place):
    def scaler(optimizer):
        return tf.mixed_precision.MixedPrecisionLossScaleOptimizer(optimizer, "dynamic")

    variable, plain = tf.Variable(tf.zeros(4)), tf.train.GradientDescentOptimizer(1e8)
    optimizer = scaler(plain) if place == "inside" else plain
    optimizer = hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.fp16)
    optimizer = optimizer if place == "inside" else scaler(optimizer)
    step = optimizer.minimize(tf.reduce_sum(variable * (RANK + 1) * 1e-8), var_list=[variable])
    with tf.Session(config=CONFIG) as session:
        session.run(tf.global_variables_initializer())
        session.run(step)
        np.testing.assert_allclose(session.run(variable), -1.5, rtol=2e-3)


def test_two_optimizers_run_together_or_apart():
    variables, gradients = [tf.Variable(0.0), tf.Variable(0.0)], []
    for index, variable in enumerate(variables):
        square = tf.random.uniform([500, 500] if index == RANK else [1, 1])
        factor = 100.0**index + 0 * tf.reduce_sum(square @ square)
        optimizer = hvd.DistributedOptimizer(tf.train.GradientDescentOptimizer(1.0))
        gradients.append(optimizer.compute_gradients(variable * factor, [variable])[0][0])
    with tf.Session(config=CONFIG) as session:
        session.run(tf.global_variables_initializer())
        for _ in range(3):
            assert session.run(gradients) == [1, 100]
        assert session.run(gradients[1]) == 100


def test_a_session_broadcasts_and_knows_the_job():
    variable = tf.Variable(float(RANK))
    with tf.Session(config=CONFIG) as session:
        session.run(variable.initializer)
        session.run(hvd.broadcast_global_variables(1))
        assert session.run([variable, hvd.size_op(), hvd.rank_op()]) == [1, 2, RANK]
        assert hvd.broadcast_object({"rank": RANK}, 1, session) == {"rank": 1}
        assert hvd.broadcast_object_fn(0, session)(RANK) == 0


def test_a_graph_may_be_built_before_the_job_starts():
    hvd.shutdown()
    results = [hvd.size_op(), hvd.allreduce(tf.cast(hvd.rank_op(), tf.float32))]
    hvd.init()
    with tf.Session(config=CONFIG) as session:
        assert session.run(results) == [2, 0.5]


def test_a_session_runs_calls_in_different_orders_and_in_functions():
    double = tf.function(lambda x: hvd.allreduce(x, op=hvd.Sum))
    numbers = range(20)[:: 1 - 2 * RANK]
    results = {n: hvd.allreduce(float(n), name=f"part_{n}") for n in numbers}
    results.update({n: double(tf.constant(n / 2)) for n in (20, 21)})
    with tf.Session(config=CONFIG) as session:
        assert session.run(results) == {n: n for n in range(22)}


def test_the_iterations_of_an_old_loop_do_not_mix(old_control_flow):
    x = tf.range(12.0)
    results = tf.map_fn(hvd.allreduce, x + 2 * RANK, parallel_iterations=10)
    gradients = tf.gradients(results * tf.range(12.0), x)[0]
    with tf.Session() as session:
        np.testing.assert_equal(session.run([results - 1, gradients]), [np.arange(12)] * 2)
