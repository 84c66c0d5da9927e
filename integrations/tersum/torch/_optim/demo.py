"""Implements DeMo, in which ranks exchange only the strongest frequencies of their momenta.

Source: Peng, Quesnelle and Kingma, "DeMo: decoupled momentum optimization" (arXiv 2411.19870). The
compressor "demo" keeps the momentum, transforms it and selects coefficients. This module applies
the update, which is the same on all ranks.
"""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ... import _devices, _patches
from ..._entries import KEY
from ..._library import PeerLost, Timeout
from .. import _agreement, _registry, _replicas
from .._compress import is_compressed
from .._elastic.job import refuse_demo
from .._errors import as_in_pytorch
from .._frameworks.ddp.local_gradients import LocalGradients
from .._groups import Members, all_gather_bytes, backend_of
from .._resume.replicas import from_bytes, to_bytes
from .._sync.hooks import hooks_of
from .._wrappers import parameters_of, unwrap_optimizer
from . import checkpoints
from .agreement import Agreement, DisagreementError
from .momenta import Entry, Momenta
from .muon import orthogonalized

_CHOICES = {"update": ("sign", "orthogonal"), "average": ("senders", "all")}
_LIMITS = {"lr": math.inf, "weight_decay": math.inf, "beta": 1, "alpha": 1}

living = _registry.demos


class _Trained(NamedTuple):
    """One parameter with a momentum, with its parameter group and its description for Momenta."""

    parameter: Tensor
    group: dict[str, Any]
    entry: Entry

    def settings(self) -> str:
        """Returns the parameter's hyperparameters as a string, for comparison between ranks."""
        lr, decay = float(self.group["lr"]), float(self.group["weight_decay"])
        if not self.parameter.requires_grad:
            return "nothing, since it is frozen"
        return f"lr={lr!r}, weight_decay={decay!r}, {self.group['update']}, {self.entry.spec}"


def _check(group: dict[str, Any]) -> None:
    """Raises ValueError if a parameter group has an invalid hyperparameter."""
    for name, most in _LIMITS.items():
        if not (0 <= group[name] <= most and math.isfinite(group[name])):
            allowed = "finite and at least 0" if most == math.inf else "between 0 and 1"
            raise ValueError(f"{name} is {group[name]}: it must be {allowed}")
    if not (isinstance(group["k"], int) and 1 <= group["k"] <= 4096):
        raise ValueError(f"k is {group['k']!r}: it must be an integer from 1 to 4096")
    for name, (one, other) in _CHOICES.items():
        if group[name] not in (one, other):
            raise ValueError(f"{name} is {group[name]!r}: it must be {one!r} or {other!r}")


def _refuse_compressed(modules: Iterable[nn.Module]) -> None:
    """Raises ValueError if any of these modules uses compress() or overlap()."""
    if any(map(is_compressed, modules)):
        raise ValueError(
            "DeMo compresses and communicates by itself: remove compress() and overlap()"
        )


def _gradient_of(parameter: Tensor) -> Tensor:
    """Returns a dense fp32 copy of the gradient for the exchange to overwrite, or zeros."""
    if parameter.grad is None or not parameter.requires_grad:
        return torch.zeros(parameter.shape, dtype=torch.float32, device=parameter.device)
    values = torch.empty(parameter.shape, dtype=torch.float32, device=parameter.device)
    return values.copy_(parameter.grad.to_dense())


def _update(parameter: Tensor, group: dict[str, Any], direction: Tensor) -> None:
    """Applies weight decay and one step against `direction` in place, with the lr of `group`.

    With update="orthogonal", a parameter with two or more dimensions above size 1 takes Muon's
    scaled, orthogonalized step. Any other moves by -lr * sign(direction), and `direction` is
    overwritten with its sign.
    """
    rate = float(group["lr"])
    if group["weight_decay"]:
        parameter.mul_(1 - rate * group["weight_decay"])
    sizes = [size for size in parameter.shape if size > 1]
    if group["update"] == "orthogonal" and len(sizes) > 1:
        matrix = direction.view(sizes[0], -1)
        rate *= 0.2 * math.sqrt(max(matrix.shape))
        parameter.add_(orthogonalized(matrix).reshape(parameter.shape), alpha=-rate)
    else:
        parameter.add_(direction.sign_(), alpha=-rate)


class DeMo(torch.optim.Optimizer):
    """A data-parallel optimizer that exchanges a small part of its momentum instead of gradients.

    Create it on all ranks. It broadcasts the parameters and buffers of the group's first rank, and
    the weights are identical on all ranks after every step. step() does the communication, so
    DistributedDataParallel is not needed; if the model has it, its all-reduce is turned off.

    model: the model to train. It must not be sharded.
    lr: the learning rate.
    k: how many coefficients are sent for each tile of 64 x 64 elements.
    beta: the factor by which the momentum decays in each step.
    alpha: the fraction of what was sent that is subtracted from the momentum.
    weight_decay: decoupled weight decay, as in AdamW.
    update: "sign" steps along the sign of the result. "orthogonal" uses Muon's step for matrices.
    average: "senders" averages each coefficient over the ranks that sent it, "all" over all ranks.
    params: parameters or parameter groups, as for other optimizers. The default is the model's.
    group: a process group of any backend. None means the default group.

    Raises TypeError if `model` is not a module. Raises ValueError if a hyperparameter is invalid,
    or if the model is sharded or uses compress() or elastic().

    Example:

        optimizer = tersum.torch.DeMo(model, lr=1e-3, k=32)
        for x, y in loader:
            loss_fn(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    """

    _needs_fixed_ranks = True  # This makes elastic() refuse the optimizer.

    def __init__(  # noqa: PLR0913
        self,
        model: nn.Module,
        lr: float = 1e-3,
        *,
        k: int = 32,
        beta: float = 0.999,
        alpha: float = 1.0,
        weight_decay: float = 0.0,
        update: str = "sign",
        average: str = "senders",
        params: Iterable[Any] | None = None,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        """Checks the arguments, which the class describes, and broadcasts the model. Collective."""
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"DeMo's first argument must be an nn.Module, not {type(model).__name__}: pass the "
                "model, and any parameter groups as params="
            )
        defaults = {"lr": lr, "k": k, "beta": beta, "alpha": alpha, "weight_decay": weight_decay}
        defaults_with_choices = {**defaults, "update": update, "average": average}
        super().__init__(model.parameters() if params is None else params, defaults_with_choices)
        self._counts = {"steps": 0, "skipped_steps": 0}
        refuse_demo(parameters_of(self))
        _replicas.require_whole(model, "DeMo")
        _refuse_compressed(model.modules())
        self._connect(model, group)
        living.add(self)
        self._patches = [
            _patches.SCALED_STEP.add_method(self._before_scaled_step),
            _patches.BEFORE_STEP.add_method(self._before_any_step),
            *checkpoints.follow(self, self._momenta),
        ]

    @as_in_pytorch
    def _connect(self, model: nn.Module, group: dist.ProcessGroup | None) -> None:
        """Connects to the group's ranks, turns DDP off, and broadcasts the model. Collective."""
        _agreement.require_same([group], [])
        self._backend = backend_of(group)
        self._members = Members(self._backend, "create a new DeMo")
        self._model, self._local = model, LocalGradients(model, group, "DeMo")
        self._communicator = self._backend.split()
        self._momenta = Momenta(self._communicator)
        self._agreement = Agreement(self._communicator, model, parameters_of(self))

    def __getstate__(self) -> dict[str, Any]:
        """Raises TypeError, because DeMo cannot be pickled or copied. Use state_dict() instead."""
        raise TypeError("DeMo holds connections to other ranks: save or copy its state_dict()")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a parameter group, as in other optimizers. Call it on all ranks.

        The next step overwrites new parameters with those of the first rank. Raises ValueError if a
        hyperparameter is invalid.
        """
        _check({**self.defaults, **param_group})
        super().add_param_group(param_group)
        for parameter in self.param_groups[-1]["params"]:
            self.state[parameter]["step"] = 0

    # ---- a step ----

    def _check_step(self) -> None:
        """Raises if this DeMo cannot step, and otherwise notes the step for its hooks on DDP.

        It raises RuntimeError after close(), or if the process group has changed. It raises
        ValueError if sync() or compress() is used too, or if the model is sharded at the first
        step.
        """
        if self not in living:
            raise RuntimeError(
                "this DeMo has been closed: create a new one, and load this one's state"
            )
        self._members.require_same()
        if not self._counts["steps"]:  # a framework may wrap the model after its optimizer is made
            _replicas.require_whole(self._model, "DeMo")
        if hooks_of(self):
            raise ValueError("DeMo keeps the replicas identical by itself: remove sync()")
        _refuse_compressed(self._local.turned_off)
        self._local.after_step()

    def _before_any_step(self, other: torch.optim.Optimizer, *_: Any) -> None:
        """Runs before any optimizer's step, and turns DDP back on if `other` takes over the model.

        It acts only if `other` shares parameters with this one, is neither a DeMo nor under sync(),
        and DeMo has suppressed an all-reduce of DDP in this step. It then also averages the present
        gradients, which is collective.
        """
        own = set(parameters_of(self)) if other is not self and not hooks_of(other) else ()
        is_of_model = bool(own) and any(p in own for p in parameters_of(other))
        if is_of_model and not isinstance(unwrap_optimizer(other), DeMo):
            self._local.hand_back()

    def _before_scaled_step(self, given: Any, has_overflow: Callable[[], bool]) -> bool:
        """Runs before a GradScaler steps `given`, and returns True to skip if any rank overflowed.

        A GradScaler sees only its own rank's gradients, which `has_overflow()` reports, but all
        ranks must step or skip together. It is collective if `given` is this optimizer or wraps it,
        and otherwise returns False.
        """
        try:
            optimizer = unwrap_optimizer(given)
        except ValueError:
            return False
        return optimizer is self and self._skips_for_scaler(has_overflow())

    def _trained(self) -> list[_Trained]:
        """Returns a record for each non-empty trainable parameter, in the optimizer's order.

        One that was frozen after an update is among them, so that it keeps its momentum.

        Raises ValueError for an invalid hyperparameter, a complex parameter, or parameters on
        several devices or on an unsupported one.
        """
        found, numbers = [], itertools.count()
        for group in self.param_groups:
            _check(group)
            spec = "demo:k={:d},beta={!r},alpha={!r},average={}".format(
                group["k"], float(group["beta"]), float(group["alpha"]), group["average"]
            )
            found += [
                _Trained(p, group, Entry(str(number), tuple(p.shape), p.device, spec))
                for p, number in zip(group["params"], numbers)
                if (p.requires_grad or self.state.get(p, {}).get("step")) and p.numel()
            ]
        for one in found:
            _devices.check_device(one.parameter)
            if one.parameter.is_complex():
                raise ValueError(
                    "DeMo does not support complex parameters: store them as real pairs"
                )
            if one.entry.device != found[0].entry.device:
                raise ValueError(
                    f"this DeMo has parameters on {found[0].entry.device} and on "
                    f"{one.entry.device}: create one for each device, with params="
                )
        return found

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Exchanges compressed momenta, and updates the parameters. Call it on all ranks.

        A parameter is left unchanged if its gradient is None or all zeros on every rank. If any
        rank has an infinity or a NaN, all ranks skip the step with a warning.

        closure: an optional function that computes the loss and its gradients.

        Returns the closure's loss, or None. Raises ValueError if the ranks differ in weights or
        hyperparameters, and RuntimeError after close().
        """
        with torch.enable_grad():
            loss = closure() if closure is not None else None
        self._step()
        return loss

    @_patches.uncompiled
    def _step(self) -> None:
        """Exchanges the compressed momenta, and updates the parameters. Collective.

        If any rank has an infinity or a NaN, it instead warns and counts a skipped step.
        """
        self._check_step()
        trained = self._trained()
        with torch.no_grad():
            directions = [_gradient_of(one.parameter) for one in trained]
            peaks = self._exchange(trained, directions)
            if peaks is None:
                self._counts["skipped_steps"] += 1
                warnings.warn(
                    "DeMo skips a step on all ranks, because a gradient has an infinity or a NaN",
                    RuntimeWarning,
                    stacklevel=2,
                )
                return
            for one, direction, peak in zip(trained, directions, peaks):
                if peak and one.parameter.requires_grad:
                    _update(one.parameter, one.group, direction)
                    state = self.state[one.parameter]
                    state["step"] = state.get("step", 0) + 1
        self._counts["steps"] += 1

    @as_in_pytorch
    def _exchange(self, trained: list[_Trained], values: list[Tensor]) -> list[float] | None:
        """Overwrites `values`, the fp32 gradients of `trained`, with the update directions.

        It is collective, and all ranks get the same directions. Returns the largest magnitude in
        each. If one is not finite, it rolls the momenta back and returns None. Raises
        DisagreementError if the ranks differ in weights or hyperparameters.
        """
        entries = [one.entry for one in trained]
        has_plan = self._momenta.has_plan(entries)
        settings = {one.parameter: one.settings() for one in trained}
        end_entry = self._backend.begin_flight_entry()
        require_agreement = self._agreement.start(has_plan, settings)
        peaks = None
        try:
            if not has_plan:
                require_agreement()
                self._agreement.broadcast_new(parameters_of(self))
            frozen = [n for n, one in enumerate(trained) if not one.parameter.requires_grad]
            self._momenta.start(entries, values, frozen)
            require_agreement()
            self._momenta.wait()
            found = torch.stack([one.abs().max() for one in values]).tolist() if values else []
            peaks = found if all(map(math.isfinite, found)) else None
        except DisagreementError:
            self._momenta.drain()
            end_entry(False)
            raise
        except (PeerLost, Timeout):
            end_entry(True)  # dumps the flight recorder
            raise
        finally:
            self._momenta.end(peaks is not None)
        end_entry(False)
        return peaks

    @as_in_pytorch
    def _skips_for_scaler(self, has_overflow: bool) -> bool:
        """Returns whether any rank has an overflow, and if so counts a skipped step. Collective."""
        self._members.require_same()
        skips: bool = self._agreement.any_rank(has_overflow)
        self._counts["skipped_steps"] += skips
        return skips

    # ---- what else users call ----

    def close(self) -> None:
        """Removes the optimizer's hooks from DDP and from the process.

        step() raises RuntimeError afterwards. A DDP's all-reduce is not turned back on.
        """
        living.discard(self)
        self._local.close()
        while self._patches:
            self._patches.pop()()

    def statistics(self) -> dict[str, int]:
        """Returns a dict of this rank's counters since the optimizer was created.

        steps: the steps that were made.
        skipped_steps: the steps that were skipped because of an infinity or a NaN.
        sent_bytes: all bytes sent for those steps.
        dense_bytes: the bytes that an all-reduce in fp32 would have sent.
        setup_bytes: the bytes sent to give all ranks the same initial model.
        """
        counters, agreement = self._momenta.counters(), self._agreement
        sent = counters["sent_bytes"] + agreement.sent_bytes
        dense, setup = counters["dense_bytes"], agreement.setup_bytes
        return {**self._counts, "sent_bytes": sent, "dense_bytes": dense, "setup_bytes": setup}

    @as_in_pytorch
    def state_dict(self, all_ranks: bool = False) -> dict[str, Any]:
        """Returns the optimizer's state, which gains the momenta when it is saved or copied.

        Rank 0 then fetches those of the other ranks. So its file is enough, and can be loaded with
        another number of ranks.

        all_ranks: if True, every rank gets the momenta of all at once, and all must make the call.

        Example:

            if dist.get_rank() == 0:
                torch.save(optimizer.state_dict(), "optimizer.pt")
        """
        state = super().state_dict()
        if all_ranks:
            gathered = all_gather_bytes(self._backend, to_bytes(self._momenta.save(fetches=False)))
            found = {(one["size"], one["rank"]): one for its in gathered for one in from_bytes(its)}
            state[KEY] = {checkpoints.FIRST: list(found.values())}
        else:
            checkpoints.add(state, [self])
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores a result of state_dict(). Load it, and the model, on all ranks.

        The next step hands the momenta out, and warns of those that no rank has loaded. Raises
        ValueError if the state is not one of DeMo, or was cast to another dtype.
        """
        if not all(group.keys() >= {*_LIMITS, *_CHOICES} for group in state_dict["param_groups"]):
            raise ValueError("not the state of a DeMo: load only the model, and create a new DeMo")
        steps = {key: {"step": int(one.get("step", 0))} for key, one in state_dict["state"].items()}
        super().load_state_dict({"state": steps, "param_groups": state_dict["param_groups"]})
        checkpoints.load(self, state_dict)
