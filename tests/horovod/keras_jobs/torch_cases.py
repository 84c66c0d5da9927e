"""Gradients of Keras on PyTorch that leave during the backward pass, on two ranks."""

import horovod.keras as hvd
import horovod.torch
import numpy as np
import pytest
import torch
from keras_support import (
    BATCH,
    RANK,
    SentBytes,
    assert_same_on_all_ranks,
    assert_trained_like,
    data,
    flat,
    keras,
)
from tersum.horovod._host.sources import Source

SGD = keras.optimizers.SGD
FEEDBACK = hvd.Compression.spec("randomk:ratio=0.25+ef")
X, Y = (keras.ops.convert_to_tensor(part).split(BATCH) for part in data(RANK))


class Gated(keras.Model):
    """Only its last kernel is compressed, so that has a bucket of its own."""

    def __init__(self, wrap=lambda optimizer: optimizer, compression=FEEDBACK, **options):
        super().__init__(name="gated")  # The random numbers of a compressor depend on the names.
        keras.utils.set_random_seed(0)
        self.first = keras.layers.Dense(8, use_bias=False, name="first")
        self.last = keras.layers.Dense(512, use_bias=False, name="last")
        self.compile(
            wrap(hvd.DistributedOptimizer(SGD(0.5), compression=compression, **options)), "mse"
        )
        self.sent = SentBytes(self.optimizer)
        self(X[0])

    def call(self, x):
        hidden = self.first(x)
        if hidden.requires_grad:
            hidden.register_hook(lambda _: self.sent.wait())
        return torch.sin(self.last(hidden)).mean(-1, keepdim=True)

    def backward(self, step, factor=1.0):
        (factor * (self(X[step]) - Y[step]).square().mean()).backward()

    def gradients(self):
        return [variable.value.grad for variable in self.trainable_variables]

    def finish(self, gradients):
        with torch.no_grad():
            self.optimizer.apply(gradients, self.trainable_variables)

    def step(self, step, change=lambda gradients, step: None, is_late=False):
        """With `is_late`, apply() gets copies, so that nothing counts as having left early."""
        self.zero_grad()
        self.backward(step)
        gradients = self.gradients()
        change(gradients, step)
        self.finish([g if g is None or not is_late else g.clone() for g in gradients])


def late(steps, change=lambda gradients, step: None, **options):
    """Returns a model that has trained without sending anything early."""
    reference = Gated(**options)
    for step in range(steps):
        reference.step(step, change, is_late=True)
    return reference


@pytest.mark.parametrize("way", ["plain", "passes", "scaled"])
def test_the_last_layer_leaves_fit_before_the_first_has_its_gradient(way):
    passes = 2 if way == "passes" else 1
    wrap = keras.mixed_precision.LossScaleOptimizer if way == "scaled" else lambda inner: inner
    model = Gated(wrap, backward_passes_per_step=passes)
    for step in range(6):
        if step >= passes and (step + 1) % passes == 0:
            model.sent.watching(lambda step=step: model.train_on_batch(X[step], Y[step]))
        else:
            model.train_on_batch(X[step], Y[step])
    assert_trained_like(model, late(6, backward_passes_per_step=passes), 1e-6)
    assert model.optimizer.statistics()["steps"] == 6 // passes


def test_a_loop_that_adds_backward_passes_up_sends_the_last_one_early():
    def trained(is_late):
        model = Gated()
        for step in range(4):
            model.zero_grad()
            model.backward(step)
            if step < 2 or is_late:
                model.backward(step + 1)
            else:
                model.sent.watching(lambda step=step: model.backward(step + 1))
            model.finish([g.clone() if is_late else g for g in model.gradients()])
        return model

    assert_trained_like(trained(False), trained(True), 0)


def test_a_gan_sends_early_only_the_pass_that_it_applies():
    model = Gated()
    for step in range(5):
        if step < 2:
            model.step(step)
        else:
            model.sent.watching(lambda step=step: model.step(step))
        model.zero_grad()
        model.backward(5, factor=-100.0)  # The generator's pass goes through it.
    assert_trained_like(model, late(5), 0)


def replace(gradients, value):
    gradients[1] = value


CHANGES = {
    "clipped": lambda g: [one.clamp_(-1e-4, 1e-4) for one in g],
    "by_norm": lambda g: torch._foreach_mul_(g, 0.5),
    "through_data": lambda g: g[1].data.mul_(3),
    "through_numpy": lambda g: g[1].detach().numpy().fill(0.01),
    "replaced": lambda g: replace(g, torch.ones(8, 512)),
    "by_an_array": lambda g: replace(g, np.ones((8, 512), "float32")),
    "dropped": lambda g: replace(g, None),
    "only_read": lambda g: float(g[1].norm()),
}


@pytest.mark.parametrize("ranks", [[0, 1], [1]], ids=["all", "one"])
@pytest.mark.parametrize("kind", CHANGES)
def test_a_gradient_that_changes_after_it_has_left_is_applied_as_changed(kind, ranks):
    def change(gradients, step):
        if step == 2 and RANK in ranks:
            CHANGES[kind](gradients)

    def of_reference(gradients, step):
        change(gradients, step)
        gradients[:] = [g if g is None else torch.as_tensor(g) for g in gradients]

    model = Gated()
    for step in range(5):
        if step in (0, 3):
            model.step(step, change)
        else:
            model.sent.watching(lambda step=step: model.step(step, change))
    assert_trained_like(model, late(5, of_reference), 0)


def test_a_loop_that_always_clips_sees_its_own_gradients_and_soon_sends_them_once():
    model, alone, totals = Gated(), Gated(), []

    def clip(gradients, step):
        alone.set_weights(model.get_weights())
        alone.zero_grad()
        alone.backward(step)
        assert all(map(torch.equal, gradients, alone.gradients()))
        torch.nn.utils.clip_grad_value_(model.parameters(), 1e-4)

    for step in range(5):
        model.step(step, clip)
        totals.append(model.sent.total())
    assert np.diff(totals)[2:].max() < 1.2 * totals[0]
    assert_trained_like(model, late(5, lambda g, _: [one.clamp_(-1e-4, 1e-4) for one in g]), 0)


def test_gradients_that_live_in_a_buffer_of_the_programs_are_applied_as_changed():
    model, buffer = Gated(), torch.zeros(8 * 512)
    kernel = model.last.kernel.value
    kernel.grad = buffer.data.view(8, 512)
    for step in range(4):
        model.first.kernel.value.grad = None
        buffer.zero_()
        model.backward(step)
        buffer.mul_(3)
        model.finish(model.gradients())
    assert_trained_like(model, late(4, lambda g, _: g[1].mul_(3)), 0)


def test_a_gradient_whose_memory_a_hook_has_kept_is_applied_as_changed():
    model, kept = Gated(), []
    model.last.kernel.value.register_hook(lambda gradient: kept.append(gradient.data))
    for step in range(4):
        model.step(step, lambda *_: kept.pop().mul_(3))
    assert_trained_like(model, late(4, lambda g, _: g[1].mul_(3)), 0)


def test_gradients_need_not_come_from_grad():
    model = Gated()
    for step in range(5):
        if step in (2, 3):
            tensors = [variable.value for variable in model.trainable_variables]
            model.finish(torch.autograd.grad((model(X[step]) - Y[step]).square().mean(), tensors))
        else:
            model.step(step)
    assert_trained_like(model, late(5), 0)


@pytest.mark.parametrize("ranks", [[0, 1], [0]], ids=["all", "one"])
def test_a_backward_pass_that_nobody_applies_reaches_neither_weights_nor_files(ranks, tmp_path):
    model, path = Gated(), hvd.broadcast_object(tmp_path) / "model.weights.h5"
    for step in range(2):
        model.step(step)
    model.zero_grad()
    if RANK in ranks:
        model.backward(5, factor=100.0)
    if RANK == 0:
        model.save_weights(path)
    hvd.allgather_object(None)
    resumed = Gated()
    resumed.optimizer.build(resumed.trainable_variables)
    resumed.load_weights(path)
    for each in model, resumed:
        for step in range(2, 5):
            each.step(step)
        assert_trained_like(each, late(5), 0)


def test_an_overflow_behind_the_first_bucket_leaves_the_residuals_alone():
    model = Gated(keras.mixed_precision.LossScaleOptimizer)
    model.train_on_batch(X[0], Y[0])
    hook = model.first.kernel.value.register_hook(lambda g: g * (np.inf if RANK else 1))
    before = flat(model)
    model.sent.watching(lambda: model.train_on_batch(X[5], Y[5]))
    assert flat(model).tobytes() == before.tobytes()
    hook.remove()
    for step in range(1, 5):
        model.train_on_batch(X[step], Y[step])
    assert_trained_like(model, late(5), 1e-6)


def test_a_rank_may_join_and_then_train_again():
    def trained(is_late):
        model = Gated()
        for step in range(2 + 2 * RANK):
            model.step(step, is_late=is_late)
        assert horovod.torch.join() == 1
        hvd.broadcast_variables(model.variables, 1)
        for step in 4, 5:
            model.step(step, is_late=is_late)
        return model

    assert_trained_like(trained(False), trained(True), 0)


def test_a_replaced_optimizer_sends_nothing_more():
    model = Gated()
    for step in range(2):
        model.step(step)
    old, total = model.optimizer, model.sent.total()
    model.compile(hvd.DistributedOptimizer(SGD(0.5)), "mse")
    for step in range(2, 5):
        model.step(step)
    assert_same_on_all_ranks(flat(model))
    assert old.statistics()["sent_bytes"] == total


@pytest.mark.skipif(torch.cuda.is_available(), reason="the library can use this GPU")
def test_a_gpu_that_the_library_cannot_use_leaves_the_way_through_the_host(monkeypatch):
    reference, model = late(3), Gated()
    always = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(Source, "on_device", always, raising=False)
    with pytest.warns(UserWarning, match="gradients on GPUs go through host memory"):
        model.step(0)
    for step in 1, 2:
        model.sent.watching(lambda step=step: model.step(step))
    assert_trained_like(model, reference, 0)


def test_a_process_set_of_one_rank_trains_alone():
    sets = [hvd.add_process_set([rank]) for rank in range(2)]
    model, reference = Gated(process_set=sets[RANK]), Gated()
    reference.compile(SGD(0.5), "mse")
    for step in range(3):
        model.step(step)
        reference.step(step)
    assert flat(model).tobytes() == flat(reference).tobytes()
    for one in sets:
        hvd.remove_process_set(one)
