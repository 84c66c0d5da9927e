"""Wraps the library's exchange for a list of leaves."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._communicator import Communicator
from .._exchange import muon
from .._exchange.checkpoint import about
from .._exchange.kept import KeptExchange, Options, Planned
from .._exchange.layouts import planned_shape
from .._library import DTYPES, InvalidArgument
from .._work import Work
from .._xla.buffers import Buffer, memory
from .._xla.private import jax
from ._trees import Leaf

_HASHED_BYTES = 16384  # of each result in host memory
_HASHED_ON_GPU, _HASHED_BYTES_ON_GPU = 8, 1024  # so many results, of which each read waits


class Choice(NamedTuple):
    """The arguments of average_gradients()."""

    compressor: str | None
    rules: Mapping[str, str]
    momentum: float | None


class Exchange:
    """Averages a fixed list of gradients over all ranks, with compression.

    A step is begin(), any number of offer(), and finish(). It is provisional until commit() or
    rollback(). The optimizer's momentum is undone where a compressor has applied it.
    """

    def __init__(
        self,
        kept: KeptExchange,
        world: Communicator,
        leaves: Sequence[Leaf],
        choice: Choice,
        depths: Sequence[int],
        on_device: bool,
    ) -> None:
        """Sets up the library's exchange for the gradients that `leaves` describe. Collective.

        `kept` holds that exchange, and keeps the residuals of its previous one for restore().
        `depths` are larger for the gradients that exist later. Raises InvalidArgument if a
        compressor applies a momentum itself, and the chosen one is neither that value nor 0.
        """
        self.world, self.leaves, self.on_device, self._kept = world, leaves, on_device, kept
        rules = "; ".join(f"{pattern}={spec}" for pattern, spec in choice.rules.items())
        options = Options(choice.compressor or "", rules, momentum=choice.momentum or 0.0)
        for_muon = [leaf.name for leaf in leaves if leaf.is_muons]
        self._options = muon.options_for(for_muon, options, world.rank == 0)
        self._choose_plan(depths)
        momenta = kept.momenta()
        for leaf, applied in zip(leaves, momenta.values()):
            if applied and choice.momentum not in (0, applied):
                raise InvalidArgument(
                    f"the compressor of {leaf} applies a momentum of {applied:g}, which must not "
                    f"be applied twice: pass momentum={applied:g} to both average_gradients() and "
                    "optax.sgd(), or momentum=0 if the optimizer has no momentum"
                )
        self.has_state = kept.is_stateful and about(kept.save_committed()).has_state
        self._copies: dict[int, Buffer] = {}  # of the gradients that outlast XLA's callback
        self._sent: dict[int, tuple[Buffer, Work]] = {}  # in this step

    def _plan(self, order: Sequence[int], shape_of: Callable[[Any], tuple[int, ...]]) -> None:
        """Makes the library's exchange. `order` lists the leaves' indices, most urgent first."""
        positions = {index: position for position, index in enumerate(order)}
        planned = [
            Planned(one.name, shape_of(one.shape), DTYPES[one.dtype], positions[i], self.on_device)
            for i, one in enumerate(self.leaves)
        ]
        planned = [one._replace(undoes_momentum=bool(self._options.momentum)) for one in planned]
        self._kept.replan(self.world, planned, self._options)

    def _choose_plan(self, depths: Sequence[int]) -> None:
        """Plans in the order of rank 0's forward pass, unless the compressors have state.

        Saved state loads whole only into the plan that saved it. So that plan follows the tree,
        whichever program resumes, and keeps the plain shapes of a state that was saved with them.
        """
        tree = list(range(len(self.leaves)))
        forward = np.array(sorted(tree, key=lambda index: -depths[index]))
        self.world.broadcast(forward, root=0)
        self._plan(forward.tolist(), planned_shape)
        if not self._kept.is_stateful:
            return
        if forward.tolist() != tree:
            self._plan(tree, planned_shape)
        if any(planned_shape(one.shape) != one.shape for one in self.leaves) and self._is_misfit():
            self._plan(tree, tuple)
            if self._is_misfit():
                self._plan(tree, planned_shape)

    def _is_misfit(self) -> bool:
        """Returns whether some rank is to load a state of another plan. Collective."""
        try:
            is_misfit = not all(self._kept.fit_of(one)[0] for one in self._kept.waiting[:1])
        except InvalidArgument:
            is_misfit = False  # restore() reports the damage
        return bool(self.world.all_reduce(np.array([is_misfit], np.uint8), op="max")[0])

    def begin(self) -> None:
        """Begins a step, and commits the one before if that is still provisional."""
        self.commit()

    def offer(self, index: int, gradient: Buffer) -> None:
        """Starts to average a copy of `gradient`, and does not wait."""
        if index not in self._copies:
            self._copies[index] = Buffer.empty_like(gradient, self.on_device)
        self._copies[index].write(gradient)
        self._submit(index, self._copies[index])

    def copy_of(self, index: int) -> Buffer:
        """Returns the copy that offer() has made, which holds the average after finish()."""
        return self._copies[index]

    def _submit(self, index: int, values: Buffer) -> None:
        self._sent[index] = values, self._kept.submit({index: values.array}, values.stream)

    def finish(self, gradients: Sequence[Buffer]) -> None:
        """Overwrites all gradients by their averages. Collective and blocking.

        After an error, call rollback() while they are still valid.
        """
        for index, gradient in enumerate(gradients):
            if index not in self._sent:
                is_in_place = gradient.array.on_device == self.on_device
                (self._submit if is_in_place else self.offer)(index, gradient)
        for index, (result, work) in self._sent.items():
            work.wait()
            if result is not gradients[index]:
                gradients[index].write(result)
        self._sent = {}

    def hash_of(self, results: Sequence[Buffer], start: int) -> int:
        """Returns a hash of 32 bits of `start` and of the first bytes of a step's results."""
        size = _HASHED_BYTES
        if self.on_device:
            results, size = results[:: len(results) // _HASHED_ON_GPU + 1], _HASHED_BYTES_ON_GPU
        for result in results:
            start = zlib.crc32(result.head(size).data, start)
        return start

    def commit(self) -> None:
        """Makes the last step final, so that the next starts from its residuals and velocities."""
        self._kept.commit()

    def rollback(self) -> None:
        """Discards the step, and restores the residuals from before it. Call it on all ranks."""
        try:
            self._kept.rollback()
        finally:
            self._sent = {}

    def velocities(self) -> dict[str, NDArray[Any]]:
        """Returns copies in fp32 of the compressors' committed momentum buffers, by leaf name."""
        saved = self._kept.velocities(commits=False)
        return {
            leaf.name: np.frombuffer(saved[leaf.name], jax.numpy.dtype(leaf.dtype))
            .reshape(leaf.shape)
            .astype(np.float32, copy=False)
            for leaf in self.leaves
            if leaf.name in saved
        }

    def restore(self, velocities: Mapping[str, NDArray[Any]]) -> None:
        """Loads any residuals that were saved or left by an earlier Exchange, and `velocities`.

        `velocities` holds momentum buffers by leaf name. Names that have no such buffer here are
        ignored. Raises ValueError if the residuals or a buffer do not fit the gradients.
        """
        self._kept.restore()
        given = {
            leaf.name: np.asarray(velocities[leaf.name], jax.numpy.dtype(leaf.dtype), order="C")
            for leaf in self.leaves
            if leaf.name in velocities
        }
        self._kept.set_velocities({name: memory(values) for name, values in given.items()})
