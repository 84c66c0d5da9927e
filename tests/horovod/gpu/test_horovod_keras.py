"""Keras on PyTorch on the device under test: the CPU's bits, and what crosses PCIe."""

import os
import sys
import sysconfig
import time
from pathlib import Path

import pytest
import torch
from horovod_support import rand, run
from tersum.horovod.torch import join

# Keras stays out of the other tests' environment, because PyTorch would use its package optree.
KERAS = sysconfig.get_path("purelib", "venv", {"base": Path(__file__).parents[3] / "build/keras"})
WIDTH = 256

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.skipif(not os.path.isdir(KERAS), reason="scripts/test_simgpu.sh installs Keras"),
]


def load(device):
    sys.path.append(KERAS)
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE=str(device))
    import keras
    import tersum.horovod.keras as hvd

    return keras, hvd


def made(keras, hvd, spec, momentum=0.0, **options):
    model = keras.Sequential([keras.Input((WIDTH,))] + [keras.layers.Dense(WIDTH) for _ in "abc"])
    model.set_weights([rand(0, i, *w.shape).numpy() / 16 for i, w in enumerate(model.weights)])
    optimizer = keras.optimizers.SGD(0.125, momentum)
    compression = hvd.Compression.spec(spec)
    model.compile(hvd.DistributedOptimizer(optimizer, compression=compression, **options), "mse")
    return model


def train(model, rank, steps):
    for step in steps:
        x = rand(rank, step, 2, WIDTH)
        model.train_on_batch(x, x)


def weights_of(model):
    return torch.cat([weight.value.detach().cpu().flatten() for weight in model.weights])


def count_pcie(rank):
    keras, hvd = load(rank.device)
    for policy, options in (
        ("mixed_bfloat16", {"spec": "preset:lean", "momentum": 0.9}),
        ("float32", {"spec": "sign+ef", "momentum": 0.5, "backward_passes_per_step": 2}),
    ):
        keras.mixed_precision.set_global_policy(policy)
        model = made(keras, hvd, **options)
        train(model, rank.rank, range(4))
        torch.simgpu.synchronize()
        before, sent = torch.simgpu.ledger(), model.optimizer.statistics()["sent_bytes"]
        train(model, rank.rank, range(4, 6))
        torch.simgpu.synchronize()
        after, counters = torch.simgpu.ledger(), model.optimizer.statistics()
        moved = after.to_host + after.to_device - before.to_host - before.to_device
        payloads = 2 * (counters["sent_bytes"] - sent)  # Of two ranks, each gets what it sends.
        print(f"{options}: {moved} bytes over PCIe for {payloads}", file=sys.stderr)
        assert 0 < moved <= 2 * payloads
        assert counters["sent_bytes"] < counters["dense_bytes"] / 6


def test_a_step_moves_over_pcie_at_most_twice_its_payloads(job, device):
    if device != "simgpu":
        pytest.skip("only the simulated GPU counts them")
    run(job, count_pcie, hosts="ab")


def eventful(rank, folder):
    """A step is sent again, a rank lacks a gradient, a rank joins, and rank 0 alone saves."""
    keras, hvd = load(rank.device)
    options = {"spec": "sign+ef", "momentum": 0.5, "gradient_predivide_factor": 2.0}
    model = made(keras, hvd, **options)
    train(model, rank.rank, range(2))
    for step in 2, 3:
        model.zero_grad()
        model(rand(rank.rank, step, 2, WIDTH).to(rank.device)).square().mean().backward()
        gradients = [weight.value.grad for weight in model.weights]
        if rank.rank == 1:
            gradients[2 * step - 2] = None if step == 3 else gradients[2].mul_(0.5)
        model.optimizer.apply(gradients)
    for has_joined in True, False:  # Each time a pass that nobody applies has left early.
        train(model, rank.rank, range(2))
        model.zero_grad()
        sent = model.optimizer.statistics()["sent_bytes"]
        model(torch.ones(1, WIDTH, device=rank.device)).sum().backward()
        while model.optimizer.statistics()["sent_bytes"] == sent:
            time.sleep(0.01)
        if has_joined:
            train(model, rank.rank, range(2 * rank.rank))
            join()
            hvd.broadcast_variables(model.variables + model.optimizer.variables, 1)
            train(model, rank.rank, [0])
    if rank.rank == 0:
        model.save(folder / "model.keras")
    hvd.allgather_object(None)
    resumed = keras.models.load_model(folder / "model.keras")
    for each in model, resumed:
        train(each, rank.rank, range(4, 6))
    assert torch.equal(weights_of(model), weights_of(resumed))
    return weights_of(model)


@pytest.mark.parametrize("hosts", ["aa", "ab"])
def test_changes_and_a_resume_give_the_weights_of_the_cpu(job, device, hosts, tmp_path):
    if device == "cpu":
        pytest.skip("horovod/keras_jobs has the cases for CPUs")
    first, second = run(job, eventful, tmp_path, hosts=hosts)
    assert torch.equal(first, second)
    if device == "simgpu":  # A card's products of matrices round differently.
        on_cpu, _ = run(job, eventful, tmp_path, hosts=hosts, device="cpu")
        assert torch.equal(first, on_cpu)
