"""Compresses gradients under Hugging Face's Trainer.

Example:

    Trainer(model, arguments, ..., callbacks=[TersumCallback("preset:lean")])
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from transformers import Trainer, TrainerCallback

from ._output import Log
from .torch._attach import Attachment, Options, Policy, checkpoints, figures, policy
from .torch._attach.compressed import CompressAttachment
from .torch._attach.parts import Parts
from .torch._frameworks import refuse_tensor_parallelism_alone, wrapped_in

__all__ = ["TersumCallback"]


def _locals_of_training() -> dict[str, Any]:
    """Returns the local variables of the running Trainer.train(), found on the call stack.

    They come from the innermost Trainer method that has `resume_from_checkpoint`: callbacks are
    given neither that nor the Trainer. Raises RuntimeError if there is no such method.
    """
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
            "this Trainer's train() has no resume_from_checkpoint argument, so Tersum cannot tell "
            "whether it resumes: add that argument to your train(), or update Tersum"
        )
    raise RuntimeError("TersumCallback works only inside Trainer.train()")


def _refuse_unwrapped(trainer: Any) -> None:
    """Raises a ValueError that explains why the Trainer's model is not in DDP, FSDP or DeepSpeed.

    Call it only for such a model. If no parameter requires a gradient, and there is no tensor
    parallelism, it returns and leaves the error to Parts.
    """
    model, parallelism = (
        trainer.model_wrapped,
        getattr(trainer.accelerator, "parallelism_config", None),
    )
    refuse_tensor_parallelism_alone(model, is_known=bool(parallelism and parallelism.tp_enabled))
    if not any(one.requires_grad for one in model.parameters()):
        return
    if trainer.accelerator.num_processes == 1:
        raise ValueError(
            "the program has a process group, but Accelerate sees one process, so the ranks would "
            "train independently: start it with torchrun, and on CPUs set use_cpu=True"
        )
    if hasattr(trainer, "model_preparation_time"):  # an evaluation has prepared the model
        raise ValueError(
            "the Trainer has not wrapped its model in DDP, FSDP or DeepSpeed, so the ranks would "
            "train independently. Calling evaluate() or predict() before train() causes that: use "
            "eval_on_start=True instead"
        )
    raise ValueError(
        "the Trainer has not wrapped its model in DDP, FSDP or DeepSpeed, so the ranks would train "
        "independently: let the Trainer prepare the model"
    )


def _skip_unlogged_norms(trainer: Any) -> None:
    """Patches this Trainer to compute the gradient norm only in step 1 and in steps that log it.

    Even without clipping it would read all gradients in every step, which prevents overlap.
    """
    read = getattr(type(trainer), "_get_grad_norm", None)

    def norm(model: Any, grad_norm: Any = None) -> Any:
        """Returns the Trainer's gradient norm if it is given or will be logged, or else None."""
        step, every = trainer.state.global_step + 1, trainer.state.logging_steps
        if read is None or (grad_norm is None and step > 1 and (not every or step % every)):
            return None
        return read(trainer, model, grad_norm)

    trainer._get_grad_norm = norm


def _resume(attachment: Attachment, folder: str, index: int, step: int) -> None:
    """Restores the state of model number `index` from a checkpoint of this step. Collective."""
    if isinstance(attachment, CompressAttachment) and attachment.is_saved_by_engine:
        attachment.catch_up(folder)
    elif states := checkpoints.read_files(attachment, folder, index):
        attachment.load(states)
    elif isinstance(attachment, CompressAttachment) and not attachment.has_state:
        attachment.set_step(step)


def _write_spec(reporter: Any, spec: str, step: int) -> None:
    """Gives the spec to a callback of TensorBoard as text, and to one of W&B as configuration."""
    if (writer := getattr(reporter, "tb_writer", None)) is not None:
        figures.write_text(writer, spec, step)
    elif (run := getattr(getattr(reporter, "_wandb", None), "run", None)) is not None:
        run.config.update({figures.SPEC: spec}, allow_val_change=True)


class _Logging(TrainerCallback):
    """Adds Tersum's figures to the Trainer's logs. It stands before all callbacks that report them.

    TersumCallback keeps its place, because the order of its other methods matters to a program.
    """

    def __init__(self, handler: Any, source: figures.Figures) -> None:
        self._handler, self._figures = handler, source

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a Trainer belongs to no training, so it gets a callback that does nothing."""
        return TrainerCallback, ()

    def install(self) -> None:
        """Becomes the first callback, in place of any that a failed training has left."""
        others = [one for one in self._handler.callbacks if not isinstance(one, _Logging)]
        self._handler.callbacks = [self, *others]  # The Trainer is iterating over the old list.

    def on_log(self, args: Any, state: Any, control: Any, **named: Any) -> None:
        """Extends the entries with the training's loss, and those at its end.

        Callbacks get only numbers, since many can take nothing else.
        """
        logs = named.get("logs") or {}
        if not (keys := logs.keys() & {"loss", "train_loss"}):
            return
        if (entry := self._figures.take(state.global_step)) is None:
            return
        logs.update(entry.numbers)
        for kept in state.log_history[-1:]:  # The Trainer has made this copy already.
            if kept.get("step") == state.global_step and keys <= kept.keys():
                kept.update(entry.numbers, **{figures.SPEC: entry.spec} if entry.spec else {})
        for one in self._handler.callbacks if entry.spec and state.is_world_process_zero else ():
            write = functools.partial(_write_spec, one, entry.spec, state.global_step)
            figures.offer_spec(one, write)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leaves the Trainer's callbacks as they were."""
        self._handler.callbacks = [one for one in self._handler.callbacks if one is not self]


class _Averaging(TrainerCallback):
    """Averages the ranks' weights under sync(), before each checkpoint and after the last step.

    It is the Trainer's last callback, so it sees the saves that any other callback has requested.
    """

    def __init__(self, handler: Any, parts: Parts) -> None:
        self._handler, self._parts = handler, parts

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of a Trainer belongs to no training, so it gets a callback that does nothing."""
        return TrainerCallback, ()

    def install(self) -> None:
        """Becomes the last callback, in place of any that a failed training has left."""
        others = [other for other in self._handler.callbacks if not isinstance(other, _Averaging)]
        self._handler.callbacks = [*others, self]

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Averages if the Trainer is about to save or to stop."""
        # With "best", the Trainer decides to save after an evaluation, and tells no callback.
        may_be_best = control.should_evaluate and args.save_strategy == "best"
        if control.should_save or control.should_training_stop or may_be_best:
            self._parts.before_save()

    on_epoch_end = on_evaluate = on_log = on_step_end

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Leaves the Trainer's callbacks as they were."""
        self._handler.callbacks = [other for other in self._handler.callbacks if other is not self]


class TersumCallback(TrainerCallback):
    """A Trainer callback that compresses gradients, and keeps the residuals in checkpoints.

    It adds the spec, the bytes, the waiting and the noise to the Trainer's logs, as `tersum/...`.

    compressor, rules, weights: as for tersum.torch.compress().
    accumulation: as for tersum.torch.compress(). "local" crosses the link once in a step.
    sync: a method of tersum.torch.sync(). It excludes all other options. The ranks' weights are
        averaged before each of the Trainer's checkpoints, and after the last step.
    overlap: whether to overlap the exchange with the next forward pass, as tersum.torch.overlap()
        does. It saves time only with max_grad_norm=0 and ddp_find_unused_parameters=False.

    Options that are not given come from the TERSUM_* environment variables. During training,
    `weights` also applies to sharded models that are not trained, such as a reference model. Raises
    ValueError if `sync` is combined with another option.

    Example:

        callback = TersumCallback("preset:lean")
        Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
        print(callback.statistics())
    """

    _is_from_launcher = False
    _logging: _Logging | None = None  # It waits here until Tersum holds the model.

    def __init__(
        self,
        compressor: str = "",
        rules: Mapping[str, str] | None = None,
        *,
        sync: str = "",
        overlap: bool | None = None,
        weights: str = "",
        accumulation: str = "",
    ) -> None:
        """Checks and stores the options. Compression begins when training does.

        `compressor`, `rules` and `weights` are as for tersum.torch.compress(), and `overlap` turns
        tersum.torch.overlap() on. `sync` is a method of tersum.torch.sync() to use instead, and
        raises ValueError together with any of them.
        """
        self._options = Options.of(
            compressor, rules, sync, overlap, weights, accumulation=accumulation
        )
        self._parts: Parts | None = None
        self._folder = ""

    def __getstate__(self) -> dict[str, Any]:
        """Returns the attributes to copy or pickle, without those that belong to a training."""
        state = {**vars(self), "_parts": None, "_logging": None}
        state.pop("on_train_begin", None)  # The launcher guards that method anew.
        return state

    @property
    def _policy(self) -> Policy:
        """The policy for its models."""
        if self._is_from_launcher:
            return dataclasses.replace(policy.launched, options=self._options)
        return Policy(self._options)

    def statistics(self) -> dict[str, int]:
        """Returns this rank's counters of steps and bytes, such as sent_bytes and dense_bytes.

        They are those of tersum.torch.statistics(), or with `sync` those of sync(). Raises
        ValueError if no distributed training has begun with this callback.
        """
        if self._parts is None:
            raise ValueError("no distributed training has begun with this callback")
        return self._parts.statistics()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Sets compression or sync() up, and restores its state if the Trainer resumes. Collective.

        The Trainer calls it after wrapping the model and loading the checkpoint. With one rank it
        only logs a warning. With more, it raises ValueError if the model is not wrapped in DDP,
        FSDP or DeepSpeed. With `overlap` under DDP and no clipping, it also makes the Trainer skip
        the gradient norms that it does not log.
        """
        if not dist.is_initialized() or dist.get_world_size() == 1:
            Log().warning("tersum: the world size is 1, so there is nothing to compress")
            return
        try:
            training = _locals_of_training()
        except RuntimeError:
            if not self._policy.may_leave_alone:
                raise
            return  # The launcher finds the model as in a training loop of the program's own.
        trainer, resumed = training["self"], training["resume_from_checkpoint"]
        if not (wrapped_in(trainer.model_wrapped) or self._policy.may_leave_alone):
            _refuse_unwrapped(trainer)
        if self._options.sync and getattr(args, "enable_jit_checkpoint", False):
            raise ValueError(
                "with enable_jit_checkpoint each rank saves at a time of its own, so Tersum cannot "
                "average the weights of a sync method first: turn it off, or use a compressor"
            )
        self._folder = trainer._get_output_dir(training.get("trial"))
        if resumed:
            checkpoints.note_resume_from(resumed, wrapped_in(trainer.model_wrapped).values())
        self._parts = Parts(trainer.model_wrapped, [trainer.optimizer], self._policy)
        source = figures.Figures(self._parts, state.global_step)
        self._logging = _Logging(trainer.callback_handler, source)
        if self._options.sync:
            _Averaging(trainer.callback_handler, self._parts).install()
        for index, attachment in enumerate(self._parts.attachments):
            if self._policy.options.overlap and attachment.is_replicated and not args.max_grad_norm:
                _skip_unlogged_norms(trainer)
            if resumed:
                _resume(attachment, resumed, index, state.global_step)

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Begins to extend the Trainer's logs, unless TERSUM_AUTO leaves the model alone."""
        if self._logging is not None and self._parts is not None and self._parts.holders:
            self._logging.install()
            self._logging = None

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Adds this rank's state, such as residuals, as a file to the Trainer's new checkpoint.

        It writes nothing with save_only_model, with DeepSpeed, whose engine saves that state, or if
        the step count is enough to resume.
        """
        folder = f"{self._folder}/checkpoint-{state.global_step}"
        for index, attachment in enumerate(self._parts.attachments if self._parts else ()):
            if not (attachment.is_saved_by_engine or args.save_only_model):
                checkpoints.save_file(attachment, folder, index, state.global_step)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Gives all ranks the same, final weights. The Trainer calls it on all ranks.

        With `overlap` it applies the last optimizer step, which would otherwise wait for the next
        forward pass. With `sync` it averages the weights. Untrained sharded models that first run
        after this call keep their own all-gathers, so `weights` does not apply to them.
        """
        self._logging = None
        if self._parts is not None:
            self._parts.stop_watching()
            self._parts.finish()
