"""Collectives on trees of arrays. Nothing here is compressed.

All ranks make the same calls in the same order, eagerly or inside `jit`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import operator
from typing import Any

from .._library import OPERATORS, Error, InvalidArgument, choose
from . import _job
from ._private import Arrays, HostCall, jax
from ._trees import Flat, Leaf, memory


@dataclasses.dataclass(frozen=True)
class _Collective:
    """Calls the communicator's method of this name for each leaf."""

    name: str
    options: tuple[tuple[str, Any], ...]
    leaves: tuple[Leaf, ...]
    ranks: int

    def __call__(self, inputs: Arrays, outputs: Arrays) -> None:
        world = _job.world()
        if world.size != self.ranks:
            raise InvalidArgument(
                f"this program was traced for {self.ranks} ranks, and the job has {world.size}: "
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
        except BaseException as error:
            # XLA frees the buffers when this returns.
            if not all(work.done for work in works):
                world.abort(f"tersum.jax.{self.name} has failed: {error!r}")
                _wait_quietly(works)
            raise


def _wait_quietly(works: list[Any]) -> None:
    for work in works:
        with contextlib.suppress(Error):
            work.wait()


def _run(name: str, flat: Flat, shapes: list[tuple[int, ...]] | None = None, **options: Any) -> Any:
    collective = _Collective(name, tuple(options.items()), tuple(flat.leaves), _job.size())
    call = HostCall(name, collective, None if shapes is None else tuple(shapes))
    return flat.tree_of(call(flat.arrays))


def _check_operator(flat: Flat, op: str) -> None:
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
    for leaf, original in zip(flat.leaves, flat.originals.values()):
        if original.ndim == 0 or original.shape[0] % _job.size():
            raise InvalidArgument(
                f"{leaf} has no first axis that {_job.size()} ranks can share equally: pad it"
            )


def all_reduce(tree: Any, op: str = "sum") -> Any:
    """Each leaf, reduced over all ranks. All get the same bits.

    op: "sum", "average", "min", "max", "product", "bit_and", "bit_or" or "bit_xor".
    """
    flat = Flat(tree)
    _check_operator(flat, op)
    return _run("all_reduce", flat, op=op)


def broadcast(tree: Any, root: int = 0) -> Any:
    """The tree of rank `root`. All ranks pass a tree of the same shapes and types."""
    if not 0 <= operator.index(root) < _job.size():
        raise InvalidArgument(f"root is {root}: the ranks are 0 to {_job.size() - 1}")
    return _run("broadcast", Flat(tree), root=operator.index(root))


def all_gather(tree: Any) -> Any:
    """Each leaf of all ranks, stacked along a new first axis in rank order."""
    flat = Flat(tree)
    return _run("all_gather", flat, [(_job.size(), *leaf.shape) for leaf in flat.leaves])


def reduce_scatter(tree: Any, op: str = "sum") -> Any:
    """Reduces each leaf, cuts its first axis into equal parts, and gives rank r part r."""
    flat = Flat(tree)
    _check_operator(flat, op)
    _check_parts(flat)
    shapes = [(leaf.shape[0] // _job.size(), *leaf.shape[1:]) for leaf in flat.leaves]
    return _run("reduce_scatter", flat, shapes, op=op)


def all_to_all(tree: Any) -> Any:
    """Cuts each leaf's first axis into equal parts. Rank r gets part r of all, in rank order."""
    flat = Flat(tree)
    _check_parts(flat)
    return _run("all_to_all", flat, [leaf.shape for leaf in flat.leaves])


def _meet(_inputs: Arrays, _outputs: Arrays) -> None:
    _job.agree(_job.world(), ["barrier()"])


def barrier() -> None:
    """Later calls begin when all ranks have reached it. Outside `jit` it blocks until then."""
    jax.block_until_ready(HostCall("barrier", _meet)([False]))
