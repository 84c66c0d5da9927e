"""Implements parameter_server(), which trains a model whose parameters live on servers."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.nn import Module

from .. import _settings
from .._communicator import Communicator
from .._library import Error
from .._parameters import ParameterClient
from .._private_names import OLDEST_FOR_ALL, require_release
from .._tensors import array_of, as_real, store
from . import _replicas


def _as_served(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor as the servers take it: dense fp32 on the CPU. It may share memory."""
    return as_real(tensor.to_dense()).to("cpu", torch.float32).contiguous()


class _Connection:
    """Holds a worker's clients of the parameter servers, and its communicator to other workers.

    The workers are "in lockstep" if staleness is 0 and each rank is also a server. Then they begin
    each step with an all-reduce of flags, which tells which parameters have gradients, and whether
    a worker has left.
    """

    def __init__(self, communicator: Any, is_lockstep: bool) -> None:
        """Starts without any clients.

        communicator: Connects the workers. It is None if the servers are separate processes.
        is_lockstep: Whether the workers begin each step with an all-reduce of flags.
        """
        self.communicator, self.is_lockstep = communicator, is_lockstep
        self.clients: list[Any] = []
        self.count = 0  # the number of parameters
        self._process = os.getpid()

    def _start(self, flags: list[int]) -> tuple[Any, torch.Tensor]:
        """Starts an all-reduce of the flags' maximum. Returns its Work and its result tensor."""
        numbers = torch.tensor(flags, dtype=torch.uint8, device="cpu")
        return self.communicator.all_reduce(array_of(numbers), op="max", async_op=True), numbers

    def any_worker(self, own: list[bool]) -> list[int] | None:
        """Returns 1 for each flag of `own` that any worker has set, and 0 for the others.

        This is a blocking all-reduce while `is_lockstep` is true. If a worker has left or failed,
        it clears `is_lockstep` for good. Without lockstep it returns None.
        """
        if self.is_lockstep:
            with contextlib.suppress(Error):
                work, numbers = self._start([0, *own])
                work.wait()
                has_left, *flags = numbers.tolist()
                if not has_left:
                    return flags
        self.is_lockstep = False
        return None

    def close(self) -> None:
        """Closes the clients, and tells workers in lockstep that this one has left.

        Those continue without their all-reduce of flags. In a forked child it does nothing.
        """
        if os.getpid() != self._process:
            return
        if self.is_lockstep:
            with contextlib.suppress(Error):  # closing the clients reports any failure
                self._start([1] + [0] * self.count)
        for client in self.clients:
            client.close()


class Served:
    """Takes the place of the optimizer for a model whose parameters live on servers.

    parameter_server() returns it, and has an example. Its step() pushes the gradients to the
    servers, and pulls their current parameters into the model.
    """

    def __init__(
        self, model: Module, optimizer: str, staleness: int | None, **options: Any
    ) -> None:
        """Puts the parameters on the servers, and overwrites them with worker 0's. Collective.

        Without TERSUM_SERVERS, buffers are copied from rank 0 too. The arguments are those of
        parameter_server(), and `options` holds its `compressors` and `pull_compressor`.
        """
        _replicas.require_whole(model, "parameter_server()")
        self._model, self._options = model, {"optimizer": optimizer, "staleness": staleness}
        self._options.update(options)
        communicator = None if _settings.variable("TERSUM_SERVERS") else Communicator()
        self._connection = _Connection(communicator, communicator is not None and staleness == 0)
        self._can_shift = self._connection.is_lockstep
        self._client_of: dict[str, Any] = {}
        self._served: dict[str, torch.Tensor] = {}  # the values that were pulled last
        self._shifts: dict[str, torch.Tensor] = {}  # local changes on top of those values
        self._shift_velocities: dict[str, torch.Tensor] = {}
        self._add(dict(model.named_parameters()))
        self._stepped = set(self._served)  # the parameters of the last update
        if communicator is not None:
            _replicas.make_equal(communicator, dict(model.named_buffers()))
        self._close = weakref.finalize(self, self._connection.close)
        kind, _, settings = optimizer.replace(" ", "").partition(":")
        self._kind = kind
        self._settings = {
            k: float(v) for k, _, v in (s.partition("=") for s in settings.split(",") if s)
        }

    def _add(self, named: dict[str, Any]) -> None:
        """Registers these parameters with the servers, and overwrites them with the values there.

        All workers must call it. If the ranks are the servers, it raises ValueError unless all pass
        the same names, shapes and dtypes.
        """
        connection = self._connection
        if connection.communicator is not None:
            _replicas.require_alike(connection.communicator, named)
        served = {name: _as_served(parameter).clone() for name, parameter in named.items()}
        arrays = {name: array_of(values) for name, values in served.items()}
        client = ParameterClient(arrays, communicator=connection.communicator, **self._options)
        connection.clients.append(client)
        connection.count += len(named)
        self._served.update(served)
        self._client_of.update(dict.fromkeys(named, client))
        self._pull(named)

    def _pull(self, named: dict[str, Any], rate: float = 1.0) -> set[str]:
        """Fetches these parameters from the servers, waits, and writes them into the model.

        Changes made outside of step() are added on top, if _track_values() has recorded them.
        `rate` is this step's factor on the learning rate. Returns the names of the parameters that
        the servers have updated since the last pull.
        """
        before = {name: self._client_of[name].version(name) for name in named}
        works = [self._client_of[n].pull(n, array_of(self._served[n])) for n in named]
        for work in works:
            work.wait()
        updated = {name for name in named if self._client_of[name].version(name) > before[name]}
        for name, parameter in named.items():
            if name in updated and name in self._shifts and self._settings.get("decay"):
                self._decay_shift(name, rate)
            store(parameter, self._expected(name))
        return updated

    def _expected(self, name: str) -> torch.Tensor:
        """Returns the fp32 CPU value that the parameter has, unless it has unrecorded changes.

        That is the last pull plus the "shift", the recorded changes made outside of step().
        """
        return (
            self._served[name] + self._shifts[name] if name in self._shifts else self._served[name]
        )

    def _track_model(self) -> dict[str, Any]:
        """Catches up with changes to the model, and returns its trainable parameters by name.

        It registers new trainable parameters with the servers, and records values that were changed
        outside of step(). Both raise ValueError unless staleness is 0 and the ranks are the
        servers. So does a new shape, or a new parameter after a worker has left.
        """
        named = dict(self._model.named_parameters())
        new = {n: p for n, p in named.items() if n not in self._served and p.requires_grad}
        if new and not self._connection.is_lockstep:
            raise ValueError(
                f"{next(iter(new))} was added after parameter_server(), which these servers do not "
                "support: add it before that call, and freeze it until it is needed"
            )
        if new:
            self._add(new)
        trained = {n: named[n] for n in self._served if n in named and named[n].requires_grad}
        for name, parameter in trained.items():
            self._track_values(name, as_real(parameter).cpu())
        return trained

    def _track_values(self, name: str, now: torch.Tensor) -> None:
        """Records how the parameter's present value `now` was changed outside of step(), if at all.

        The servers do not see changes such as loading or clamping, so this worker keeps them as a
        "shift", which it adds to whatever it pulls. Elements that are now NaN are ignored. Raises
        ValueError for a new shape, and for new values unless staleness is 0 and the ranks are the
        servers.
        """
        served = self._served[name]
        if now.shape != served.shape:
            raise ValueError(
                f"{name} has the shape {list(now.shape)}, but {list(served.shape)} on the servers: "
                "call parameter_server() after that change"
            )
        expected = self._expected(name).to(now.dtype)
        if torch.equal(now, expected) or not (changed := now.ne(expected) & ~now.isnan()).any():
            return
        if not self._can_shift:
            raise ValueError(
                f"{name} was changed outside of step(), and the servers would overwrite that: load "
                "weights before parameter_server()"
            )
        shift = self._shifts.get(name, torch.zeros_like(served))
        self._shifts[name] = torch.where(changed, now.float() - served, shift).contiguous()

    def _decay_shift(self, name: str, rate: float) -> None:
        """Applies one step of weight decay to the shift, a parameter's change outside of step().

        The servers decay only the value that they know. Decay is linear, so their part and this
        part add up to the whole. `rate` is this step's factor on the learning rate.
        """
        update = self._settings["decay"] * self._shifts[name]
        if momentum := self._settings.get("momentum"):
            update += momentum * self._shift_velocities.get(name, 0)
            self._shift_velocities[name] = update
        default = 0.001 if self._kind == "adam" else 0.01
        self._shifts[name] -= rate * self._settings.get("lr", default) * update

    def _used(self, trained: dict[str, Any]) -> dict[str, Any]:
        """Returns those of the trainable parameters `trained` that this step may update.

        If the workers step together (staleness 0, the ranks are the servers, none has left), this
        is collective, and returns those that any worker has a gradient for. Otherwise it returns
        all, and the servers find that out.
        """
        own = [name in trained and trained[name].grad is not None for name in self._served]
        if (used := self._connection.any_worker(own)) is not None:
            return {n: trained[n] for n, on in zip(self._served, used) if on and n in trained}
        return trained

    def step(self, rate: Any = 1.0, closure: Callable[[], Any] | None = None) -> Any:
        """Pushes the gradients, pulls the updated parameters, and sets the gradients to None.

        It blocks while this worker is further ahead of the slowest one than `staleness` allows.
        A parameter stays as it is if no worker has a gradient for it, or if it is frozen. All
        workers must freeze the same ones in the same step.

        rate: a factor by which the learning rate is multiplied in this step, for schedules.
        closure: a function that computes the loss and its gradients. It may also be passed as the
            only positional argument.

        Returns the closure's loss, or None without a closure. Raises ValueError if the model has
        changed in a way that the servers cannot follow, such as a parameter with a new shape.

        Example:

            loss_fn(model(x), y).backward()
            optimizer.step(rate=min(1.0, (step + 1) / 100))  # linear warm-up
        """
        if callable(rate):
            rate, closure = 1.0, rate
        with torch.enable_grad():
            loss = closure() if closure else None
        used = self._used(self._track_model())
        for name, parameter in used.items():
            own = parameter.grad
            if own is None and not self._connection.is_lockstep:
                self._client_of[name].skip(name)
                continue
            # Zeros let error feedback send its residual to a step that another worker causes.
            gradient = torch.zeros_like(self._served[name]) if own is None else _as_served(own)
            self._client_of[name].push(name, array_of(gradient), rate)
        self._stepped = self._pull(used, rate) or self._stepped
        self.zero_grad()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Resets the model's gradients, as torch.optim.Optimizer.zero_grad() does."""
        self._model.zero_grad(set_to_none)

    @property
    def version(self) -> int:
        """The number of updates that the servers had applied to the parameters pulled last.

        If these differ, it is the lowest; if none of them is trainable, it is 0. An update is a
        joint step of all workers or, if they are asynchronous, a step of any one.
        """
        named = self._model.named_parameters()
        known = [n for n, p in named if p.requires_grad and n in self._client_of]
        return int(
            min((self._client_of[n].version(n) for n in known if n in self._stepped), default=0)
        )

    def close(self) -> None:
        """Waits until this worker's gradients have reached the servers, and disconnects it.

        The other workers no longer wait for it afterwards.
        """
        self._close()


def parameter_server(
    model: Module,
    optimizer: str = "sgd:lr=0.01",
    staleness: int | None = 0,
    compressors: dict[str, str] | None = None,
    pull_compressor: str = "none",
) -> Served:
    """Puts the parameters of `model` on servers, and returns the optimizer to train it with.

    Call it on all workers. They start from the parameters of worker 0. TERSUM_SERVERS names the
    servers, and then TERSUM_SECRET must be theirs. If it is not set, each rank is also a server. No
    process group is needed.

    model: a model that is not sharded.
    optimizer: the update that the servers apply, such as "sgd:lr=0.1,momentum=0.9" or
        "adam:lr=0.001".
    staleness: how many steps a worker may be ahead of the slowest one. With 0 all workers step
        together, and None sets no limit.
    compressors: compressors for the pushed gradients by parameter name, such as {"fc.weight":
        "qint:bits=4+ef"}. Tersum's settings decide for the other parameters.
    pull_compressor: the compressor for the pulled parameters, such as "qint:bits=4".

    Returns a Served. Raises ValueError if FSDP or tensor parallelism has sharded the model, or if
    an argument is invalid.

    Example:

        optimizer = tersum.torch.parameter_server(model, "sgd:lr=0.1,momentum=0.9", staleness=3)
        for x, y in data:
            loss(model(x), y).backward()
            optimizer.step()
        optimizer.close()
    """
    require_release(OLDEST_FOR_ALL, "parameter_server()")
    options = {"compressors": compressors, "pull_compressor": pull_compressor}
    return Served(model, optimizer, staleness, **options)
