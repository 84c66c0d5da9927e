"""The result of tersum.jax.state_dict() fits the libraries with which programs save."""

import os
import re
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import optax
import pytest
import tersum
import tersum.jax as tj
from rank_processes import run_ranks
from tersum._exchange.kept import KeptExchange

MOMENTUM = "topk:ratio=0.1+ef+momentum=0.5"
MANUAL = Path(__file__).parents[3] / "docs/reference/jax.md"


class Training:
    def __init__(self, spec, rows=64):
        self.average = tj.average_gradients(spec, momentum=0.5 * (spec == MOMENTUM))
        self.params = {"b": np.zeros(4096, np.float32), "w": np.zeros((rows, 8, 8), np.float32)}
        self.state = optax.chain(self.average).init(self.params)[0]

    def steps(self, numbers):
        results = []
        for number in numbers:
            random = np.random.default_rng([tj.rank(), number])
            gradients = {k: random.random(one.shape, np.float32) for k, one in self.params.items()}
            result, self.state = self.average.update(gradients, self.state, self.params)
            results.append(jax.device_get(result))
        return results

    def saved(self):
        return tj.state_dict(self.average, self.state, all_ranks=True)

    def resume(self, state, residuals):
        self.state = state
        tj.load_state_dict(self.average, residuals)
        return self


def shapes(tree):
    return jax.tree.map(lambda one: (one.shape, one.dtype), tree)


def without_lists(tree):
    """Does what Flax does to a tree that it saves."""
    if isinstance(tree, list):
        tree = {str(index): one for index, one in enumerate(tree)}
    return {k: without_lists(v) for k, v in tree.items()} if isinstance(tree, dict) else tree


def check_templates():
    """Orbax and Equinox restore into a fresh run's shapes, and Orbax refuses empty arrays."""
    for spec in MOMENTUM, "powersgd:rank=2+ef", "preset:lean":
        first = Training(spec)
        start, template = first.state, first.saved()
        own = tj.state_dict(first.average, start)
        assert all(one.size for one in jax.tree.leaves([template, own]))
        early = first.steps(range(2))
        state, saved = first.state, first.saved()
        assert shapes(saved) == shapes(template)
        later = Training(spec).resume(state, without_lists(saved)).steps([2])
        np.testing.assert_equal(later, first.steps([2]))
        for residuals in template, own:
            np.testing.assert_equal(Training(spec).resume(start, residuals).steps(range(2)), early)


def check_another_shape():
    first = Training(MOMENTUM)
    first.steps(range(2))
    (grown,) = Training(MOMENTUM, 80).resume(first.state, first.saved()).steps([2])
    np.testing.assert_equal(grown["b"], first.steps([2])[0]["b"])
    np.testing.assert_equal(grown["w"], Training(MOMENTUM, 80).steps([2])[0]["w"])


def check_failures(rank):
    first = Training(MOMENTUM)
    first.steps([0])
    whole, second = first.saved(), Training(MOMENTUM)
    if rank == 0:
        np.testing.assert_equal(second.resume(second.state, whole).saved(), whole)
    else:
        with pytest.warns(UserWarning, match="only some ranks have loaded"):
            second.saved()
    with mock.patch.object(KeptExchange, "save", side_effect=MemoryError):
        with pytest.warns(UserWarning, match="lacks the residuals.*memory"):
            saved = first.saved()
    with pytest.warns(UserWarning, match="resumes without the residuals.*memory"):
        first.resume(first.state, saved).steps([1])
    tj.barrier()
    if rank == 1:
        os._exit(3)
    with pytest.warns(UserWarning, match="lacks the residuals.*rank 1"):
        assert all(one.size for one in jax.tree.leaves(first.saved()))


def checks(me):
    check_templates()
    check_another_shape()
    check_failures(me.rank)


def test_a_state_keeps_its_shapes_and_a_save_outlives_failures():
    run_ranks(checks, backend=None, may_die=[1])  # One job has all checks, since JAX starts slowly.


def check_libraries(me, folder):
    """It also runs the manual's lines for Orbax."""
    import equinox
    import orbax.checkpoint
    from flax import serialization

    first, fresh = Training(MOMENTUM), Training(MOMENTUM).saved()
    first.steps(range(2))
    state, saved = first.state, first.saved()
    expected = first.steps([2])
    equinox.tree_serialise_leaves(path := folder / f"{me.rank}.eqx", saved)
    found = [equinox.tree_deserialise_leaves(path, fresh)]
    found.append(serialization.msgpack_restore(serialization.to_bytes(saved)))
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / f"{me.rank}.start", fresh)
        checkpointer.save(path := folder / f"{me.rank}.later", saved)
        checkpointer.wait_until_finished()
        like = jax.tree.map(orbax.checkpoint.utils.to_shape_dtype_struct, fresh)
        found.append(checkpointer.restore(path, like))
    for residuals in found:
        np.testing.assert_equal(Training(MOMENTUM).resume(state, residuals).steps([2]), expected)

    resumed = Training(MOMENTUM)
    names = {"orbax": orbax, "tersum": tersum, "folder": folder, "average": resumed.average}
    names |= {"params": first.params, "opt_state": state, "residuals": saved}
    for part in re.findall(r"^```py\n(.*?)^```", MANUAL.read_text(), re.S | re.M)[0].split("\n\n"):
        exec(part, names)
        tj.barrier()
    resumed.state = names["opt_state"]
    np.testing.assert_equal(resumed.steps([2]), expected)


@pytest.mark.long
@pytest.mark.skipif(not all(map(find_spec, ["orbax", "flax", "equinox"])), reason="needs them")
def test_orbax_flax_and_equinox_restore_a_state(tmp_path):
    run_ranks(check_libraries, tmp_path, backend=None)
