"""A perceptron learns to read digits with JAX, on any number of ranks.

tersum-run -n 2 -- python3 examples/jax/digits.py --compressor preset:lean
"""

from __future__ import annotations

import argparse
import gzip
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax  # type: ignore[import-untyped]
import tersum.jax
from numpy.typing import NDArray

DATA = Path(__file__).absolute().parents[1] / "data"
Params = list[dict[str, jax.Array]]


def read(part: str) -> tuple[NDArray[Any], NDArray[Any]]:
    """Images and labels of IDX files: a header, then a byte for each pixel or label."""
    pixels, labels = (
        np.frombuffer(gzip.decompress((DATA / f"{part}-{kind}-ubyte.gz").read_bytes()), np.uint8)
        for kind in ("images-idx3", "labels-idx1")
    )
    return pixels[16:].reshape(-1, 784), labels[8:].astype(np.int32)


def make_params(random: np.random.Generator) -> Any:
    return [
        {"kernel": random.normal(0, rows**-0.5, (rows, columns)), "bias": np.zeros(columns)}
        for rows, columns in ((784, 256), (256, 10))
    ]


def predict(params: Params, images: Any) -> jax.Array:
    hidden = jax.nn.relu(images / 255 @ params[0]["kernel"] + params[0]["bias"])
    return hidden @ params[1]["kernel"] + params[1]["bias"]


def loss_of(params: Params, images: Any, labels: Any) -> Any:
    return optax.softmax_cross_entropy_with_integer_labels(predict(params, images), labels).mean()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compressor", default="preset:lean", help="a spec (preset:lean)")
    parser.add_argument("--steps", type=int, default=1000, help="of 32 images a rank (1000)")
    options = parser.parse_args()

    random = np.random.default_rng(tersum.jax.rank())
    params = tersum.jax.broadcast(make_params(random))
    average = tersum.jax.average_gradients(options.compressor)
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), average, optax.adam(1e-3))
    opt_state = optimizer.init(params)

    @jax.jit
    def step(params: Params, opt_state: Any, images: Any, labels: Any) -> tuple[Params, Any]:
        updates, opt_state = optimizer.update(jax.grad(loss_of)(params, images, labels), opt_state)
        return optax.apply_updates(params, updates), opt_state

    images, labels = read("train")
    for _ in range(options.steps):
        chosen = random.integers(len(labels), size=32)
        params, opt_state = step(params, opt_state, images[chosen], labels[chosen])

    counters = tersum.jax.statistics(average)
    if tersum.jax.rank() == 0:
        images, labels = read("test")
        right = np.mean(np.argmax(jax.jit(predict)(params, images), axis=1) == labels)
        print(f"reads {100 * right:.1f} % of the test digits")
        sent, dense = counters["sent_bytes"] / 1e6, counters["dense_bytes"] / 1e6
        print(f"sent {sent:.1f} MB in the place of {dense:.1f} MB")


if __name__ == "__main__":
    main()
