"""Reads from Accelerate, the Trainer and Lightning whether more micro-batches will follow.

These frameworks know it even where they do not tell FSDP. It uses their private names.
"""

from __future__ import annotations

import logging
import sys
import threading
from typing import Any

from . import LOCAL

_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")


def _accelerate_accumulates() -> bool:
    """Returns the sign of Accelerator.accumulate(), which Hugging Face's Trainer also sets."""
    state = getattr(sys.modules.get("accelerate.state"), "GradientState", None)
    return state is not None and not state._shared_state.get("sync_gradients", True)


def _lightning_trainer(loop: str, kind: str) -> Any:
    """Returns Lightning's Trainer while its loop of the class `kind` runs, and else None.

    A sharded part of a model does not know its Trainer, so this looks for its loop on the stack of
    the main thread. A GPU's backward pass runs on another thread, while that one waits.
    """
    modules = [sys.modules.get(f"{name}.loops.{loop}") for name in _LIGHTNING]
    codes = [getattr(one, kind).run.__code__ for one in modules if one is not None]
    frame = sys._current_frames().get(threading.main_thread().ident or 0) if codes else None
    while frame is not None and frame.f_code not in codes:
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"].trainer


def _lightning_accumulates() -> bool:
    """Returns whether Lightning's Trainer runs a micro-batch that no optimizer step will follow."""
    trainer = _lightning_trainer("optimization.automatic", "_AutomaticOptimization")
    return trainer is not None and bool(trainer.fit_loop._should_accumulate())


def undeferred_passes(has_no_sync: bool) -> int:
    """Returns the micro-batches of a step if a framework lets FSDP reduce in each, and else 1.

    has_no_sync: Whether the model has a method no_sync(), which Lightning calls.
    """
    state = getattr(sys.modules.get("accelerate.state"), "GradientState", None)
    plugin = state._shared_state.get("plugin_kwargs", {}) if state is not None else {}
    if plugin.get("sync_each_batch"):
        return max(2, int(plugin.get("num_steps", 1)))
    trainer = None if has_no_sync else _lightning_trainer("fit_loop", "_FitLoop")
    return 1 if trainer is None else int(trainer.accumulate_grad_batches)


def framework_accumulates() -> bool:
    """Returns whether a framework says that the current backward pass is not its step's last."""
    return _accelerate_accumulates() or _lightning_accumulates()


def explain(how: str) -> None:
    """Logs that the program accumulates gradients without a sign, and `how` it can give one."""
    logging.getLogger("tersum.torch").warning(
        'tersum: accumulation="%s" saves nothing yet, because the training loop does not say which '
        "micro-batch is the last of a step. So each one crosses the link. %s",
        LOCAL,
        how,
    )
