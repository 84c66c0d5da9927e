"""Reads from Accelerate, the Trainer and Lightning whether more micro-batches will follow.

These frameworks know it even where they do not tell FSDP. It uses their private names.
"""

from __future__ import annotations

import sys
import threading
import traceback
from typing import Any

from ...._output import Log
from . import LOCAL

_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")


def _state_of_accelerate(model: Any) -> dict[str, Any]:
    """Returns what Accelerate knows of micro-batches, or {} if it has not prepared the model.

    That state is one for the whole process, but another model may be updated in each micro-batch.
    """
    state = getattr(sys.modules.get("accelerate.state"), "GradientState", None)
    if state is None or not getattr(model, "_is_accelerate_prepared", False):
        return {}
    return dict(state._shared_state)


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


def _trainer_of_transformers() -> Any:
    """Returns Hugging Face's Trainer while its train() runs in this thread, and else None."""
    kind = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    for frame, _ in traceback.walk_stack(None) if kind else ():
        if frame.f_code.co_name == "train" and kind in type(frame.f_locals.get("self")).__mro__:
            return frame.f_locals["self"]
    return None


def micro_batches(model: Any) -> int:
    """Returns the micro-batches of a step if a framework runs them, and else 0."""
    if (trainer := _trainer_of_transformers()) is not None:
        return int(trainer.args.gradient_accumulation_steps)
    if (trainer := _lightning_trainer("fit_loop", "_FitLoop")) is not None:
        is_automatic = trainer.lightning_module.automatic_optimization
        return int(trainer.accumulate_grad_batches) if is_automatic else 0
    count = int(_state_of_accelerate(model).get("plugin_kwargs", {}).get("num_steps", 1))
    return count if count > 1 else 0  # With its default, the program may accumulate by itself.


def undeferred_passes(model: Any) -> int:
    """Returns a step's micro-batches if a framework lets a model reduce in each, and else 1."""
    plugin = _state_of_accelerate(model).get("plugin_kwargs", {})
    if plugin.get("sync_each_batch"):
        # Outside of its train(), the Trainer hides its count.
        return micro_batches(model) or (2 if "transformers.trainer" in sys.modules else 1)
    if hasattr(model, "no_sync"):  # Lightning calls it.
        return 1
    trainer = _lightning_trainer("fit_loop", "_FitLoop")
    return 1 if trainer is None else int(trainer.accumulate_grad_batches)


def framework_accumulates(model: Any) -> bool:
    """Returns whether a framework says that the model's backward pass is not its step's last."""
    is_last = _state_of_accelerate(model).get("sync_gradients", True)  # The Trainer sets it too.
    return not is_last or _lightning_accumulates()


def explain(how: str) -> None:
    """Logs that the program accumulates gradients without a sign, and `how` it can give one."""
    Log().warning(
        'tersum: accumulation="%s" saves nothing yet, because the training loop does not say which '
        "micro-batch is the last of a step. So gradients are sent after every micro-batch. %s",
        LOCAL,
        how,
    )
