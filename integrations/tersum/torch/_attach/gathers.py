"""Tells which sharded model is about to gather weights, at the places where its framework does so.

A model's root may never run, as in generate(), or it may keep some weights between passes. But all
ranks of a shard group come to the same all-gathers in the same order.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Optional

from ... import _patches, _torch_private
from .. import _deepspeed, _private_fsdp
from .._private_parameters import flat_root_about_to_run, will_gather_flat

# It gets the outermost model, and a number that tells the model's parts apart. That is None if the
# part has its weights already.
OnGather = Callable[[Any, Optional[int]], None]

# It leads from a nested FSDP1 module to its root, and from a DeepSpeed module to its last engine.
_roots: weakref.WeakKeyDictionary[Any, weakref.ref[Any]] = weakref.WeakKeyDictionary()


def _note_wrapper(_: None, wrapper: Any, /, *__: Any, **___: Any) -> None:
    """Takes a FullyShardedDataParallel for the root of all that it contains."""
    for module in wrapper.fsdp_modules(wrapper):
        _roots[module] = weakref.ref(wrapper)


def _note_engine(engine: Any, /, *_: Any, **__: Any) -> None:
    """Takes a DeepSpeed engine for the root of its module."""
    _roots[engine.module] = weakref.ref(engine)


def _root_of(module: Any) -> Any:
    """Returns what has been noted as the root of `module`, or None."""
    reference = _roots.get(module)
    return None if reference is None else reference()


def listeners(on_gather: OnGather) -> dict[_patches.Patch, _patches.Function]:
    """Returns the listeners, by their patches, that call on_gather() outside of backward passes."""

    def tell(model: Any, part: Any, will_gather: Callable[[Any], bool]) -> None:
        """Calls on_gather() for a part of a model, if the model is known."""
        if model is not None and not _torch_private.is_in_backward():
            on_gather(model, id(part) if will_gather(part) else None)

    def before_unshard(unit: Any, /, *_: Any, **__: Any) -> None:
        """Runs for each parameter group of fully_shard(), also if it is only prefetched."""
        tell(_private_fsdp.root_of_unit(unit), unit, _private_fsdp.will_gather_unit)

    def before_wrapper(wrapper: Any, /, *_: Any, **__: Any) -> None:
        """Runs before each FullyShardedDataParallel, which gathers at the start of its forward."""
        if flat_root_about_to_run(wrapper) is not None and _root_of(wrapper) is not wrapper:
            _note_wrapper(None, wrapper)
        tell(_root_of(wrapper), wrapper, will_gather_flat)

    def before_fetch(offload: Any, /, sub_module: Any) -> None:
        """Runs before each module under ZeRO 3."""
        tell(_root_of(offload.module), sub_module, _deepspeed.will_gather)

    found: dict[_patches.Patch, Any] = {
        _patches.FSDP2_UNSHARD: before_unshard,
        _patches.NEW_FSDP1: _note_wrapper,
        _patches.FSDP1_FORWARD: before_wrapper,
        _patches.NEW_ENGINE: lambda _, engine, *__, **___: _note_engine(engine),
        _patches.DEEPSPEED_FORWARD: _note_engine,  # An adapter begins to watch after the setup.
        _patches.ZERO_FETCH: before_fetch,
    }
    return found
