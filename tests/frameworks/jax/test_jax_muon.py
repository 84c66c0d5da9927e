"""What presets stand for in a chain with optax's Muon."""

import numpy as np
import pytest
from rank_processes import run_ranks

LEAN, WIDE = "preset:lean", "preset:muon"
SHAPES = {"hidden": (64, 64), "embedding": (64, 64), "bias": (4096,)}


def tree(seed):
    random = np.random.default_rng(seed)
    return {k: random.standard_normal(shape).astype(np.float32) for k, shape in SHAPES.items()}


def checks(me):
    import jax
    import optax
    import tersum.jax as tj

    numbers = {**dict.fromkeys(SHAPES), "hidden": optax.contrib.MuonDimensionNumbers()}
    muon = optax.contrib.muon(0.1, ns_steps=1, muon_weight_dimension_numbers=numbers)
    params = tree(9)

    def step(average, state=None, inner=muon, is_compiled=False):
        """The chain around the average is not the one with Muon."""
        optimizer = optax.chain(optax.chain(average), inner)
        update = jax.jit(optimizer.update) if is_compiled else optimizer.update
        updates, state = update(tree(me.rank), state or optimizer.init(params), params)
        return b"".join(np.asarray(one).tobytes() for one in updates.values()), state

    def result(*arguments, **options):
        return step(tj.average_gradients(*arguments), **options)[0]

    by_hand = "lean:bits=4", {"hidden": WIDE}
    assert result(LEAN) == result(*by_hand) != result("lean:bits=4")
    assert result(LEAN, is_compiled=True) == result(*by_hand, is_compiled=True)
    assert result(LEAN, inner=optax.adam(0.1)) == result("lean:bits=4", inner=optax.adam(0.1))

    # A template has the shapes of a later state, and a run resumes exactly.
    first, second, third = (tj.average_gradients(f"{LEAN}+ef") for _ in range(3))
    fresh = optax.chain(optax.chain(first), muon).init(params)
    template = tj.state_dict(first, fresh, all_ranks=True)
    _, state = step(first, fresh)
    saved = tj.state_dict(first, state, all_ranks=True)
    assert jax.tree.map(np.shape, saved) == jax.tree.map(np.shape, template)
    tj.load_state_dict(second, saved)
    assert step(second, state)[0] == step(first, state)[0]

    # The residuals of a run that has sent 4 bits to Muon still load.
    _, state = step(narrow := tj.average_gradients("lean:bits=4+ef"))
    tj.load_state_dict(third, tj.state_dict(narrow, state, all_ranks=True))
    tj.load_state_dict(second, None)
    assert step(third, state)[0] != step(second, state)[0]


@pytest.mark.long
def test_a_preset_sends_8_bits_for_the_matrices_of_muon_and_a_spec_stays():
    run_ranks(checks, ranks=2, backend=None)
