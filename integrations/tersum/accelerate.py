"""Compresses the gradients of a model that Hugging Face Accelerate has prepared.

Example:

    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    tersum.accelerate.attach(accelerator, model, optimizer, "preset:lean")
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ._output import Log
from .torch._attach import Attachment, Options, Policy, checkpoints
from .torch._attach.compressed import CompressAttachment
from .torch._attach.parts import Parts
from .torch._attach.policy import sync_refusal
from .torch._frameworks import framework_of

__all__ = ["attach"]

# For each Accelerator and each of its Attachments, it tells whether the former has made the model.
_attached: weakref.WeakKeyDictionary[Any, dict[Attachment, bool]] = weakref.WeakKeyDictionary()


class _Alone:
    """The result of attach() when there is only one process, and so nothing to exchange."""

    def finish(self) -> None:
        """Does nothing, since no exchange is in flight."""

    def statistics(self) -> dict[str, int]:
        """Returns counters that are all zero."""
        return {"steps": 0, "sent_bytes": 0, "dense_bytes": 0}


def still_prepared(accelerator: Any, models: Iterable[Any]) -> list[Any]:
    """Returns those of the wrapped models that the Accelerator's checkpoints include.

    That is the same on all ranks, whichever of them have collected the others. None is ignored.
    """
    held = {module for model in accelerator._models for module in model.modules()}
    latest = {}
    for model in models:  # Of DDP it holds only the module, which may have been wrapped again.
        module = model.module if framework_of(model).is_replicated else model
        if module in held:
            latest[module] = model
    return list(latest.values())


def _attachments_of(accelerator: Any, _: str | None) -> list[Attachment]:
    """Returns what attach() has set up, but for the models that the Accelerator has let go of."""
    known = _attached[accelerator]
    kept = still_prepared(accelerator, [one.model() for one in known])
    return [one for one, was_prepared in known.items() if one.model() in kept or not was_prepared]


def keep_in_checkpoints(
    accelerator: Any, find: Callable[[Any, str | None], Iterable[Attachment]]
) -> None:
    """Registers hooks so that the Accelerator's save_state() and load_state() include residuals.

    find: gets the Accelerator at each save and load, and the folder of a load. It returns the
        Attachments, Tersum's objects for the compressed models. Those of freed models are left out,
        and so are those of DeepSpeed, whose engine saves their state itself.

    A loaded state takes effect in the model's next step.
    """
    reference = weakref.ref(accelerator)

    def numbered(loaded: str | None = None) -> Iterable[tuple[int, CompressAttachment]]:
        """Enumerates the attachments whose model is alive and does not use DeepSpeed."""
        found = (one for one in find(reference(), loaded) if isinstance(one, CompressAttachment))
        return enumerate(one for one in found if one.model() and not one.is_saved_by_engine)

    def save(models: Any, weights: Any, folder: str) -> None:
        """Writes this rank's state of each attachment into `folder`, if it has any to save."""
        for index, attachment in numbered():
            checkpoints.save_file(attachment, folder, index)

    def load(models: Any, folder: str) -> None:
        """Reads the states in `folder`, to apply them at the next training pass. Collective."""
        for index, attachment in numbered(folder):  # Accelerate has loaded nothing yet
            attachment.load_later(checkpoints.read_files(attachment, folder, index))

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)


def attach(
    accelerator: Any,
    model: Any,
    optimizer: Any,
    compressor: str = "",
    rules: Mapping[str, str] | None = None,
    *,
    sync: str = "",
    overlap: bool | None = None,
    weights: str = "",
    accumulation: str = "",
) -> Parts | _Alone:
    """Compresses the gradients of a prepared model. Call it on all ranks, before load_state().

    From then on, save_state() and load_state() include the residuals, provided that all ranks call
    them. With only one process, attach() logs a warning and compresses nothing.

    accelerator: the Accelerator that has prepared the model.
    model: the prepared model, wrapped in DDP, FSDP or DeepSpeed.
    optimizer: the prepared optimizer, or a list of them.
    compressor, rules, weights: as for tersum.torch.compress(). `weights` also applies to the
        all-gathers of sharded models that are not trained, such as a reference model.
    accumulation: as for tersum.torch.compress(). "local" crosses the link once in a step.
    sync: is refused, because Tersum cannot tell when the program saves. Call tersum.torch.sync().
    overlap: whether to overlap the exchange with the next forward pass, as tersum.torch.overlap()
        does.

    Options that are not given come from the TERSUM_* environment variables.

    Returns an object with two methods: statistics() returns the counters, and finish(), which all
    ranks call after training, applies the optimizer steps that `overlap` has deferred.
    Raises ValueError if the model is not wrapped, or if `sync` or TERSUM_TORCH_SYNC is set.

    Example:

        model, optimizer = accelerator.prepare(model, optimizer)
        attached = tersum.accelerate.attach(accelerator, model, optimizer, "preset:lean")
        ...  # train as usual
        attached.finish()
    """
    options = Options.of(compressor, rules, sync, overlap, weights, accumulation=accumulation)
    if options.sync:
        raise sync_refusal(options.sync)
    if accelerator.num_processes == 1:
        Log().warning("tersum: the world size is 1, so there is nothing to compress")
        return _Alone()
    optimizers = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    parts = Parts(model, optimizers, Policy(options))
    if accelerator not in _attached:
        _attached[accelerator] = {}
        keep_in_checkpoints(accelerator, _attachments_of)
    for one in parts.attachments:
        _attached[accelerator].setdefault(one, bool(still_prepared(accelerator, [one.model()])))
    return parts
