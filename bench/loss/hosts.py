"""Plays the hosts of a job in one process, with the library's own codec."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

OWNER = 0xFFFFFFFF  # kReducerRank, which encodes the sum
LEAST_ELEMENTS = 1024  # TERSUM_COMPRESS_MIN_BYTES in fp32


class Codec:
    """A compressor of the library. `build` is a build folder with the target tersum_round_trip."""

    def __init__(self, build: Path, spec: str, seed: int) -> None:
        self.is_dense = spec == "none"
        self._spec, self._seed = spec.encode(), ctypes.c_uint64(seed)
        if self.is_dense:
            return
        library = build / "bench/loss/libtersum_round_trip.so"
        if not library.exists():
            sys.exit(f"{library} is missing: cmake --build {build} --target tersum_round_trip")
        self._library = ctypes.CDLL(str(library))

    def encodes_sums(self, hosts: int) -> bool:
        """Returns whether an all-reduce between so many hosts encodes the sum a second time."""
        return not self.is_dense and bool(self._library.tersum_encodes_sums(self._spec, hosts))

    def send(self, x: torch.Tensor, to: torch.Tensor, step: int, key: int, rank: int) -> None:
        """Adds what arrives of `x` to `to`. The first rank and the owner overwrite `to`."""
        adds = rank not in (0, OWNER)
        if self.is_dense or x.numel() < LEAST_ELEMENTS:
            (to.add_ if adds else to.copy_)(x)
            return
        x, arrives = x.cpu().contiguous(), to.cpu()
        arrays = [ctypes.c_void_p(array.data_ptr()) for array in (x, arrives)]
        numbers = [ctypes.c_uint64(number) for number in (x.numel(), step, key, rank)]
        shape = (ctypes.c_size_t * x.dim())(*x.shape), ctypes.c_size_t(x.dim())
        if self._library.tersum_round_trip(self._spec, self._seed, *arrays, *numbers, adds, *shape):
            sys.exit(1)
        if arrives is not to:
            to.copy_(arrives)


class Hosts:
    """Averages gradients as `count` hosts do.

    Each host's gradient is encoded once. That is all in a sharded job. With `ddp`, the sum is
    encoded again wherever the library's all-reduce does so.
    """

    def __init__(
        self, weights: Sequence[torch.Tensor], codec: Codec, count: int, ddp: bool
    ) -> None:
        self._weights, self._codec = weights, codec
        self._count = 1 if codec.is_dense else count  # dense gradients add up to that of one batch
        self._encodes_sums = ddp and codec.encodes_sums(count)
        self._sums = [torch.empty_like(weight, requires_grad=False) for weight in weights]

    def backward(
        self, loss_of: Callable[[torch.Tensor], torch.Tensor], batch: torch.Tensor, step: int
    ) -> None:
        """Splits `batch` among the hosts, and leaves the average gradient in each `.grad`."""
        for rank, part in enumerate(batch.chunk(self._count)):
            gradients = torch.autograd.grad(loss_of(part) / self._count, self._weights)
            for key, (gradient, total) in enumerate(zip(gradients, self._sums)):
                self._codec.send(gradient, total, step, key, rank)
        for key, (weight, total) in enumerate(zip(self._weights, self._sums)):
            if self._encodes_sums:
                self._codec.send(total, total, step, key, OWNER)
            weight.grad = total
