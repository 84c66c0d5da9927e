"""Times one job through each front end: 12 layers of 8 MiB, whose backward passes sleep 25 ms each.

Sleeping leaves the CPU free, as a GPU does. If the exchange overlaps with the backward pass, a step
takes little more than it does alone. It needs what bench/netlab needs, and the environments that
scripts/test_tensorflow.sh makes.

    PYTHONPATH=build/release/python python3 bench/every_front_end.py [FRONT_END...]
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

ROOT = Path(__file__).absolute().parents[1]
LAYERS, WIDTH, SLEEP = 12, 1448, 0.025
WARM_UP, ROUNDS = 3, 7
RATE = 1e-9  # of learning
ENVIRONMENTS = {  # the folder of build/ that has each front end's Python
    "ddp": "torch",
    "horovod.torch": "torch",
    "horovod.tensorflow": "tensorflow",
    "keras:tensorflow": "tensorflow",
    "keras:torch": "keras",
    "keras:jax": "keras",
    "tersum.jax": "torch",
}
Step = Callable[[], Any]


def nap(gradient: Any) -> Any:
    time.sleep(SLEEP)
    return gradient


def torch_nap(x: Any) -> Any:
    if x.requires_grad:
        x.register_hook(nap)
    return x


def tensorflow_nap(x: Any) -> Any:
    tf = import_module("tensorflow")

    def backward(g: Any) -> Any:
        return tf.ensure_shape(tf.numpy_function(nap, [g], g.dtype, stateful=False), g.shape)

    return tf.custom_gradient(lambda y: (tf.identity(y), backward))(x)


def jax_nap(x: Any) -> Any:
    jax = import_module("jax")
    same, like = jax.custom_vjp(lambda y: y), jax.ShapeDtypeStruct(x.shape, x.dtype)
    same.defvjp(lambda y: (y, None), lambda _, g: (jax.pure_callback(nap, like, g),))
    return same(x)


def through(x: Any, weights: Any, sleep: Callable[[Any], Any]) -> Any:
    for weight in weights:
        x = sleep(x @ weight)
    return x


def torch_step(front_end: str, rows: Any, first: list[Any], is_alone: bool) -> Step:
    torch = import_module("torch")
    model = torch.nn.Module()
    model.weights = weights = torch.nn.ParameterList(map(torch.tensor, first))
    model.forward = lambda x: through(x, weights, torch_nap)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    if front_end == "ddp" and not is_alone:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        import_module("tersum.torch").compress(model, os.environ["TERSUM_COMPRESSOR"])
    elif not is_alone:
        hvd = import_module("horovod.torch")
        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    def step() -> None:
        optimizer.zero_grad()
        model(torch.from_numpy(rows)).square().mean().backward()
        optimizer.step()

    return step


def tensorflow_step(_: str, rows: Any, first: list[Any], is_alone: bool) -> Step:
    hvd, tf = import_module("horovod.tensorflow"), import_module("tensorflow")
    hvd.init()
    weights = list(map(tf.Variable, first))

    def step() -> Any:
        with tf.GradientTape() as plain:
            loss = tf.reduce_mean(through(tf.constant(rows), weights, tensorflow_nap) ** 2)
        tape = plain if is_alone else hvd.DistributedGradientTape(plain)
        for weight, gradient in zip(weights, tape.gradient(loss, weights)):
            weight.assign_sub(RATE * gradient)
        return loss

    graph = tf.function(step, autograph=False)
    return lambda: float(graph())


def keras_step(front_end: str, rows: Any, first: list[Any], is_alone: bool) -> Step:
    os.environ["KERAS_BACKEND"] = backend = front_end.partition(":")[2]
    hvd, keras = import_module("horovod.keras"), import_module("keras")
    hvd.init()
    sleep = {"torch": torch_nap, "tensorflow": tensorflow_nap, "jax": jax_nap}[backend]
    layers = [keras.Input((WIDTH,))]
    for _ in range(LAYERS):
        layers += [keras.layers.Dense(WIDTH, use_bias=False), keras.layers.Lambda(sleep, (WIDTH,))]
    model, optimizer = keras.Sequential(layers), keras.optimizers.SGD(RATE)
    model.set_weights(first)
    model.compile(optimizer if is_alone else hvd.DistributedOptimizer(optimizer), "mse")
    return lambda: float(model.train_on_batch(rows, rows))


def jax_step(_: str, rows: Any, first: list[Any], is_alone: bool) -> Step:
    tersum_jax, jax, optax = map(import_module, ("tersum.jax", "jax", "optax"))
    averages = [] if is_alone else [tersum_jax.average_gradients(os.environ["TERSUM_COMPRESSOR"])]
    optimizer = optax.chain(*averages, optax.sgd(RATE))
    state = [first, optimizer.init(first)]

    def update(weights: Any, kept: Any) -> tuple[Any, Any]:
        gradients = jax.grad(lambda w: (through(rows, w, jax_nap) ** 2).mean())(weights)
        updates, kept = optimizer.update(gradients, kept, weights)
        return optax.apply_updates(weights, updates), kept

    compiled = jax.jit(update, donate_argnums=0)

    def step() -> None:
        state[:] = jax.block_until_ready(compiled(*state))

    return step


def median_ms(step: Step) -> float:
    times = []
    for _ in range(WARM_UP + ROUNDS):
        start = time.perf_counter()
        step()
        times.append(time.perf_counter() - start)
    return 1000 * statistics.median(times[WARM_UP:])


def run_rank(front_end: str) -> None:
    """Trains as one rank under bench/netlab, with Tersum and then alone, and prints a row."""
    random = import_module("numpy").random.default_rng
    rows = random(1 + int(os.environ["RANK"])).standard_normal((4, WIDTH), "float32")
    first = list(random(0).standard_normal((LAYERS, WIDTH, WIDTH), "float32") / 38)
    makers = {"horovod.tensorflow": tensorflow_step, "keras": keras_step, "tersum.jax": jax_step}
    make = makers.get(front_end.partition(":")[0], torch_step)
    shared, alone = (median_ms(make(front_end, rows, first, one)) for one in (False, True))
    print(f"| {front_end} | {alone:.0f} | {shared:.0f} | {shared / alone:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    names = ", ".join(ENVIRONMENTS)
    parser.add_argument("front_ends", nargs="*", default=list(ENVIRONMENTS), help=names)
    parser.add_argument("--rate", default="500mbit", help="of each host's link (500mbit)")
    parser.add_argument("--compressor", default="preset:lean", help="(preset:lean)")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not set(options.front_ends) <= set(ENVIRONMENTS):
        parser.error(f"the front ends are {names}")
    if options.rank:
        run_rank(options.front_ends[0])
        return
    print("| front end | alone, ms | with Tersum, ms | ratio |\n|---|---|---|---|", flush=True)
    variables = {**os.environ, "TERSUM_COMPRESSOR": options.compressor}
    for front_end in options.front_ends:
        netlab = [str(ROOT / "bench/netlab"), "-r", options.rate, "--"]
        python = ROOT / "build" / ENVIRONMENTS[front_end] / "bin/python"
        command = [*netlab, str(python), __file__, "--rank", front_end]
        ended = subprocess.run(command, env=variables, capture_output=True, text=True)
        if ended.returncode:
            sys.exit(f"{front_end} has failed:\n{ended.stdout}{ended.stderr}")
        print(next(x for x in ended.stdout.splitlines() if x.startswith(f"| {front_end}")))


if __name__ == "__main__":
    main()
