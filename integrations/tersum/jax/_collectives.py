"""Provides collectives on pytrees of arrays. By default they do not compress.

All ranks must make the same calls in the same order, eagerly or inside `jit`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import operator
from typing import Any

from .._library import OPERATORS, Error, InvalidArgument, choose
from .._sums import compressor_of_sums
from .._xla.buffers import memory
from .._xla.private import Arrays, HostCall, jax
from . import _job
from ._trees import Flat, Leaf


@dataclasses.dataclass(frozen=True)
class _Collective:
    """The callback through which a JAX program runs one collective on arrays in host memory.

    name: The Communicator's method, such as "all_reduce". It is called once for each array.
    options: Its keyword arguments, as pairs.
    leaves: The name, shape and dtype of each input.
    ranks: The number of ranks for which the program was traced.
    """

    name: str
    options: tuple[tuple[str, Any], ...]
    leaves: tuple[Leaf, ...]
    ranks: int

    def __call__(self, inputs: Arrays, outputs: Arrays) -> None:
        """Runs the collective on each input, and blocks until all results are in `outputs`.

        Raises InvalidArgument if the job's size is no longer `ranks`, and Mismatch if the ranks
        make different calls. An error while arrays are still in flight also aborts the job.
        """
        world = _job.world()
        if world.size != self.ranks:
            raise InvalidArgument(
                f"this program was traced for {self.ranks} ranks, but the job has {world.size}: "
                "call jax.clear_caches() after tersum.jax.init()"
            )
        options = ", ".join(f"{key}={value!r}" for key, value in self.options)
        _job.agree(world, [f"{self.name}({options})", *map(str, self.leaves)])
        works = []
        try:
            for source, target in zip(inputs, outputs):
                arrays = [source] if source is target else [source, target]
                start = getattr(world, self.name)
                works.append(
                    start(*map(memory, arrays), **dict(self.options), async_op=True, may_spoil=True)
                )
            for work in works:
                work.wait()
            if self.name == "broadcast":
                _job.has_broadcast.set()
        except BaseException as error:
            # XLA frees the buffers when this returns.
            if not all(work.done for work in works):
                world.abort(f"tersum.jax.{self.name} failed: {error!r}")
                _wait_quietly(works)
            raise


def _wait_quietly(works: list[Any]) -> None:
    """Waits until all `works` have ended, and ignores their errors."""
    for work in works:
        with contextlib.suppress(Error):
            work.wait()


def _run(name: str, flat: Flat, shapes: list[tuple[int, ...]] | None = None, **options: Any) -> Any:
    """Runs the Communicator's method `name` on each array of `flat`, and returns the result tree.

    Under `jit` it only records the call. `options` are passed to the method. `shapes` are those of
    the results; with None they are those of the inputs.
    """
    if "op" in options and (compressor := compressor_of_sums()):  # XLA calls in another thread.
        options["compressor"] = compressor
    collective = _Collective(name, tuple(options.items()), tuple(flat.leaves), _job.size())
    call = HostCall(name, collective, None if shapes is None else tuple(shapes))
    return flat.tree_of(call(flat.arrays))


def _check_operator(flat: Flat, op: str) -> None:
    """Raises InvalidArgument if `op` is unknown, or does not apply to a leaf's dtype."""
    choose("op", op, OPERATORS)
    for leaf, original in zip(flat.leaves, flat.originals.values()):
        if leaf.shape != original.shape:  # complex numbers or random keys
            fits = leaf.dtype.startswith("float") and op in ("sum", "average")
        elif "float" in leaf.dtype:
            fits = not op.startswith("bit_")
        else:
            fits = (leaf.dtype, op) != ("bool", "average")
        if not fits:
            raise InvalidArgument(
                f"op={op!r} has no meaning for the leaf '{leaf.name}' of {original.dtype}: cast "
                "it, or leave it out"
            )


def _check_parts(flat: Flat) -> None:
    """Raises InvalidArgument unless each leaf has a first axis that the number of ranks divides."""
    for leaf, original in zip(flat.leaves, flat.originals.values()):
        if original.ndim == 0 or original.shape[0] % _job.size():
            raise InvalidArgument(
                f"{leaf} needs a first axis that is divisible by {_job.size()} ranks: pad it"
            )


def all_reduce(tree: Any, op: str = "sum") -> Any:
    """Reduces each leaf over all ranks, and returns a tree that is bitwise identical on all.

    tree: a pytree of arrays or numbers, with the same shapes and dtypes on all ranks.
    op: "sum", "average", "min", "max", "product", "bit_and", "bit_or" or "bit_xor".

    Raises tersum.InvalidArgument if `op` is unknown, or has no meaning for a leaf's dtype.

    Example:

        mean_loss = tersum.jax.all_reduce(loss, "average")
    """
    flat = Flat(tree)
    _check_operator(flat, op)
    return _run("all_reduce", flat, op=op)


def broadcast(tree: Any, root: int = 0) -> Any:
    """Returns the tree of rank `root` on all ranks.

    All ranks pass a tree with the same shapes and dtypes. Raises tersum.InvalidArgument if `root`
    is not a rank of the job.

    Example:

        params = tersum.jax.broadcast(params)
    """
    if not 0 <= operator.index(root) < _job.size():
        raise InvalidArgument(f"root is {root}: the ranks are 0 to {_job.size() - 1}")
    return _run("broadcast", Flat(tree), root=operator.index(root))


def all_gather(tree: Any) -> Any:
    """Returns a tree in which each leaf stacks all ranks' values of it along a new first axis.

    The order is that of the ranks. All ranks pass a tree with the same shapes and dtypes.

    Example:

        losses = tersum.jax.all_gather(loss)  # losses[r] is the loss of rank r
    """
    flat = Flat(tree)
    return _run("all_gather", flat, [(_job.size(), *leaf.shape) for leaf in flat.leaves])


def reduce_scatter(tree: Any, op: str = "sum") -> Any:
    """Reduces each leaf over all ranks, and returns this rank's part of the result.

    The first axis is split into one equal part for each rank, and rank r gets part r. `op` is as
    for all_reduce(). Raises tersum.InvalidArgument if a leaf has no first axis that the number of
    ranks divides.

    Example:

        shard = tersum.jax.reduce_scatter(jnp.ones(4 * tersum.jax.size()))  # of shape (4,)
    """
    flat = Flat(tree)
    _check_operator(flat, op)
    _check_parts(flat)
    shapes = [(leaf.shape[0] // _job.size(), *leaf.shape[1:]) for leaf in flat.leaves]
    return _run("reduce_scatter", flat, shapes, op=op)


def all_to_all(tree: Any) -> Any:
    """Sends part r of each leaf to rank r, and returns the parts received, in rank order.

    The first axis is split into one equal part for each rank, so the shapes stay the same. Raises
    tersum.InvalidArgument if a leaf has no first axis that the number of ranks divides.

    Example:

        received = tersum.jax.all_to_all(jnp.arange(tersum.jax.size()))  # all equal to rank()
    """
    flat = Flat(tree)
    _check_parts(flat)
    return _run("all_to_all", flat, [leaf.shape for leaf in flat.leaves])


def _barrier_on_host(_inputs: Arrays, _outputs: Arrays) -> None:
    """Blocks until all ranks have called it, and raises Mismatch if one makes a different call."""
    _job.agree(_job.world(), ["barrier()"])


def barrier() -> None:
    """Delays later Tersum calls until all ranks have reached the barrier. Outside `jit` it blocks.

    Example:

        tersum.jax.barrier()  # rank 0 has finished writing the checkpoint
    """
    jax.block_until_ready(HostCall("barrier", _barrier_on_host)([False]))
