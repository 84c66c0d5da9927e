"""Under jit, the gradients of tersum.jax leave while the backward pass runs."""

import contextlib
import functools
import re
import threading
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import tersum.jax as tj
from rank_processes import run_ranks
from tersum._exchange.kept import KeptExchange
from tersum.jax import _exchange

pytestmark = pytest.mark.long

NAMES = ["embed", "layer_9", "layer_10", "body", "head"]  # in the order of the forward pass
WIDTH = 96
PARTS = {"TERSUM_BUCKET_BYTES": "4096", "TERSUM_COMPRESS_MIN_BYTES": "1"}


def noise(seed, shape=(WIDTH, WIDTH)):
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32) / 8


WEIGHTS = {name: noise(index) for index, name in enumerate(NAMES)}


def gradients_of(weights, x, gate=None):
    """The first layer's gradient cannot exist before gate() has returned."""

    def stop(gradient):
        gate()
        return gradient

    same = jax.custom_vjp(lambda y: y)
    same.defvjp(lambda y: (y, None), lambda _, g: (jax.pure_callback(stop, jax.typeof(g), g),))

    def loss(weights, x):
        for name in NAMES:
            x = jnp.tanh(x @ weights[name])
            x = same(x) if gate and name == NAMES[0] else x
        return x.sum()

    return jax.grad(loss)(weights, x)


def assert_same(got, expected):
    jax.tree.map(np.testing.assert_array_equal, got, expected)


class Seen:
    """Records what the exchange is given."""

    def __init__(self):
        self.works, self.plan, self.changed = {}, [], threading.Condition()

    @contextlib.contextmanager
    def watching(self):
        submit = KeptExchange.submit

        def watched(kept, bucket, stream=None):
            work = submit(kept, bucket, stream)
            with self.changed:
                self.plan = kept.gradients
                self.works.update({self.plan[index].name: work for index in bucket})
                self.changed.notify_all()
            return work

        with mock.patch.object(KeptExchange, "submit", watched):
            yield self

    def wait_for_head(self):
        with self.changed:
            assert self.changed.wait_for(lambda: "head" in self.works, timeout=120)
        self.works["head"].wait(timeout=120)
        assert NAMES[0] not in self.works


def check_order_of_events(x):
    """The backward pass goes on only when the last layer has its average."""
    expected = tj.all_reduce(jax.jit(gradients_of)(WEIGHTS, x), "average")
    for form in "plain", "scan", "inner gradient", "inner update":
        average = tj.average_gradients()
        with Seen().watching() as seen:
            backward = functools.partial(gradients_of, gate=seen.wait_for_head)
            backward = jax.jit(backward) if form == "inner gradient" else backward
            update = jax.jit(average.update) if form == "inner update" else average.update

            def step(state, x, backward=backward, update=update):
                return update(backward(WEIGHTS, x), state)[::-1]

            if form == "scan":
                _, results = jax.lax.scan(step, average.init(None), x[None])
                results = {name: one[0] for name, one in results.items()}
            else:
                _, results = jax.jit(step)(average.init(None), x)
            jax.tree.map(
                functools.partial(np.testing.assert_allclose, atol=1e-5), results, expected
            )
        if form != "inner update":
            assert [one.name for one in sorted(seen.plan, key=lambda g: g.position)] == NAMES


def check_changed_gradients_and_overflows(x):
    """Steps that send early give the bits of those that get finished gradients."""
    for change in optax.identity(), optax.clip(0.5), optax.clip_by_global_norm(1.0):
        early, late = (tj.average_gradients("topk:ratio=0.1+ef", momentum=0.5) for _ in "ab")

        @jax.jit
        def step(state, x, change=change, early=early):
            own = change.update(gradients_of(WEIGHTS, x), change.init(WEIGHTS))[0]
            return own, *early.update(own, state)

        state, other = early.init(None), late.init(None)
        for factor in 1, np.nan if tj.rank() else 1, 2:
            step(state, 3 * x)  # which is dropped
            own, results, state = step(state, factor * x)
            if np.isfinite(results["embed"]).all():
                expected, other = late.update(own, other)
                assert_same(results, expected)
        assert tj.statistics(late)["steps"] == 2


def check_odd_leaves(x):
    """Leaves of every kind can leave early, also on a mesh of one device."""
    average = tj.average_gradients("none")

    def step(x):
        last = x @ WEIGHTS["head"]
        odd = [x[:0], x[0, 0], x.astype(jnp.bfloat16), x.T, x, x, x * 1j, None]
        own = {"last": last, "odd": odd}
        return own, average.update(own, average.init(None))[0]

    for has_mesh in False, True:
        with jax.set_mesh(jax.make_mesh((1,), ("x",))) if has_mesh else contextlib.nullcontext():
            own, results = jax.jit(step)(x)
            assert_same(results, tj.all_reduce(own, "average"))


def check_failed_program(x):
    """A program fails on one rank, when its first gradients have left. Both ranks go on."""
    average, clean = (tj.average_gradients("topk:ratio=0.1+ef") for _ in "ab")
    state = average.init(None)

    def run(average, gate):
        step = jax.jit(lambda x: average.update(gradients_of(WEIGHTS, x, gate), state)[0])
        return jax.block_until_ready(step(x))

    def gate():
        seen.wait_for_head()
        assert tj.statistics(average)["sent_bytes"] > 100  # A look at them disturbs no step.
        if tj.rank() == 0:
            raise ArithmeticError("a bad batch")

    words = "rolled the step back" if tj.rank() else "a bad batch"
    with Seen().watching() as seen, pytest.raises(jax.errors.JaxRuntimeError, match=words):
        run(average, gate)
    tj.barrier()
    assert_same(run(average, lambda: None), run(clean, lambda: None))


def check_kernels_of_convolutions(rank):
    """Low rank sees (height, width, in) as rows, but a state of other shapes stays whole."""
    kernels = [{"kernel": noise(3 * rank + step, (3, 3, 32, 64))} for step in range(3)]

    def train(average, state, kernels):
        for kernel in kernels:
            result, state = jax.block_until_ready(average.update(kernel, state))
        return result, state

    for shape_of, most in (_exchange.planned_shape, 0.1), (tuple, 1):
        first, resumed = (tj.average_gradients("powersgd:rank=2+ef") for _ in "ab")
        with mock.patch.object(_exchange, "planned_shape", shape_of):
            _, state = train(first, first.init(None), kernels[:2])
        counters = tj.statistics(first)
        assert most / 10 < counters["sent_bytes"] / counters["dense_bytes"] < most
        tj.load_state_dict(resumed, tj.state_dict(first, state, all_ranks=True))
        assert_same(train(resumed, state, kernels[2:]), train(first, state, kernels[2:]))


def checks(me):
    x = noise(100 + me.rank, (8, WIDTH))
    check_order_of_events(x)
    check_changed_gradients_and_overflows(x)
    check_odd_leaves(x)
    check_failed_program(x)
    check_kernels_of_convolutions(me.rank)


def test_the_last_layer_leaves_before_the_first_has_its_gradient():
    # One job has all checks, since JAX starts slowly.
    run_ranks(checks, backend=None, environment={**PARTS, "TERSUM_CHECK_REPLICAS": "0"})


@pytest.mark.parametrize(
    ("change", "calls"), [(optax.clip(1.0), 2 * len(NAMES)), (optax.clip_by_global_norm(1.0), 1)]
)
def test_gradients_that_exist_together_are_averaged_in_place_by_one_call(change, calls):
    optimizer = optax.chain(change, tj.average_gradients())
    step = jax.jit(lambda w, x: optimizer.update(gradients_of(w, x), optimizer.init(w)))
    assert step.lower(WEIGHTS, noise(0)).as_text().count("xla_buffer_python_cpu_callback") == calls


def test_the_check_of_replicas_makes_xla_copy_no_weight():
    optimizer = optax.chain(tj.average_gradients(), optax.sgd(0.1))

    def step(weights, x):
        updates, _ = optimizer.update(gradients_of(weights, x), optimizer.init(weights), weights)
        return optax.apply_updates(weights, updates)

    text = jax.jit(step, donate_argnums=0).lower(WEIGHTS, noise(0, (8, WIDTH))).compile().as_text()
    assert not re.search(rf"f32\[{WIDTH},{WIDTH}\]\S* copy\(%?weights", text)


def test_xla_need_not_hold_the_gradients_that_have_left():
    """It would map their memory anew in each step."""
    optimizer, weights = optax.chain(tj.average_gradients(), optax.sgd(0.1)), [noise(0)] * 12

    def loss(weights, x):
        return functools.reduce(jnp.matmul, weights, x).sum()

    def step(weights, state, x):
        updates, state = optimizer.update(jax.grad(loss)(weights, x), state, weights)
        return optax.apply_updates(weights, updates), state

    arguments = weights, optimizer.init(weights), noise(0, (2, WIDTH))
    memory = jax.jit(step, donate_argnums=0).lower(*arguments).compile().memory_analysis()
    assert memory.temp_size_in_bytes < 6 * weights[0].nbytes
