"""Stands for Horovod's elastic training with Keras. Only its snapshot of the state works."""

from __future__ import annotations

import copy
from typing import Any

from .._basics import not_built
from .._objects import broadcast_object
from ._backend import to_numpy, variables_among
from ._collectives import broadcast_variables
from .callbacks import state_of


def refused(name: str) -> Any:
    """Returns what stands for a name of elastic training."""
    return not_built(
        f"hvd.elastic.{name}",
        "elastic training with TensorFlow and Keras",
        "save checkpoints and restart the job, or use horovod.torch",
    )


run = refused("run")
CommitStateCallback = refused("CommitStateCallback")
UpdateBatchStateCallback = refused("UpdateBatchStateCallback")
UpdateEpochStateCallback = refused("UpdateEpochStateCallback")


class KerasState:
    """A snapshot in memory of a model, its optimizer, and the given values, which are attributes.

    The job does not outlive the loss of a rank, since there is no hvd.elastic.run().
    """

    def __init__(self, model: Any, optimizer: Any = None, **values: Any) -> None:
        self.model, self.optimizer = model, optimizer or getattr(model, "optimizer", None)
        self._names = list(values)
        vars(self).update(values)
        self.commit()

    def _variables(self) -> list[Any]:
        return [*variables_among(self.model.weights), *state_of(self.optimizer)]

    def _values(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._names}

    def commit(self) -> None:
        """Takes a new snapshot."""
        self._arrays = [(variable, to_numpy(variable).copy()) for variable in self._variables()]
        self._saved = copy.deepcopy(self._values())

    def restore(self) -> None:
        """Returns to the last snapshot."""
        for variable, array in self._arrays:
            variable.assign(array)
        vars(self).update(copy.deepcopy(self._saved))

    def sync(self) -> None:
        """Gives all ranks the state of rank 0, and takes a snapshot."""
        broadcast_variables(self._variables(), 0)
        vars(self).update(broadcast_object(self._values()))
        self.commit()
