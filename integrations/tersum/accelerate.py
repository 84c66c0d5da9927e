"""Tersum for Accelerate.

model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
tersum.accelerate.attach(accelerator, model, optimizer, "preset:lean")
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from .torch._attach import Attachment, Options, checkpoints, log
from .torch._attach.parts import Parts

__all__ = ["attach"]

_attached: weakref.WeakKeyDictionary[Any, list[Attachment]] = weakref.WeakKeyDictionary()


class _Alone:
    """What attach() gives a process that trains alone."""

    def finish(self) -> None:
        """Nothing is under way."""

    def statistics(self) -> dict[str, int]:
        """Nothing is sent."""
        return {"steps": 0, "sent_bytes": 0, "dense_bytes": 0}


def keep_in_checkpoints(accelerator: Any, find: Callable[[], Iterable[Attachment]]) -> None:
    """Lets save_state() and load_state() take the states of the attachments that `find` gives."""

    def numbered() -> Iterable[tuple[int, Attachment]]:
        return enumerate(one for one in find() if one.model() and not one.is_in_checkpoints)

    def save(models: Any, weights: Any, folder: str) -> None:
        for index, attachment in numbered():
            checkpoints.save_file(attachment, folder, index)

    def load(models: Any, folder: str) -> None:
        for index, attachment in numbered():  # Accelerate has loaded nothing yet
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
) -> Parts | _Alone:
    """Compresses the gradients of a prepared model. Call it on all ranks, before load_state().

    save_state() and load_state() then keep the residuals, if all ranks call them. From now on,
    `weights` also holds for the sharded models that are not trained, such as a reference model.

    optimizer: the prepared one, or a list.
    compressor, rules, weights: as for tersum.torch.compress().
    sync: a method of tersum.torch.sync(), in place of all other options.
    overlap: as tersum.torch.overlap().
    What is not given comes from the TERSUM_* variables.

    The result has statistics(), and finish(), which leaves the same model on all ranks.
    """
    options = Options.of(compressor, rules, sync, overlap, weights)
    if accelerator.num_processes == 1:
        log.warning("tersum: one process trains alone, so there is nothing to compress")
        return _Alone()
    optimizers = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
    parts = Parts(model, optimizers, options)
    if accelerator not in _attached:
        attachments = _attached.setdefault(accelerator, [])
        keep_in_checkpoints(accelerator, lambda: attachments)
    _attached[accelerator] += [
        one for one in parts.attachments if one not in _attached[accelerator]
    ]
    return parts
