"""Checks tersum.jax and Keras on JAX on a GPU, against their results on the CPU.

    TERSUM_EMULATE=10gbit tersum-run -n 2 -- python3 tests/card/with_jax.py [CASE...]

Two ranks may share the GPU. Without one, JAX's CPU stands in for it, with a small model.
"""

import os
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path

os.environ.update(KERAS_BACKEND="jax", XLA_PYTHON_CLIENT_PREALLOCATE="false")

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tersum.jax as tj

ON_GPU = jax.default_backend() == "gpu"
CPU = jax.devices("cpu")[0]
LAYERS, WIDTH = (24, 2048) if ON_GPU else (3, 128)  # of the model that is timed
SPECS = ["none", "preset:lean", "qint:bits=4+ef", "sign+ef+momentum=0.5", "powersgd:rank=2+ef"]


def say(text):
    if tj.rank() == 0:
        print(text, flush=True)


def noise(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32) / shape[-1] ** 0.5


def model(layers, width, dtype=jnp.float32):
    kernels = [jnp.asarray(noise(seed, width, width), dtype) for seed in range(layers)]
    return [{"kernel": kernel, "bias": jnp.zeros(width, dtype)} for kernel in kernels]


@jax.grad
def gradients_of(params, x):
    for layer in params:
        x = jnp.tanh(x @ layer["kernel"].astype(x.dtype) + layer["bias"].astype(x.dtype))
    return jnp.square(x.astype(jnp.float32)).sum()


def distance(got, expected):
    """Returns the norm of the difference between two trees, over that of the second."""
    flat = [
        np.concatenate([np.asarray(leaf, np.float64).ravel() for leaf in jax.tree.leaves(tree)])
        for tree in (got, expected)
    ]
    return np.linalg.norm(flat[0] - flat[1]) / np.linalg.norm(flat[1])


def compare_steps(spec, dtype, change):
    """Returns the largest distance from the CPU, with dropped steps, an overflow and a resume."""
    momentum = 0.5 if "momentum" in spec else None
    ours, reference = (tj.average_gradients(spec, momentum=momentum) for _ in "ab")
    params, state, worst = model(4, 256, dtype), ours.init(None), 0.0
    other = jax.device_put(state, CPU)

    @jax.jit
    def step(state, x):
        own = change.update(gradients_of(params, x), change.init(params))[0]
        return own, *ours.update(own, state, params)

    for number in range(5):
        x = noise(10 * number + tj.rank(), 16, 256) * (np.nan if number == tj.rank() == 1 else 1)
        step(state, 2 * x)
        if number == 3:
            tj.load_state_dict(ours, tj.state_dict(ours, state, all_ranks=True))
        own, result, state = jax.block_until_ready(step(state, x))
        expected, other = jax.block_until_ready(reference.update(jax.device_put(own, CPU), other))
        if number != 1:
            worst = np.maximum(worst, distance(result, expected))
    assert ours.update.handle.averager._exchange.on_device == ON_GPU
    return worst


def results():
    cases = [(spec, jnp.float32, optax.identity()) for spec in SPECS]
    cases += [(SPECS[3], jnp.bfloat16, optax.identity())]
    cases += [(SPECS[2], jnp.float32, optax.clip_by_global_norm(1.0))]
    found = [compare_steps(*case) for case in cases]
    for (spec, dtype, _), worst in zip(cases, found):
        say(f"{spec} in {dtype.dtype}: {worst:.1e} from the CPU's result")
    assert np.max(found) < 1e-4


def copied_over_pcie(step):
    """Returns the bytes that CUDA copies to and from the host in step(), by JAX's profiler."""
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder):
            step()
        data = jax.profiler.ProfileData.from_file(str(next(Path(folder).rglob("*.xplane.pb"))))
    planes = [plane for plane in data.planes if "GPU" in plane.name]
    events = [event for plane in planes for line in plane.lines for event in line.events]
    copies = [event for event in events if re.search("Memcpy(H2D|D2H)", event.name)]
    assert bool(copies) == ON_GPU
    return sum(int(re.search(r"size:(\d+)", str(dict(one.stats)))[1]) for one in copies)


def time_and_count(name, step, sent_bytes=None):
    """Prints the time of a step. Its copies may have twice the bytes that it sends and receives."""
    times = []
    for _ in range(8):
        start = time.perf_counter()
        step()
        times.append(time.perf_counter() - start)
    say(f"{name}: {statistics.median(times[3:]) * 1e3:.1f} ms a step")
    if sent_bytes:
        before, copied = sent_bytes(), copied_over_pcie(step)
        sent = sent_bytes() - before
        say(f"{name}: {sent / 1e6:.2f} MB sent, {copied / 1e6:.2f} MB copied over PCIe")
        assert copied <= 4 * sent


def steps():
    x = jnp.asarray(noise(tj.rank(), 8 * WIDTH, WIDTH), jnp.bfloat16)
    clip = optax.clip_by_global_norm(1.0)
    late, early = (tj.average_gradients("preset:lean") for _ in "ab")
    for name, chain in ("alone", []), ("clipped first", [clip, late]), ("early", [early]):
        optimizer = optax.chain(*chain, optax.sgd(1e-6, 0.9))
        kept = [params := model(LAYERS, WIDTH), optimizer.init(params)]

        def update(params, state, x, optimizer=optimizer):
            updates, state = optimizer.update(gradients_of(params, x), state, params)
            return optax.apply_updates(params, updates), state

        compiled = jax.jit(update, donate_argnums=(0, 1))

        def step(kept=kept, compiled=compiled):
            kept[:] = jax.block_until_ready(compiled(*kept, x))

        sent_bytes = (lambda: tj.statistics(early)["sent_bytes"]) if name == "early" else None
        time_and_count(f"tersum.jax, {name}", step, sent_bytes)


def keras_model(layers, width, spec):
    import keras
    import tersum.horovod.keras as hvd

    hvd.init()
    keras.backend.clear_session()  # The compressors' random numbers depend on the layers' names.
    keras.utils.set_random_seed(0)
    dense = [keras.layers.Dense(width, "tanh") for _ in range(layers)]
    network, optimizer = (
        keras.Sequential([keras.Input((width,)), *dense]),
        keras.optimizers.SGD(1.0, 0.5),
    )
    if spec:
        optimizer = hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.spec(spec))
    network.compile(optimizer, "mse")
    return network


def keras_results():
    x = noise(tj.rank(), 16, 256)
    jax.config.update("jax_default_matmul_precision", "highest")
    for spec, bound in ("none", 1e-3), ("preset:lean", 0.05), (SPECS[3], 0.05):
        moves = []
        for device in jax.devices()[0], CPU:
            with jax.default_device(device):
                network = keras_model(4, 256, spec)
                before = network.get_weights()
                for _ in range(4):
                    network.train_on_batch(x, x)
                moves.append(jax.tree.map(np.subtract, network.get_weights(), before))
        say(f"Keras with {spec}: {distance(*moves):.1e} from the CPU's result")
        assert distance(*moves) < bound
    jax.config.update("jax_default_matmul_precision", None)


def keras_steps():
    x = jnp.asarray(noise(tj.rank(), 8 * WIDTH, WIDTH))
    alone, network = (keras_model(LAYERS, WIDTH, spec) for spec in (None, "preset:lean"))
    time_and_count("Keras, alone", lambda: alone.train_on_batch(x, x))
    time_and_count("Keras, preset:lean", lambda: network.train_on_batch(x, x))


if __name__ == "__main__":
    cases = {case.__name__: case for case in (results, steps, keras_results, keras_steps)}
    for name in sys.argv[1:] or cases:
        cases[name]()
        say(f"{name} passed on {'the GPU' if ON_GPU else 'CPUs'}")
