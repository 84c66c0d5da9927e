"""The options, refusals and counters of tersum.jax, and its residuals when the program changes."""

import functools

import numpy as np
import pytest
import tersum
from rank_processes import run_ranks

pytestmark = pytest.mark.long

refused = functools.partial(pytest.raises, tersum.InvalidArgument)


def noise(seed):
    return np.random.default_rng(seed).standard_normal((64, 64)).astype(np.float32)


def check_collectives(jax, tj, r):
    assert (tj.rank(), tj.size()) == (r, 3)
    assert (tj.all_reduce(r + 2), tj.all_reduce(r + 2, "product"), tj.broadcast(r + 2)) == (
        9,
        24,
        2,
    )
    assert tj.all_reduce(2**r, "bit_or") == 7 and tj.all_reduce(r * (1 + 2j), "average") == 1 + 2j
    assert tj.reduce_scatter(np.arange(6) + r, "max").tolist() == [2 * r + 2, 2 * r + 3]
    empty, total = tj.all_reduce([np.zeros(2, jax.dtypes.float0), r])
    assert empty.dtype == jax.dtypes.float0 and total == 3
    with pytest.raises(jax.errors.JaxRuntimeError, match="op='min'.; rank 2 has .*op='max'"):
        tj.all_reduce(1, "max" if r == 2 else "min").block_until_ready()
    tj.barrier()
    with pytest.raises(jax.errors.JaxRuntimeError, match=r"nothing more; rank 1 has the leaf '1'"):
        jax.block_until_ready(tj.all_reduce([1] * (1 + bool(r))))
    tj.barrier()


def check_refusals(jax, tj):
    average = tj.average_gradients()
    update = functools.partial(average.update, state=average.init(None))
    for use, words in [
        (lambda: tj.all_reduce(1.0, "bit_and"), "no meaning"),
        (lambda: tj.all_reduce(True, "average"), "no meaning"),
        (lambda: tj.all_reduce(jax.random.key(0)), "no meaning"),
        (lambda: tj.reduce_scatter(np.ones(3) * 1j, "max"), "no meaning"),
        (lambda: tj.all_reduce(1, "mean"), "mean"),
        (lambda: tj.broadcast(1, 3), "ranks are 0 to 2"),
        (lambda: tj.broadcast(1, -1), "ranks are 0 to 2"),
        (lambda: tj.all_to_all(np.ones(4)), "divisible by 3"),
        (lambda: tj.reduce_scatter(1), "divisible by 3"),
        (lambda: jax.grad(tj.all_reduce)(1.0), "no derivative"),
        (lambda: update({"count": 1}), "not a float gradient"),
        (lambda: update({"a": ["text"]}), "'a.0' is a str"),
        (lambda: update(jax.numpy.ones(2, jax.numpy.float8_e4m3fn)), "cannot be exchanged"),
        (lambda: tj.average_gradients(average), "pass a spec"),
        (lambda: tj.average_gradients(momentum=1), "must be in"),
        (lambda: tj.average_gradients(momentum=-0.5), "must be in"),
        (lambda: tj.statistics(None), "not a chain"),
        (lambda: tj.state_dict(average, ()), "no AverageState"),
        (lambda: tj.load_state_dict(average, []), "is empty"),
        (lambda: tj.load_state_dict(average, {}), "not a result of"),
        (tj.init, "joined its job already"),
    ]:
        with refused(match=words):
            use()


def check_rules_and_counters(tj, r):
    average = tj.average_gradients("sign+ef", {"a.0": "none", "b*": "none"})
    own = np.arange(4096, dtype=np.float32) * r
    gradients = {"a": [own, own], "b": own, "c": np.ones(6, np.float16)}
    result, state = average.update(gradients, average.init(None))
    exact = [np.array_equal(one, np.arange(4096)) for one in (*result["a"], result["b"])]
    assert exact == [True, False, True]
    counters = tj.statistics(average)
    assert (counters["steps"], counters["dropped_steps"]) == (1, 0) and counters["slices"] > 0
    assert counters["dense_bytes"] == (3 * own.nbytes + 12) * 4 // 3
    states = tj.state_dict(average, state, all_ranks=True)["exchanges"]
    with refused(match="saved by rank 0 of 3, rank 1 of 3, but"):
        tj.load_state_dict(average, {"exchanges": states[:2]})


def check_momentum(tj, r):
    """Dropped steps, overflows and a new beginning leave no trace in the compressor's momentum."""
    average = tj.average_gradients("topk:ratio=0.1+ef+momentum=0.5", momentum=0.5)
    runs = []
    for is_disturbed in False, True:
        state, results = average.init(None), []
        for step in range(3):
            result, state = average.update(noise(3 * step + r), state)
            results.append(result)
            if is_disturbed:
                average.update(noise(99), state)
                _, state = average.update(noise(99) * np.inf, state)
        runs.append(results)
    np.testing.assert_array_equal(*runs)
    velocity = tj.state_dict(average, state)["velocities"]["array"]
    np.testing.assert_allclose(velocity, results[2] + results[1] / 2 + results[0] / 4, atol=1e-5)


def check_changes(jax, tj, r):
    """One gradient arrives in whole, although a leaf is added and the job is joined again."""
    average, zeros = tj.average_gradients("topk:ratio=0.25+ef"), 0 * noise(0)
    result, state = average.update({"w": noise(r)}, average.init(None))
    total = np.array(result["w"])
    assert (total == 0).any()
    for step in range(20):
        if step == 1:
            tj.barrier()
            tj.shutdown()
            with refused(match="has left its job"):
                tj.rank()
            tj.init()
        result, state = average.update({"new": zeros, "w": zeros}, state)
        total += np.array(result["w"])
    np.testing.assert_allclose(total, (noise(0) + noise(1) + noise(2)) / 3, atol=1e-5)
    gather = jax.jit(tj.all_gather)
    assert gather(r).tolist() == [0, 1, 2]
    tj.barrier()
    tj.shutdown()
    tj.init(rank=0, size=1)
    with pytest.raises(jax.errors.JaxRuntimeError, match="traced for 3 ranks, but the job has 1"):
        gather(r).block_until_ready()


def check_launchers(own_gpus):
    for names in [
        ("TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE"),
        ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
        ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
        ("SLURM_LOCALID", "SLURM_NTASKS_PER_NODE"),
    ]:
        assert own_gpus({"LOCAL_RANK": "0", **dict(zip(names, "12"))}, 4) == [2, 3]
        assert own_gpus(dict(zip(names, "22")), 4) == own_gpus(dict(zip(names, "12")), 1) == []


def checks(me):
    import jax
    import tersum.jax as tj
    from tersum._xla.devices import own_gpus

    check_launchers(own_gpus)
    check_collectives(jax, tj, me.rank)
    check_refusals(jax, tj)
    check_rules_and_counters(tj, me.rank)
    check_momentum(tj, me.rank)
    check_changes(jax, tj, me.rank)


def test_three_ranks_get_known_values_and_keep_their_residuals():
    run_ranks(checks, ranks=3, backend=None)  # One job has all checks, since JAX starts slowly.
