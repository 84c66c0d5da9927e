"""What ranks that come and go must have in common, and the loop around training."""

import copy
import functools

import torch

from ... import _elastic
from ...common.exceptions import HorovodInternalError, HostsUpdatedInterrupt
from .._checkpoints import snapshots
from ..functions import broadcast_object, broadcast_optimizer_state, broadcast_parameters
from ..mpi_ops import init, shutdown
from .sampler import ElasticSampler


class TorchState:
    """A model, an optimizer, and whatever else belongs to the state of training, as attributes: TorchState(model=model,
    optimizer=optimizer, epoch=0, batch=0).

    commit() keeps a copy in memory, to which training returns if a rank is lost."""

    def __init__(self, model=None, optimizer=None, **others):
        values = {"model": model, "optimizer": optimizer, **others}
        self._names = [name for name, value in values.items() if value is not None or name in others]
        self._reset_callbacks = []
        for name, value in values.items():
            setattr(self, name, value)
        self.save()

    def register_reset_callbacks(self, callbacks):
        """Functions that are called after each change of ranks, before training goes on."""
        self._reset_callbacks.extend(callbacks)

    def on_reset(self):
        for name in self._names:
            if isinstance(getattr(self, name), ElasticSampler):
                getattr(self, name).reset()
        for callback in self._reset_callbacks:
            callback()

    def commit(self):
        """Keeps the state, and looks whether ranks wait to join."""
        self.save()
        self.check_host_updates()

    def check_host_updates(self):
        """Raises HostsUpdatedInterrupt on all ranks if the ranks are to change."""
        if broadcast_object(_elastic.has_news(), 0, "elastic.news"):
            raise HostsUpdatedInterrupt()

    def save(self):
        with snapshots():
            self._saved = {name: copy.deepcopy(_content(getattr(self, name))) for name in self._names}

    def restore(self):
        """Returns to the last commit."""
        for name, content in self._saved.items():
            value = getattr(self, name)
            if _has_state(value):
                with snapshots():
                    value.load_state_dict(copy.deepcopy(content))
            else:
                setattr(self, name, copy.deepcopy(content))

    def sync(self):
        """Gives all ranks the state of rank 0."""
        others = {}
        for name in self._names:
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                broadcast_parameters(value.state_dict(), 0)
            elif isinstance(value, torch.optim.Optimizer):
                broadcast_optimizer_state(value, 0, getattr(self, "model", None))
            else:
                others[name] = _content(value)
        for name, content in broadcast_object(others, 0, "elastic.state").items():
            value = getattr(self, name)
            if _has_state(value):
                value.load_state_dict(content)
            else:
                setattr(self, name, content)
        self.save()


def _has_state(value):
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _content(value):
    return value.state_dict() if _has_state(value) else value


def run(function):
    """For a function that trains: function(state, ...). It is called again whenever ranks have come or gone, with the
    state of the last commit on all ranks."""
    @functools.wraps(function)
    def train(state, *args, **kwargs):
        while True:
            try:
                state.sync()
                _elastic.has_state = True
                return function(state, *args, **kwargs)
            except HorovodInternalError:
                state.restore()
            except HostsUpdatedInterrupt:
                pass
            shutdown()
            init()
            state.on_reset()
    return train
