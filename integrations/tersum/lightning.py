"""Compresses gradients under Lightning's Trainer and under Fabric.

Example:

    lightning.Trainer(strategy=TersumStrategy("preset:lean"))
    lightning.Fabric(strategy=TersumFabricStrategy("preset:lean"))
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from lightning.fabric.strategies import DDPStrategy as FabricDDPStrategy
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy

from .torch._attach import Attachment, Options, Policy, attach, checkpoints
from .torch._attach.lightning import KEY, Events
from .torch._attach.optimizer_state import optimizers_of
from .torch._attach.parts import Watcher
from .torch._attach.policy import sync_refusal
from .torch._frameworks.ddp.attach import start_in_backward
from .torch._frameworks.ddp.model import trained_parameters
from .torch._gradients.forward import Hook

__all__ = ["TersumCallback", "TersumFabricStrategy", "TersumStrategy"]


class TersumCallback(Events, Callback):
    """A Lightning callback that compresses gradients, and keeps the residuals in checkpoints.

    Use it with the FSDP and DeepSpeed strategies. For DDP, TersumStrategy does the same. Both give
    the spec, the bytes, the waiting and the noise to the Trainer's loggers, as `tersum/...`.

    compressor, rules, weights: as for tersum.torch.compress().
    accumulation: as for tersum.torch.compress(). "local" crosses the link once in a step.
    sync: a method of tersum.torch.sync(). It excludes all other options. The ranks' weights are
        averaged before each Trainer.save_checkpoint(), and after the last step.
    overlap: whether to overlap the exchange with the next forward pass, as tersum.torch.overlap()
        does.

    Options that are not given come from the TERSUM_* environment variables. Raises ValueError if
    `sync` is combined with another option.

    Example:

        lightning.Trainer(strategy="fsdp", callbacks=[TersumCallback("preset:lean")])
    """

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
        """Checks and stores the options. Compression begins at the first training batch.

        `compressor`, `rules` and `weights` are as for tersum.torch.compress(), and `overlap` turns
        tersum.torch.overlap() on. `sync` is a method of tersum.torch.sync() to use instead, and
        raises ValueError together with any of them.
        """
        options = Options.of(compressor, rules, sync, overlap, weights, accumulation=accumulation)
        super().__init__(options)


class TersumStrategy(DDPStrategy):
    """A DDPStrategy that compresses gradients, and keeps the residuals in Lightning's checkpoints.

    compressor, rules, sync, overlap: as for TersumCallback.
    keywords: are passed on to DDPStrategy.

    Example:

        trainer = lightning.Trainer(strategy=TersumStrategy("preset:lean"))
    """

    def __init__(
        self,
        compressor: str = "",
        rules: Mapping[str, str] | None = None,
        *,
        sync: str = "",
        overlap: bool | None = None,
        **keywords: Any,
    ) -> None:
        """Creates a DDPStrategy from `keywords`, and a TersumCallback from the other arguments."""
        super().__init__(**keywords)
        self._callback = TersumCallback(compressor, rules, sync=sync, overlap=overlap)

    def connect(self, model: Any) -> None:
        """Connects the module as usual, and adds a TersumCallback unless its Trainer has one.

        If it has one, that callback's options apply, and this strategy's are ignored.
        """
        self._callback.join(model.trainer)
        super().connect(model)

    def statistics(self) -> dict[str, int]:
        """Returns this rank's counters of steps and bytes, such as sent_bytes and dense_bytes.

        They are those of tersum.torch.statistics(), or with `sync` those of sync(). Raises
        ValueError if no distributed training has begun in this process, or if the Trainer was given
        a TersumCallback, which then has the counters.
        """
        return self._callback.statistics()


class TersumFabricStrategy(FabricDDPStrategy):
    """A DDPStrategy for Fabric that compresses gradients.

    fabric.save() and fabric.load() include a model's residuals if their state has its optimizer.

    compressor, rules, overlap: as for TersumCallback.
    sync: is refused, because Tersum cannot tell when the program saves. Call tersum.torch.sync().
    keywords: are passed on to Fabric's DDPStrategy.

    Example:

        fabric = lightning.Fabric(strategy=TersumFabricStrategy("preset:lean"))
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
    """

    def __init__(
        self,
        compressor: str = "",
        rules: Mapping[str, str] | None = None,
        *,
        sync: str = "",
        overlap: bool | None = None,
        **keywords: Any,
    ) -> None:
        """Creates Fabric's DDPStrategy from `keywords`, and checks and stores the other options.

        They are as for TersumCallback. Raises ValueError if `sync` or TERSUM_TORCH_SYNC is set.
        """
        super().__init__(**keywords)
        self._options = Options.of(compressor, rules, sync, overlap)
        if self._options.sync:
            raise sync_refusal(self._options.sync)
        self._models: list[Any] = []
        self._optimizers: list[Any] = []
        self._attachments: dict[Any, Attachment] = {}
        self._watcher: Watcher | None = None  # for models that the program shards itself

    def setup_module(self, module: Any) -> Any:
        """Wraps the module in DDP and returns that. Fabric calls it.

        Compression begins in the first backward pass, when the optimizers are known.
        """
        model = super().setup_module(module)
        self._models.append(model)
        self._watcher = self._watcher or Watcher(Policy(self._options))
        trained_parameters(model)
        model.register_forward_pre_hook(Hook(torch.compiler.disable(self._before_forward)))
        return model

    def setup_optimizer(self, optimizer: Any) -> Any:
        """Sets the optimizer up as Fabric does, and records it to match it with its model later."""
        self._optimizers.append(optimizer)
        return super().setup_optimizer(optimizer)

    def _before_forward(self, model: Any, _: Any) -> None:
        """Arranges for compression to be set up in the model's next backward pass.

        This forward pre-hook does nothing under no_grad(), or if the model is set up already.
        """
        if torch.is_grad_enabled() and model not in self._attachments:
            start_in_backward(model, self._attachment)

    def _attachment(self, model: Any) -> Attachment:
        """Returns the Attachment, which holds the model's compression and its state.

        The first call for a model sets that up with the model's optimizers, and is collective.
        """
        if model not in self._attachments:
            optimizers = optimizers_of(model.parameters(), self._optimizers)
            self._attachments[model] = attach(model, optimizers, self._options)
        return self._attachments[model]

    def _attachments_in(self, state: Any) -> dict[str, Attachment]:
        """Returns the Attachment of each model that an optimizer in a checkpoint's `state` trains.

        The keys are the models' indices in the order of setup(), as strings. Models that are not
        yet compressed are set up now, which is collective.
        """
        values = state.values() if isinstance(state, Mapping) else ()
        optimizers = [one for one in values if isinstance(one, torch.optim.Optimizer)]
        return {
            str(index): self._attachment(model)
            for index, model in enumerate(self._models)
            if optimizers_of(model.parameters(), optimizers)
        }

    def save_checkpoint(self, path: Any, state: Any, *arguments: Any, **keywords: Any) -> None:
        """Saves a checkpoint as Fabric does, with Tersum's state of all ranks added. Collective.

        That state, such as residuals, is added only for models whose optimizer is in `state`.
        """
        attachments = self._attachments_in(state)
        if states := {key: checkpoints.gather(one) for key, one in attachments.items()}:
            state = {**state, KEY: states}
        super().save_checkpoint(path, state, *arguments, **keywords)

    def load_checkpoint(self, path: Any, state: Any = None, *arguments: Any, **more: Any) -> Any:
        """Loads a checkpoint as Fabric does, and returns its remaining entries. Collective.

        It also restores Tersum's state, such as residuals, of the models whose optimizer is in
        `state`. If the checkpoint lacks a state that is needed, rank 0 logs a warning.
        """
        attachments = self._attachments_in(state)
        rest = super().load_checkpoint(path, state, *arguments, **more)
        saved = rest.pop(KEY, {})
        for key, attachment in attachments.items():
            if saved.get(key):
                attachment.load(saved[key])
            else:
                attachment.resume_without(f"{path} has no Tersum state")
        return rest

    def finish(self) -> None:
        """Gives all ranks the same, final weights. Call it on all ranks at the end of training.

        With `overlap` it applies the last optimizer step, which would otherwise wait for the next
        forward pass. Otherwise it does nothing.
        """
        for attachment in self._attachments.values():
            attachment.finish()

    def statistics(self, index: int = 0) -> dict[str, int]:
        """Returns this rank's step and byte counters for the model at `index` in order of setup().

        Raises ValueError if that model has not been trained yet.
        """
        if self._models[index] not in self._attachments:
            raise ValueError("this model has not been trained yet")
        return self._attachments[self._models[index]].statistics()
