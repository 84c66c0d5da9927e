"""Tersum for Lightning's Trainer and for Fabric.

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

from .torch._attach import Attachment, Options, attach, checkpoints, optimizers_of
from .torch._attach.first_pass import start_in_backward
from .torch._attach.lightning import KEY, Events
from .torch._attach.others import Watcher
from .torch._gradients.forward import Hook
from .torch._gradients.tap import trained_parameters

__all__ = ["TersumCallback", "TersumFabricStrategy", "TersumStrategy"]


class TersumCallback(Events, Callback):
    """What TersumStrategy does, as a callback for the strategies of FSDP and DeepSpeed.

    compressor, rules, weights: as for tersum.torch.compress().
    sync: a method of tersum.torch.sync(), in place of all other options.
    overlap: as tersum.torch.overlap().
    What is not given comes from the TERSUM_* variables.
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
        super().__init__(Options.of(compressor, rules, sync, overlap, weights))


class TersumStrategy(DDPStrategy):
    """DDPStrategy with compressed gradients, whose residuals are in Lightning's checkpoints.

    It takes the options of TersumCallback. Other keywords are those of DDPStrategy.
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
        super().__init__(**keywords)
        self._callback = TersumCallback(compressor, rules, sync=sync, overlap=overlap)

    def connect(self, model: Any) -> None:
        """Adds the callback to the model's Trainer."""
        self._callback.join(model.trainer)
        super().connect(model)

    def statistics(self) -> dict[str, int]:
        """The counters of tersum.torch.statistics(), or those of sync()."""
        return self._callback.statistics()


class TersumFabricStrategy(FabricDDPStrategy):
    """Fabric's DDPStrategy with compressed gradients. It takes the options of TersumStrategy.

    fabric.save() and fabric.load() keep the residuals, if their state has an optimizer.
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
        super().__init__(**keywords)
        self._options = Options.of(compressor, rules, sync, overlap)
        self._models: list[Any] = []
        self._optimizers: list[Any] = []
        self._attachments: dict[Any, Attachment] = {}
        self._watcher: Watcher | None = None  # for models that the program shards itself

    def setup_module(self, module: Any) -> Any:
        """Tersum starts in the first backward pass, when the optimizers are known."""
        model = super().setup_module(module)
        self._models.append(model)
        self._watcher = self._watcher or Watcher("")
        trained_parameters(model)
        model.register_forward_pre_hook(Hook(torch.compiler.disable(self._before_forward)))
        return model

    def setup_optimizer(self, optimizer: Any) -> Any:
        """Notes the optimizer."""
        self._optimizers.append(optimizer)
        return super().setup_optimizer(optimizer)

    def _before_forward(self, model: Any, _: Any) -> None:
        if torch.is_grad_enabled() and model not in self._attachments:
            start_in_backward(model, self._attachment, bool(self._options.sync))

    def _attachment(self, model: Any) -> Attachment:
        if model not in self._attachments:
            optimizers = optimizers_of(model.parameters(), self._optimizers)
            self._attachments[model] = attach(model, optimizers, self._options)
        return self._attachments[model]

    def _in(self, state: Any) -> dict[str, Attachment]:
        """Those of the models that an optimizer of `state` trains, by their place in setup."""
        values = state.values() if isinstance(state, Mapping) else ()
        optimizers = [one for one in values if isinstance(one, torch.optim.Optimizer)]
        return {
            str(index): self._attachment(model)
            for index, model in enumerate(self._models)
            if optimizers_of(model.parameters(), optimizers)
        }

    def save_checkpoint(self, path: Any, state: Any, *arguments: Any, **keywords: Any) -> None:
        """Adds the states of all ranks."""
        if states := {key: checkpoints.gather(one) for key, one in self._in(state).items()}:
            state = {**state, KEY: states}
        super().save_checkpoint(path, state, *arguments, **keywords)

    def load_checkpoint(self, path: Any, state: Any = None, *arguments: Any, **more: Any) -> Any:
        """Restores them after the models and optimizers."""
        attachments = self._in(state)
        rest = super().load_checkpoint(path, state, *arguments, **more)
        saved = rest.pop(KEY, {})
        for key, attachment in attachments.items():
            if key in saved:
                attachment.load(saved[key])
            else:
                attachment.go_on_without(f"{path} has none")
        return rest

    def finish(self) -> None:
        """Leaves the same models on all ranks. With sync= call it at the end of the training."""
        for attachment in self._attachments.values():
            attachment.finish()

    def statistics(self, index: int = 0) -> dict[str, int]:
        """The counters of a model, by its place in setup()."""
        if self._models[index] not in self._attachments:
            raise ValueError("this model has not been trained yet")
        return self._attachments[self._models[index]].statistics()
