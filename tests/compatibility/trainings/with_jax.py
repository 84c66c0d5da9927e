"""Programs of tersum.jax."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tersum.jax as tj
import torch

from .common import LAYER, MIDDLE, SIGN, TOPK, gradient


def _tree(values):
    return {"first": {"kernel": values[:LAYER]}, "rest": [values[LAYER:-16], values[-16:]]}


def _train(run, average, inner, all_ranks):
    optimizer = optax.chain(average, inner)
    params = _tree(jnp.zeros(2 * LAYER))
    state, path = optimizer.init(params), run.folder / f"{0 if all_ranks else run.rank}.pickle"
    if run.resumes:
        params, state, residuals = pickle.loads(path.read_bytes())
        tj.load_state_dict(average, residuals)

    @jax.jit
    def update(params, state, gradients):
        updates, state = optimizer.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            residuals = tj.state_dict(average, state, all_ranks=all_ranks)
            if run.rank == 0 or not all_ranks:
                path.write_bytes(pickle.dumps((*jax.device_get((params, state)), residuals)))
        params, state = update(params, state, _tree(gradient(run.rank, step).numpy()))
    weights = torch.from_numpy(np.concatenate(jax.tree.leaves(params)))
    assert tj.statistics(average)["steps"] >= len(run.steps)
    return weights


def residuals(run):
    return _train(run, tj.average_gradients(TOPK), optax.sgd(0.125), all_ranks=False)


def momentum_all_ranks(run):
    average = tj.average_gradients(SIGN, rules={"rest.1": "none"}, momentum=0.5)
    return _train(run, average, optax.sgd(0.125, momentum=0.5), all_ranks=True)
