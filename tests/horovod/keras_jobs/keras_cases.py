"""Keras's own training loop, on two ranks. test_keras_jobs.py runs this with each backend."""

import copy
import importlib.util
import os
import sys

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BACKEND,
    BATCH,
    IS_KERAS_3,
    RANK,
    STEPS,
    SentBytes,
    assert_same_on_all_ranks,
    assert_trained_like,
    data,
    fit,
    flat,
    gate,
    keras,
    make_model,
    only_keras_3,
    only_new_keras,
    only_tensorflow,
    only_tf_keras,
    trained_alone,
)
from tersum.horovod.keras import _patches

optimizers = keras.optimizers
LossScaleOptimizer = keras.mixed_precision.LossScaleOptimizer
FEEDBACK = "topk:ratio=0.05+ef+momentum=0"


def broadcast():
    return [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]


def test_two_ranks_train_like_one_process_from_the_weights_of_rank_0():
    model = make_model(seed=RANK)
    model.compile(hvd.DistributedOptimizer(optimizers.Adam(0.01, epsilon=1e-3)), "mse")
    history = fit(model, callbacks=[*broadcast(), hvd.callbacks.MetricAverageCallback()])
    assert_trained_like(model, trained_alone(optimizers.Adam(0.01, epsilon=1e-3)))
    assert_same_on_all_ranks(history["loss"])
    assert model.optimizer.statistics()["steps"] == STEPS


@pytest.mark.skipif(BACKEND == "torch", reason="its backward pass has no such gate")
@pytest.mark.parametrize("scales", [False, True])
def test_the_last_layer_leaves_before_the_first_has_its_gradient(scales):
    compression = hvd.Compression.spec("preset:lean")
    optimizer = hvd.DistributedOptimizer(optimizers.SGD(0.01), compression=compression)
    sent = SentBytes(optimizer)

    class Gate(keras.layers.Layer):
        def call(self, x):
            return gate(x, sent.wait)

    keras.utils.set_random_seed(0)
    # Only the last kernel is compressed, so it has a bucket of its own.
    layers = keras.layers.Dense(8), Gate(), keras.layers.Dense(512, use_bias=False)
    model, (x, y) = keras.Sequential([keras.Input((3,)), *layers]), data(RANK)
    model.compile(LossScaleOptimizer(optimizer) if scales else optimizer, "mse")
    model.train_on_batch(x, y)
    for _ in range(2):
        sent.watching(lambda: model.train_on_batch(x, y))


def test_only_the_backend_is_needed():
    if BACKEND == "tensorflow":
        assert "torch" not in sys.modules
    else:
        assert importlib.util.find_spec("tensorflow") is None


WAYS = {
    "clipping": (lambda: optimizers.SGD(0.1, global_clipnorm=0.2), {}),
    "steps_per_execution": (lambda: optimizers.SGD(0.1, 0.9), {"steps_per_execution": 3}),
    "eagerly": (lambda: optimizers.SGD(0.1), {"run_eagerly": True}),
    "loss_scaling": (lambda: LossScaleOptimizer(optimizers.SGD(0.1)), {}),
}
if IS_KERAS_3:
    WAYS["accumulation"] = lambda: optimizers.SGD(0.1, gradient_accumulation_steps=2), {}
else:
    WAYS["legacy"] = lambda: optimizers.legacy.SGD(0.1, 0.9, clipnorm=0.2), {}
    WAYS["legacy_scaling"] = lambda: LossScaleOptimizer(optimizers.legacy.SGD(0.1)), {}


@pytest.mark.parametrize("way", WAYS)
def test_each_way_of_fit_averages_once(way):
    make_optimizer, options = WAYS[way]
    model = make_model()
    model.compile(hvd.DistributedOptimizer(make_optimizer()), "mse", **options)
    fit(model)
    assert_trained_like(model, trained_alone(make_optimizer(), **options))
    assert model.optimizer.statistics()["steps"] == STEPS


@pytest.mark.parametrize("passes", [1, 2])
def test_embeddings_train_like_one_process(passes):
    model = make_model(embeds=True)
    options = {"backward_passes_per_step": passes, "average_aggregated_gradients": True}
    model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.1), **options), "mse")
    fit(model, data(RANK, embeds=True))
    assert_trained_like(model, trained_alone(optimizers.SGD(0.1), True, 2 * BATCH * passes))
    assert model.optimizer.statistics()["steps"] == STEPS // passes


@only_keras_3
def test_accumulated_passes_are_one_step_of_adam_under_loss_scaling():
    model, options = make_model(), {"average_aggregated_gradients": True}
    inner = optimizers.Adam(0.01, epsilon=1e-3)
    inner = hvd.DistributedOptimizer(inner, backward_passes_per_step=3, **options)
    model.compile(LossScaleOptimizer(inner), "mse")
    fit(model)
    assert_trained_like(model, trained_alone(optimizers.Adam(0.01, epsilon=1e-3), batch=6 * BATCH))


@pytest.mark.parametrize("spec", ["preset:lean", FEEDBACK, "fp16"])
def test_compressed_replicas_have_the_same_bits_and_learn(spec):
    compression = hvd.Compression.fp16 if spec == "fp16" else hvd.Compression.spec(spec)
    model = make_model(width=128)
    model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.02), compression=compression), "mse")
    before = model.test_on_batch(*data())
    fit(model, epochs=4)
    assert_same_on_all_ranks(flat(model))
    counters = model.optimizer.statistics()
    assert counters["sent_bytes"] < counters["dense_bytes"] * (0.6 if spec == "fp16" else 0.25)
    assert model.test_on_batch(*data(), return_dict=True)["loss"] < 0.9 * before


def test_a_compressors_momentum_does_not_count_twice():
    compression = hvd.Compression.spec("fp16+ef+momentum=0.9")
    model = make_model()
    optimizer = hvd.DistributedOptimizer(optimizers.SGD(0.02, 0.9), compression=compression)
    model.compile(optimizer, "mse")
    fit(model)
    assert_trained_like(model, trained_alone(optimizers.SGD(0.02, 0.9)), 2e-4)
    model.compile(hvd.DistributedOptimizer(optimizers.Adam(), compression=compression), "mse")
    with pytest.raises(Exception, match="the compressor applies a momentum of 0.9"):
        fit(model)


@pytest.mark.parametrize("place", ["inside", "outside", "by_compile"])
def test_all_ranks_skip_the_step_in_which_one_overflows(place):
    compression = hvd.Compression.spec("randomk:ratio=0.1+ef")
    keras.mixed_precision.set_global_policy("mixed_float16" if place == "by_compile" else "float32")
    model = make_model()
    keras.mixed_precision.set_global_policy("float32")
    optimizer = optimizers.SGD(0.01)
    if place == "inside":
        optimizer = LossScaleOptimizer(optimizer)
    optimizer = hvd.DistributedOptimizer(optimizer, compression=compression)
    model.compile(LossScaleOptimizer(optimizer) if place == "outside" else optimizer, "mse")
    x, y = data(RANK)
    before = flat(model)
    model.train_on_batch(x[:BATCH], y[:BATCH] * np.float32(1e36 if RANK == 1 else 1))
    assert flat(model).tobytes() == before.tobytes()
    fit(model)
    assert_same_on_all_ranks(flat(model))
    assert flat(model).tobytes() != before.tobytes()


def test_residuals_follow_the_loss_scale():
    def trained(wrap):
        model, compression = make_model(), hvd.Compression.spec(FEEDBACK)
        optimizer = hvd.DistributedOptimizer(optimizers.SGD(0.1), compression=compression)
        model.compile(wrap(optimizer), "mse")
        fit(model)
        return model

    scaled = trained(lambda inner: LossScaleOptimizer(inner, dynamic_growth_steps=1))
    assert_trained_like(scaled, trained(lambda inner: inner), 1e-6)


@only_new_keras
def test_several_optimizers_in_one_are_averaged_or_refused():
    def several(wrap=lambda optimizer: optimizer):
        kinds = {".*bias": wrap(optimizers.SGD(0.3))}
        return optimizers.MultiOptimizer(optimizers.OptimizerMap(wrap(optimizers.SGD(0.1)), kinds))

    reference = trained_alone(several())
    for optimizer in hvd.DistributedOptimizer(several()), several(hvd.DistributedOptimizer):
        model = make_model()
        model.compile(optimizer, "mse")
        fit(model)
        assert_trained_like(model, reference)
    with pytest.raises(ValueError, match="pass the MultiOptimizer to DistributedOptimizer"):
        LossScaleOptimizer(several(hvd.DistributedOptimizer))


@only_keras_3
def test_a_loop_may_apply_some_gradients_and_accumulate_them():
    first, second = (keras.Variable(np.zeros(2, "float32")) for _ in range(2))
    optimizer = hvd.DistributedOptimizer(optimizers.SGD(1.0), backward_passes_per_step=2)
    optimizer.build([first, second])
    own = keras.ops.full((2,), RANK + 1.0)
    for _ in range(2):
        assert first.numpy().tolist() == [0, 0]
        optimizer.apply([own, None])
    for _ in range(2):
        optimizer.apply_gradients([(2 * own, second)])
    assert (first.numpy().tolist(), second.numpy().tolist()) == ([-3, -3], [-6, -6])


def test_unfreezing_and_compiling_again_trains_like_one_process():
    model, reference = make_model(), make_model()
    for is_trainable in False, True:
        for each in model, reference:
            each.get_layer("b").trainable = is_trainable
        model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.1)), "mse")
        reference.compile(optimizers.SGD(0.1), "mse")
        fit(model)
        fit(reference, data(), 2 * BATCH)
    assert_trained_like(model, reference)


@pytest.mark.parametrize("is_new", [False, True])
def test_an_optimizer_that_is_wrapped_after_training_averages(is_new):
    model, reference = make_model(), make_model()
    for each in model, reference:
        each.compile(optimizers.SGD(0.05, 0.9), "mse")
        fit(each, data(0))
    if is_new:
        model.optimizer = optimizers.SGD(0.02)
        model.optimizer.build(model.trainable_variables)
        reference.compile(optimizers.SGD(0.02), "mse")
    model.optimizer = hvd.DistributedOptimizer(model.optimizer)
    fit(model)
    fit(reference, data(), 2 * BATCH)
    assert_trained_like(model, reference)


def test_training_without_a_distributed_optimizer_is_refused():
    model = make_model()
    model.compile(hvd.DistributedOptimizer(optimizers.SGD()), "mse")
    model.compile("sgd", "mse")
    with pytest.warns(UserWarning, match="has no DistributedOptimizer"):
        with pytest.raises(RuntimeError, match="nothing averages its gradient"):
            fit(model, callbacks=broadcast())


def test_an_update_step_of_the_programs_own_is_refused():
    model, optimizer = make_model(), hvd.DistributedOptimizer(optimizers.SGD())
    optimizer.build(model.trainable_variables)
    bias = model.trainable_variables[-1]
    with pytest.raises(ValueError, match="does not average its gradient"):
        optimizer.update_step(bias + RANK, bias, *[0.1] * IS_KERAS_3)


def test_variables_in_different_orders_are_refused():
    biases = [layer.bias for layer in make_model().layers[:2]]
    optimizer = hvd.DistributedOptimizer(optimizers.SGD())
    optimizer.build(biases)
    pairs = [(bias + 1, bias) for bias in biases]
    with pytest.raises(Exception, match="rank 0 and rank 1 list their variables in different"):
        optimizer.apply_gradients(pairs[::-1] if RANK else pairs)
    optimizer.apply_gradients(pairs)


@keras.utils.register_keras_serializable("cases")
class OwnOptimizer(optimizers.SGD):
    pass


SAVED = {
    "adam": lambda: optimizers.Adam(0.01, epsilon=1e-3),
    "own": lambda: OwnOptimizer(0.05, 0.9),
}
SAVED["scaled"] = lambda: LossScaleOptimizer(optimizers.SGD(0.05, 0.9))


@pytest.mark.parametrize("kind", SAVED)
def test_a_job_resumes_from_a_file_that_only_rank_0_loads(kind, tmp_path):
    model, path = make_model(), str(tmp_path / "model.keras")
    model.compile(hvd.DistributedOptimizer(SAVED[kind]()), "mse")
    fit(model)
    model.save(path)
    if RANK == 0:
        resumed = hvd.load_model(path)
    else:
        resumed = make_model(seed=5)
        resumed.compile(hvd.DistributedOptimizer(SAVED[kind]()), "mse")
    fit(resumed, callbacks=broadcast())
    fit(model)
    assert_trained_like(resumed, model)


@only_tf_keras
@pytest.mark.parametrize("name", ["model.h5", "saved_model", "saved_with_xla"])
def test_the_older_formats_load_with_a_distributed_optimizer(name, tmp_path):
    model, optimizer = make_model(), optimizers.legacy.SGD(0.05)
    if name == "saved_with_xla":
        optimizer = optimizers.SGD(0.05)
        optimizer.jit_compile = True  # as on a GPU
    model.compile(hvd.DistributedOptimizer(optimizer), "mse")
    fit(model)
    model.save(str(tmp_path / name))
    resumed = hvd.load_model(str(tmp_path / name))
    fit(resumed)
    fit(model)
    assert_trained_like(resumed, model)


COPIES = {"config": lambda original: type(original).from_config(original.get_config())}
if IS_KERAS_3:  # tf-keras cannot copy its optimizers.
    COPIES.update(deep=copy.deepcopy, shallow=copy.copy)


@pytest.mark.parametrize("way", COPIES)
def test_a_copy_of_a_distributed_optimizer_averages(way):
    original, model = hvd.DistributedOptimizer(optimizers.SGD(0.1)), make_model()
    model.compile(COPIES[way](original), "mse")
    fit(model)
    assert_trained_like(model, trained_alone(optimizers.SGD(0.1)))


def test_a_local_layer_stays_local_and_the_rest_is_shared():
    model = make_model(seed=RANK)
    optimizer = optimizers.Adam(0.01)
    model.compile(hvd.PartialDistributedOptimizer(optimizer, local_layers=model.layers[0]), "mse")
    fit(model, callbacks=broadcast())
    local, _, *shared = model.get_weights()
    assert not np.allclose(*hvd.allgather_object(local), atol=0.1)
    assert_same_on_all_ranks(np.concatenate([weight.ravel() for weight in shared]))


def test_different_shapes_fail_on_all_ranks_with_their_numbers():
    model = make_model(width=8 + RANK)
    model.compile(hvd.DistributedOptimizer(optimizers.SGD()), "mse")
    with pytest.raises(Exception, match=r"(?s)same shapes.*113 elements.*rank 0.*136 elem.*rank 1"):
        fit(model)


@pytest.mark.skipif(BACKEND == "jax", reason="JAX can call the host from XLA")
def test_xla_is_refused_if_it_is_asked_for():
    with pytest.raises(ValueError, match="pass jit_compile=False"):
        make_model().compile(hvd.DistributedOptimizer(optimizers.SGD()), "mse", jit_compile=True)


@only_keras_3
@only_tensorflow
def test_xla_is_turned_off_if_keras_chooses_it(monkeypatch, capfd):
    model = make_model()
    monkeypatch.setattr(keras.Model, "_resolve_auto_jit_compile", lambda _: True)  # as on a GPU
    _patches._say_that_xla_is_off.cache_clear()  # An earlier case may have caused the line.
    for _ in range(2):
        model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.1)), "mse")
    fit(model)
    assert_same_on_all_ranks(flat(model))
    assert capfd.readouterr().err.count("XLA is turned off") == (RANK == 0)


def test_the_rate_warms_up_and_follows_its_schedule_with_corrected_momentum():
    rates, model = [], make_model()
    model.compile(hvd.DistributedOptimizer(optimizers.SGD(1.0, 0.9)), "mse")

    class Note(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            rates.append(self.model.optimizer.get_config()["learning_rate"])

    warmup = hvd.callbacks.LearningRateWarmupCallback(0.012, warmup_epochs=1)
    schedule = hvd.callbacks.LearningRateScheduleCallback(0.012, 0.5, start_epoch=1)
    fit(model, epochs=3, callbacks=[warmup, schedule, Note()])
    expected = [*np.arange(7, 13) / 1000, *[0.012] * STEPS, *[0.006] * STEPS]
    np.testing.assert_allclose(rates, expected, rtol=1e-5)

    # The correction gives the momentum that PyTorch has: a sum of gradients, times today's rate.
    reference, (x, y) = make_model(), data()
    reference.compile(optimizers.SGD(1.0), "mse")
    velocities = [0] * len(reference.get_weights())
    for step, rate in enumerate(expected):
        before, rows = reference.get_weights(), slice(step % STEPS * 8, step % STEPS * 8 + 8)
        reference.train_on_batch(x[rows], y[rows])
        gradients = [old - new for old, new in zip(before, reference.get_weights())]
        velocities = [0.9 * velocity + g for velocity, g in zip(velocities, gradients)]
        reference.set_weights([w - rate * velocity for w, velocity in zip(before, velocities)])
    assert_trained_like(model, reference)


def test_collectives_take_numbers_and_arrays():
    def plain(tensor):
        return (keras.ops.convert_to_numpy(tensor) if IS_KERAS_3 else tensor.numpy()).tolist()

    assert plain(hvd.allreduce([RANK, 2.0])) == [0.5, 2]
    assert plain(hvd.allreduce(RANK + 1.0, op=hvd.Sum, compression=hvd.Compression.fp16)) == 3
    assert plain(hvd.broadcast(RANK + 5, 1, name="epoch")) == 6
    assert plain(hvd.allgather([RANK] * (RANK + 1))) == [0, 1, 1]
    assert plain(hvd.reducescatter(np.array([1.0, 2.0], "f") * RANK)) == [[0.5], [1]][RANK]
    assert hvd.broadcast_object({"rank": RANK}, 1) == {"rank": 1}


def test_what_is_not_built_says_so():
    for call in hvd.elastic.run, hvd.elastic.CommitStateCallback:
        with pytest.raises(NotImplementedError, match="Tersum does not support"):
            call(0)


@pytest.mark.skipif("TERSUM_COMPRESSOR" not in os.environ, reason="another job has the variables")
def test_the_variables_choose_the_compressor_by_name():
    model = make_model(width=256)
    model.compile(hvd.DistributedOptimizer(optimizers.SGD(0.01)), "mse")
    fit(model)
    assert_same_on_all_ranks(flat(model))
    counters = model.optimizer.statistics()
    assert counters["sent_bytes"] / counters["dense_bytes"] == pytest.approx(0.5, abs=0.03)


@only_new_keras
def test_a_preset_sends_8_bits_for_muon_and_a_spec_stays():
    def sent_bytes(spec):
        model, compression = make_model(), hvd.Compression.spec(spec)
        model.compile(hvd.DistributedOptimizer(optimizers.Muon(), compression=compression), "mse")
        fit(model)
        return model.optimizer.statistics()["sent_bytes"]

    assert sent_bytes("preset:lean") == sent_bytes("preset:muon") > sent_bytes("lean:bits=4")
