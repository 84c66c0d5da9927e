"""tersum.jax between processes: collectives, gradients, refusals and failures."""

import functools
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import tersum
import tersum.jax as tj
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from linked_hosts import link_bytes, run_on_hosts
from ports import free_port
from rank_processes import run_ranks
from tersum._exchange.kept import KeptExchange
from tersum._paths import program
from tersum._xla.private import HANDLERS

ROOT = Path(__file__).parents[3]
WAIVER = {"TERSUM_CHECK_REPLICAS": "0"}  # Most of these programs have no parameters.
job = functools.partial(run_ranks, backend=None, environment=WAIVER)


def noise(seed, shape=(64, 64)):
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def assert_same(got, expected):
    assert jax.tree.structure(got) == jax.tree.structure(expected)
    for one, other in zip(jax.tree.leaves(got), jax.tree.leaves(expected)):
        np.testing.assert_array_equal(np.asarray(one), np.asarray(other), strict=True)


def odd_tree(rank):
    return {
        "layers": [{"w": noise(rank)}, None, noise(rank, (5,)).astype(jnp.bfloat16)],
        "layers.2": noise(rank + 9, (3,)).astype(np.float16),  # the same dotted path
        "scalar": noise(rank, ()),
        "empty": np.zeros((0, 3), np.float32),
    }


def mean_in_rank_order(*leaves):
    total = functools.reduce(np.add, [leaf.astype(np.float32) for leaf in leaves])
    return (total / np.float32(len(leaves))).astype(leaves[0].dtype)


def check_collectives(rank, size):
    def calls(x):
        tj.barrier()
        return [
            tj.all_reduce(x, "max"),
            tj.broadcast(x, root=1),
            tj.all_gather(x),
            tj.reduce_scatter(x),
            tj.all_to_all(x),
        ]

    every = np.arange(size * size * 2, dtype=np.int32).reshape(size, size, 2)
    expected = [every[-1], every[1], every, every.sum(0, np.int32)[[rank]], every[:, rank]]
    assert_same(calls(every[rank]), expected)
    assert_same(jax.jit(calls)(every[rank]), expected)


def check_dense_average(rank, size):
    average = tj.average_gradients()
    expected = jax.tree.map(mean_in_rank_order, *map(odd_tree, range(size)))
    own = jax.device_put(odd_tree(rank))
    result, state = average.update(own, average.init(own))
    assert_same(result, expected)
    assert_same(own, odd_tree(rank))
    assert_same(jax.jit(average.update, donate_argnums=(0, 1))(own, state)[0], expected)


def exact_results(me):
    check_collectives(me.rank, me.size)
    check_dense_average(me.rank, me.size)
    key, number = tj.broadcast((jax.random.key(me.rank), jnp.complex64(me.rank + 1j)), root=2)
    assert key == jax.random.key(2) and number == 2 + 1j

    HANDLERS.clear()  # the path of other accelerators
    jax.clear_caches()
    assert "xla_ffi_python_cpu_callback" in jax.jit(tj.all_reduce).lower(1.0).as_text()
    check_collectives(me.rank, me.size)
    check_dense_average(me.rank, me.size)


def test_results_are_exact_in_place_and_through_copies():
    job(exact_results, ranks=3)


def run_steps(optimizer, gradients):
    """All updates, from one compiled loop."""

    def step(state, gradient):
        return optimizer.update(gradient, state)[::-1]

    return jax.lax.scan(step, optimizer.init(gradients[0]), gradients)[1]


def chains(me):
    spec = "randomk:ratio=0.1+ef"
    gradients = np.round(noise(me.rank, (4, 64, 64)) * 64)  # their sums and halves are exact

    def average():
        return tj.average_gradients(spec)

    exchange = tersum.GradientExchange(tersum.jax._job.world(), {"array": gradients[0]}, spec)
    plain = gradients.copy()
    for gradient in plain:
        exchange.submit("array", gradient).wait()
    assert_same(run_steps(average(), gradients), plain)

    twice, counted = np.repeat(gradients, 2, axis=0), average()
    assert_same(run_steps(optax.MultiSteps(counted, 2), twice)[1::2], plain)
    assert (tj.statistics(counted)["steps"], tj.statistics(counted)["dropped_steps"]) == (8, 4)

    counted = average()
    seldom = optax.conditionally_mask(counted, lambda n: n % 2 == 1)
    assert_same(run_steps(optax.chain(optax.apply_every(2), seldom), twice / 2)[1::2], plain)
    assert tj.statistics(counted)["steps"] == 4

    bad = np.insert(gradients, 2, np.inf if me.rank else 1, axis=0)
    guard = functools.partial(optax.apply_if_finite, max_consecutive_errors=3)
    clean = run_steps(tj.average_gradients("sign+ef"), gradients)
    guarded = run_steps(optax.chain(tj.average_gradients("sign+ef"), guard(optax.identity())), bad)
    assert_same(guarded, np.insert(np.asarray(clean), 2, 0, axis=0))
    with pytest.warns(UserWarning, match="apply_if_finite"):
        assert_same(run_steps(guard(average()), gradients), plain)
        with pytest.raises(jax.errors.JaxRuntimeError, match="rank 1 has skipped 1 steps"):
            run_steps(guard(average()), bad).block_until_ready()


@pytest.mark.long
def test_residuals_follow_the_steps_that_optax_keeps():
    job(chains)


def clipping_and_momentum(me):
    gradients = np.repeat(noise(0)[None], 200, axis=0)
    clip = optax.clip_by_global_norm(1.0)
    wanted = noise(0) / np.linalg.norm(noise(0))

    def delivered(*chain):
        return float(np.vdot(run_steps(optax.chain(*chain), gradients).mean(0), wanted))

    spec = "topk:ratio=0.05+ef"
    assert delivered(clip, tj.average_gradients(spec)) > 0.9
    assert delivered(tj.average_gradients(spec), clip) < 0.5

    spec, gradients = "topk:ratio=0.05+ef+momentum=0.5", noise(me.rank, (6, 64, 64))
    velocities = run_steps(tj.average_gradients(spec, momentum=0), gradients)
    both = optax.chain(tj.average_gradients(spec, momentum=0.5), optax.trace(0.5))
    np.testing.assert_allclose(run_steps(both, gradients), velocities, atol=1e-5)
    with pytest.raises(jax.errors.JaxRuntimeError, match="must not be applied twice"):
        run_steps(tj.average_gradients(spec), gradients).block_until_ready()


@pytest.mark.long
def test_clipping_comes_first_and_momentum_is_applied_once():
    job(clipping_and_momentum)


def count_bytes(me):
    gradients = {"layers": [{"w": noise(me.rank, (1024, 1024)), "exact": noise(me.rank)}]}
    sent = []
    for average in (tj.average_gradients("none"), tj.average_gradients()):
        update = jax.jit(average.update)
        _, state = update(gradients, average.init(gradients))
        tj.barrier()
        before, counted = link_bytes(), tj.statistics(average)["sent_bytes"]
        for _ in range(4):
            result, state = update(gradients, state)
        tj.barrier()
        sent.append(link_bytes() - before)
        assert tj.statistics(average)["sent_bytes"] - counted == pytest.approx(sent[-1], rel=0.05)
    assert sent[1] <= sent[0] / 6
    assert_same(result["layers"][0]["exact"], mean_in_rank_order(noise(0), noise(1)))
    return jax.device_get(result)


@pytest.mark.long
def test_two_hosts_send_a_sixth_as_the_variables_say():
    variables = {
        **WAIVER,
        "TERSUM_COMPRESSOR": "preset:small",
        "TERSUM_COMPRESSOR_RULES": "layers.0.ex*=none",
    }
    assert_same(*run_on_hosts(count_bytes, backend=None, environment=variables))


def sum_inside_and_outside_the_block(me):
    @jax.jit
    def sums(own):
        with tersum.exact_sums():
            kept = tj.all_reduce(own), tj.reduce_scatter(own)
        return *kept, tj.all_reduce(own)

    own, total = noise(me.rank, (40_000,)), noise(0, (40_000,)) + noise(1, (40_000,))
    whole, part, lossy = sums(own)
    assert_same([whole, part], [total, np.split(total, 2)[me.rank]])
    assert not np.array_equal(lossy, total)


def test_a_block_keeps_sums_exact_under_the_variable():
    variables = {"TERSUM_SUM_COMPRESSOR": "preset:lean"}
    job(sum_inside_and_outside_the_block, hosts="ab", environment=variables)


def make_training():
    average = tj.average_gradients("topk:ratio=0.02+ef", momentum=0.9)
    optimizer = optax.MultiSteps(optax.chain(average, optax.sgd(0.1, 0.9)), 2)
    update = jax.jit(optimizer.update)

    def train(state, steps):
        results = []
        for step in steps:
            result, state = update({"w": noise(100 * step + tj.rank())}, state)
            results.append(result)
        return jax.device_get((results, state))

    return average, optimizer.init({"w": noise(0)}), train


def first_run(me):
    _, state, train = make_training()
    results, end = train(state, range(9))
    average, state, train = make_training()
    _, state = train(state, range(5))  # ends amid an accumulation
    own, of_all = (tj.state_dict(average, state, all_ranks) for all_ranks in (False, True))

    owing = tj.average_gradients("topk:ratio=0.5+ef")
    sent, stamp = owing.update(noise(me.rank), owing.init(None))
    owed = mean_in_rank_order(noise(0), noise(1)) - np.asarray(sent)
    return (state, own, of_all, (results[5:], end)), (tj.state_dict(owing, stamp, True), owed)


def resumed_run(me, saved):
    state, own, of_all, expected = saved[me.rank]
    average, _, train = make_training()
    tj.load_state_dict(average, None)
    without = train(state, range(5, 9))
    assert not np.array_equal(without[0][-2]["w"], expected[0][-2]["w"])
    with pytest.raises(jax.errors.JaxRuntimeError, match="call load_state_dict"):
        train(state, [5])
    for residuals in (own, of_all, [one[1] for one in saved]):
        tj.load_state_dict(average, residuals)
        tj.load_state_dict(average, tj.state_dict(average, state))
        assert_same(train(state, range(5, 9)), expected)

    with pytest.raises(tersum.InvalidArgument, match=f"saved by rank {1 - me.rank} of 2"):
        tj.load_state_dict(average, saved[1 - me.rank][1])
    own["exchange"][f"rank {me.rank} of 2"][""][-1] ^= me.rank
    tj.load_state_dict(average, own)
    with pytest.raises(
        jax.errors.JaxRuntimeError, match="damaged" if me.rank else "rank 1 cannot read"
    ):
        train(state, [5])


@pytest.mark.long
def test_a_resumed_run_gives_the_same_bits_and_other_ranks_get_what_is_owed():
    first = job(first_run)
    job(resumed_run, [run for run, _ in first])

    residuals, owed = first[0][1]
    alone = tj.average_gradients("topk:ratio=0.5+ef")
    tj.load_state_dict(alone, residuals)
    delivered = run_steps(alone, np.zeros((3, 64, 64), np.float32)).sum(0)
    np.testing.assert_allclose(delivered, owed, atol=1e-6)
    assert np.abs(owed).max() > 0.1


def failures(me):
    fails = functools.partial(pytest.raises, jax.errors.JaxRuntimeError)
    average = tj.average_gradients("preset:small")
    update, state = jax.jit(average.update), average.init(None)
    with fails(match=r"rank 0 has the leaf 'w' of float32\[2, 3\]; rank 1 .* float32\[3, 2\]"):
        jax.block_until_ready(update({"w": noise(0, (2 + me.rank, 3 - me.rank))}, state))
    tj.barrier()
    with fails(match=r"rank 0 has average_gradients.*rank 1 has all_reduce"):
        jax.block_until_ready(tj.all_reduce(1) if me.rank else update(noise(0), state))
    late = jax.jit(lambda x: x @ x @ x @ x)
    with fails(match="rank 1 has broadcast"):
        x = late(jnp.ones((700, 700)))  # still being computed when the call is dispatched
        jax.block_until_ready(tj.broadcast(x) if me.rank else tj.all_reduce(x))
    tj.barrier()
    _, state = jax.block_until_ready(update(noise(0), state))
    tj.barrier()
    if me.rank == 1:  # between the check of the call and the exchange
        KeptExchange.submit = lambda *_: os._exit(3)
    with fails(match="PeerLost.*rank 1"):
        jax.block_until_ready(update(noise(1), state))
    with fails(match="PeerLost.*rank 1"):
        tj.barrier()
    return len(tj.state_dict(average, state)["exchange"]["rank 0 of 2"][""])


@pytest.mark.long
def test_mismatches_and_a_dead_peer_are_named():
    saved_bytes, status = job(failures, may_die=[1])
    assert status == 3 and saved_bytes > noise(0).nbytes


def meshes(me, port):
    jax.config.update("jax_num_cpu_devices", 2)
    jax.distributed.initialize(f"127.0.0.1:{port}", me.size, me.rank)
    average = tj.average_gradients()
    state = jax.device_get(average.init(None))
    expected = mean_in_rank_order(noise(0), noise(1))

    for kind in (AxisType.Auto, AxisType.Explicit):
        local = Mesh(jax.local_devices(), "x", axis_types=(kind,))
        with jax.set_mesh(local):
            sharded = jax.device_put(noise(me.rank), P("x"))
            assert_same(jax.jit(lambda g: average.update(g, state)[0] + 0 * g)(sharded), expected)
            assert_same(tj.all_gather(sharded), np.stack([noise(0), noise(1)]))
    with pytest.raises(tersum.InvalidArgument, match="once for each device"):
        jax.jit(jax.shard_map(tj.all_reduce, mesh=local, in_specs=P("x"), out_specs=P("x")))(
            sharded
        )

    everywhere = NamedSharding(Mesh(jax.devices(), "x"), P())
    summed = jax.make_array_from_callback((64, 64), everywhere, lambda _: noise(0))
    for update in (average.update, jax.jit(average.update)):
        with pytest.raises(tersum.InvalidArgument, match="summed the gradients already"):
            update(summed, state)
    jax.distributed.shutdown()


@pytest.mark.long
def test_a_mesh_may_span_devices_but_not_processes():
    job(meshes, free_port())


def update_once(gradients):
    average = tj.average_gradients()
    return average.update(gradients, average.init(gradients))[0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("use", "words"),
    [
        (lambda: jax.vmap(update_once)(jnp.ones((2, 3))), "under jax.vmap"),
        (lambda: jax.grad(update_once)(1.0), "no derivative"),
        (lambda: jax.grad(jax.jit(tj.all_reduce))(1.0), "no derivative"),
        (lambda: update_once({"count": 1}), "'count' of int32.. is not a float gradient"),
        (lambda: update_once({"name": "text"}), "'name' is a str"),
        (lambda: update_once(jnp.ones(2, jnp.float8_e4m3fn)), "cannot be exchanged"),
        (lambda: tj.all_reduce(1j, "max"), "has no meaning"),
        (lambda: tj.broadcast(1, root=1), "ranks are 0 to 0"),
        (lambda: tj.reduce_scatter(1), "needs a first axis"),
        (lambda: tj.average_gradients(optax.sgd(1)), "optax.chain"),
        (lambda: tj.statistics(optax.sgd(1)), "not a chain"),
        (lambda: tj.load_state_dict(tj.average_gradients(), {}), "not a result of"),
    ],
)
def test_wrong_uses_are_refused(use, words):
    with pytest.raises(tersum.InvalidArgument, match=words):
        use()


@pytest.mark.long
def test_a_value_without_gradient_may_be_reduced_under_grad():
    def loss(x):
        return x * tj.all_reduce(jax.lax.stop_gradient(x))

    assert jax.grad(loss)(3.0) == 3.0


@pytest.mark.long
def test_one_transformation_serves_two_states_only_without_residuals():
    def alternate(average):
        states = [average.init(None)] * 2
        for step in range(4):
            result, states[step % 2] = average.update(noise(step), states[step % 2])
        return jax.block_until_ready(result)

    assert_same(alternate(tj.average_gradients()), noise(3))
    with pytest.raises(jax.errors.JaxRuntimeError, match="one average_gradients.. for each"):
        alternate(tj.average_gradients("preset:small"))


@pytest.mark.long
def test_a_jax_without_the_interface_is_refused():
    code = "import jax._src.effects as e; del e.ordered_effects; import tersum.jax"
    done = subprocess.run([sys.executable, "-B", "-c", code], capture_output=True, text=True)
    assert re.search("ImportError: tersum.jax needs JAX .*pip install", done.stderr)


def launch(*arguments):
    command = [program("tersum-run"), "-n", "2", "--", sys.executable, "-B", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_the_manual_runs():
    blocks = re.findall(
        r"^```python\n(.*?)^```", (ROOT / "docs/reference/jax.md").read_text(), re.S | re.M
    )
    assert len(blocks) == 4
    launch("-c", "\n".join(blocks))


@pytest.mark.long
def test_the_example_learns():
    output = launch(ROOT / "examples/jax/digits.py", "--steps", "100")
    assert float(re.search(r"([\d.]+) % of the test digits", output)[1]) > 80
