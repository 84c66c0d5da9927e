"""Tersum for Hugging Face's Trainer.

Trainer(model, arguments, ..., callbacks=[TersumCallback("preset:lean")])
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback

from .torch._attach import Attach, Options, attach, checkpoints, log
from .torch._attach.parts import Parts
from .torch._wrappers import refuse_tensor_parallelism_alone, wrapped_in

__all__ = ["TersumCallback"]


def _locals_of_training() -> dict[str, Any]:
    """Callbacks are told neither the Trainer nor the checkpoint that it resumes from."""
    frame, is_in_train = inspect.currentframe(), False
    while frame is not None:
        found = frame.f_locals
        if isinstance(found.get("self"), Trainer):
            if "resume_from_checkpoint" in found:
                return dict(found)
            is_in_train = is_in_train or frame.f_code.co_name == "train"
        frame = frame.f_back
    if is_in_train:
        raise RuntimeError(
            "this Trainer's train() has no resume_from_checkpoint, so Tersum cannot tell whether "
            "it resumes: give your train() that argument, or update Tersum"
        )
    raise RuntimeError("TersumCallback works only inside Trainer.train()")


def _refuse_unwrapped(trainer: Any) -> None:
    """Names the causes that only the Trainer knows. Parts names the others."""
    model, parallelism = (
        trainer.model_wrapped,
        getattr(trainer.accelerator, "parallelism_config", None),
    )
    refuse_tensor_parallelism_alone(model, is_known=bool(parallelism and parallelism.tp_enabled))
    if not any(one.requires_grad for one in model.parameters()):
        return
    if trainer.accelerator.num_processes == 1:
        raise ValueError(
            "the program has a process group, but Accelerate counts one process, so the ranks "
            "would train apart: start it with torchrun, and on CPUs set use_cpu=True"
        )
    if hasattr(trainer, "model_preparation_time"):  # an evaluation has prepared the model
        raise ValueError(
            "the Trainer has not wrapped its model in DDP, FSDP or DeepSpeed, so the ranks would "
            "train apart. evaluate() or predict() before train() causes that: use "
            "eval_on_start=True"
        )
    raise ValueError(
        "the Trainer has not wrapped its model in DDP, FSDP or DeepSpeed, so the ranks would train "
        "apart: leave it to the Trainer to prepare the model"
    )


def _skip_unlogged_norms(trainer: Any) -> None:
    """Without clipping the Trainer reads all gradients in each step, only to log their norm."""
    read = getattr(type(trainer), "_get_grad_norm", None)

    def norm(model: Any, grad_norm: Any = None) -> Any:
        step, every = trainer.state.global_step + 1, trainer.state.logging_steps
        if read is None or (grad_norm is None and step > 1 and (not every or step % every)):
            return None
        return read(trainer, model, grad_norm)

    trainer._get_grad_norm = norm


class TersumCallback(TrainerCallback):
    """Compresses the gradients of a Trainer, and keeps the residuals in its checkpoints.

    compressor, rules, weights: as for tersum.torch.compress().
    sync: a method of tersum.torch.sync(), in place of all other options.
    overlap: as tersum.torch.overlap(). It gains only with max_grad_norm=0 and
        ddp_find_unused_parameters=False.
    What is not given comes from the TERSUM_* variables. During the training, `weights` also holds
    for the sharded models that are not trained, such as a reference model.
    """

    def __init__(
        self,
        compressor: str = "",
        rules: Mapping[str, str] | None = None,
        *,
        sync: str = "",
        overlap: bool | None = None,
        weights: str = "",
    ) -> None:
        self._options = Options.of(compressor, rules, sync, overlap, weights)
        self._parts: Parts | None = None
        self._folder = ""
        self.attach: Attach = attach  # the launcher has its own

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        if self._parts is None:
            raise ValueError("no distributed training has begun with this callback")
        return self._parts.statistics()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """The Trainer has wrapped the model, and loaded its checkpoint."""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            log.warning("tersum: one process trains alone, so there is nothing to compress")
            return
        training = _locals_of_training()
        trainer, resumed = training["self"], training["resume_from_checkpoint"]
        if not wrapped_in(trainer.model_wrapped):
            _refuse_unwrapped(trainer)
        self._folder = trainer._get_output_dir(training.get("trial"))
        self._parts = Parts(trainer.model_wrapped, [trainer.optimizer], self._options, self.attach)
        for index, attachment in enumerate(self._parts.attachments):
            if self._options.overlap and attachment.is_ddp and not args.max_grad_norm:
                _skip_unlogged_norms(trainer)
            if resumed and attachment.is_in_checkpoints:
                attachment.catch_up(resumed)
            elif resumed:
                if states := checkpoints.read_files(attachment, resumed, index):
                    attachment.load(states)
                elif not attachment.has_state:
                    attachment.set_step(state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Each rank adds its file to the checkpoint."""
        folder = f"{self._folder}/checkpoint-{state.global_step}"
        for index, attachment in enumerate(self._parts.attachments if self._parts else ()):
            if not (attachment.is_in_checkpoints or args.save_only_model):
                checkpoints.save_file(attachment, folder, index, state.global_step)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leaves the same model on all ranks."""
        if self._parts is not None:
            self._parts.stop_watching()
            self._parts.finish()
