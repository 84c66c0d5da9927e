"""Declares what the rest of tersum.torch may ask about a model's framework."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from .._compiler import hide_package


@functools.cache
def _load(name: str) -> Any:
    """Imports a module, and hides its functions from torch.compile()."""
    module = importlib.import_module(name)
    hide_package()
    return module


class Framework:
    """Reads one model without communicating. This base class stands for a plain module.

    An instance keeps its model alive, so do not store it.
    """

    name = ""  # the folder of the framework, or "" for a plain module
    description = "a plain model"  # what error messages call such a model
    _label = "PyTorch"
    no_sync = "no_sync()"  # how a training loop marks the micro-batches before the last
    is_replicated = False  # Each rank holds all of the model, and no forward pass needs the others.
    owns_step = False  # The framework runs the backward pass and the update, and saves their state.
    has_sharded_parameters = False  # The parameters are DTensors, which sync() and elastic() take.
    takes_lossy_weights = False  # weights= may be a compressor spec.
    resolves_rules = False  # Its Source matches rules against all aliases of a name by itself.
    refused_options: tuple[str, ...] = ()  # the arguments of compress() that it does not take

    def __init__(self, model: Any) -> None:
        self.model = model

    @staticmethod
    def wraps(model: Any, /) -> bool:
        """Returns whether this framework has wrapped or sharded the model."""
        return False

    @classmethod
    def load(cls, part: str) -> Any:
        """Returns a module of the framework's folder, which is imported on first use.

        "gradients" has make_source(), and for sharded models gather_weights(). "state" has
        follow(), which connects error feedback. "attach" has KIND, for TERSUM_AUTO and adapters.
        """
        return _load(f"{__package__}.{cls.name}.{part}")

    def label(self) -> str:
        """Returns what the summary calls this way of training, such as "FSDP2"."""
        return self._label

    @property
    def module(self) -> Any:
        """The module to which the names of parameters are relative."""
        return self.model

    @property
    def owner_of_weights(self) -> Any:
        """The module that all-gathers the weights. Several wrappers may share it."""
        return self.model

    def groups(self) -> list[dist.ProcessGroup]:
        """Returns process groups that connect all ranks of the model, by a collective on each.

        In a pipeline these ranks are only a part of the job. The list is empty if `owns_step`.
        """
        return []

    def setup_groups(self) -> list[dist.ProcessGroup]:
        """Returns the process groups of the ranks that set the model up and load it together."""
        return self.groups()

    def parameter_names(self) -> dict[Tensor, str]:
        """Maps each parameter to the name under which its gradient is exchanged."""
        return {param: name for name, param in self.module.named_parameters()}

    def exchanged_name(self, name: str) -> str:
        """Returns the name under which the gradient of this parameter of `module` is exchanged."""
        return name

    def hidden_parameters(self) -> dict[Tensor, str]:
        """Returns all parameters with their names, if the model no longer lists some. Else {}."""
        return {}

    def optimizers(self, given: Sequence[Any]) -> Sequence[Any]:
        """Returns the optimizers that update the model, of which the program has named `given`."""
        return given

    def advice(self) -> list[str]:
        """Returns a line for each of the framework's settings that slows the job down."""
        return []

    # These concern only the module itself, and not its submodules.

    def sharded_parameters(self) -> dict[Tensor, Tensor]:
        """Maps the parameters that the module shows while it is gathered to their shards."""
        return {}

    def shard_counts(self) -> list[int]:
        """Returns the number of shards for each group of parameters that a rule may name."""
        return []

    def is_gathered(self) -> bool:
        """Returns whether the module holds unsharded weights that reshard() would free."""
        return False

    def reshard(self) -> None:
        """Frees the gathered weights, so that the module shows its shards again."""
