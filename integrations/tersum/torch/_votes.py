"""Lets the ranks of a model agree through the job's backend, before Tersum has connected them.

So a rank that is dead or late has the same effect on a vote as on the program's next collective.

A rank on which Tersum has failed may never come to a vote, and the others would mistake its next
collective for one. So the first rank that comes opens the vote in the group's store, and a failed
rank closes it there. Only one of the two succeeds, and the failed rank joins a vote that is open.
"""

from __future__ import annotations

import contextlib
import json
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .. import _torch_private
from . import _marks, _rendezvous
from ._errors import RAISE_LIMIT, InvalidError, is_out_of_descriptors
from ._interruptions import is_from_signal

_Result = TypeVar("_Result")

_OPEN = "open on "  # The type of the device whose backend carries the vote follows.
_HANDSHAKE_SECONDS = 20  # All ranks have just voted, so one that takes longer has died.
_MISTAKES = "Mismatch", "InvalidArgument"  # the library's codes for the user's wrong settings
_CONSEQUENCES = "PeerLost", "Aborted"  # its codes for the failure of another rank
_SHORTAGES = "System", "OutOfMemory"  # its codes for what a rank has lacked
_PORTS = "TERSUM_PORT_RANGE"

_counts: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # each group's votes
_closed: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()
_withdrawal: list[str] = []  # why this rank votes no more, if it has withdrawn


class Objection(Exception):
    """Says why Tersum cannot handle a model, in words that follow "because"."""

    code = ""  # that of the library's error, if it matters


class Withdrawal(Objection):
    """Says why a rank has withdrawn from all votes. That rank has told the user."""


def in_words(error: Exception) -> str:
    """Returns the reason that an error gives for leaving a model alone."""
    if isinstance(error, (Objection, ValueError, dist.DistError)):
        return str(error)
    if is_out_of_descriptors(error):
        return f"its process has run out of file descriptors. {RAISE_LIMIT}"
    return f"Tersum has met {error!r}. Please report that"


def _with_advice(error: dist.DistBackendError) -> Objection:
    """Returns the objection for connections that have failed, with the remedy for that cause."""
    code, cause = getattr(error, "code", ""), str(error).removeprefix("Timed out: ").rstrip(".")
    if is_out_of_descriptors(error) and "ulimit" not in cause:
        cause += f". {RAISE_LIMIT}"
    if "ulimit" in cause:
        code = "System"
    elif code == "Timeout" and _PORTS not in cause:
        cause += f". Behind a firewall, set {_PORTS} to ports that are open"
    objection = Objection(f"Tersum cannot connect its ranks: {cause}")
    objection.code = code if code in _SHORTAGES else ""
    return objection


def _key_of(group: dist.ProcessGroup) -> str:
    """Returns the key of the group's next vote. The store may outlive a restart of the job."""
    return f"tersum/vote/{_marks.attempt()}/{_counts.get(group, 0)}"


def _open_or_close(group: dist.ProcessGroup, state: str) -> str:
    """Sets the state of the group's next vote, unless another rank has. Returns that state."""
    with contextlib.suppress(RuntimeError):  # If the store's rank is dead, the backend says so.
        state = _torch_private.store_of(group).compare_set(_key_of(group), "", state).decode()
    return state


def _opening(group: dist.ProcessGroup, gpu: torch.device | None) -> str:
    """Returns the state with which a rank that computes on `gpu`, or on the CPU, opens a vote.

    It takes the backend of the model's own collectives. Another thread may be using the group's
    other one, as torch.distributed.checkpoint.async_save() uses Gloo beside NCCL.
    """
    names = {device.type: name for device, name in _torch_private.backend_names(group).items()}
    if gpu is not None and names.get(gpu.type) not in (None, names.get("cpu")):
        return _OPEN + gpu.type
    return _OPEN + ("cpu" if "cpu" in names else next(iter(names)))


def _all_gather(
    group: dist.ProcessGroup, state: str, gpu: torch.device | None, value: Any
) -> list[Any]:
    """Returns the JSON `value` of all ranks in a vote that is open with `state`. Collective."""
    device = torch.device(state.removeprefix(_OPEN))
    if gpu is not None and gpu.type == device.type:
        device = gpu

    def of_all(own: torch.Tensor) -> torch.Tensor:
        """Returns the ranks' vectors as the rows of a CPU tensor."""
        rows = torch.empty(group.size(), len(own), dtype=own.dtype, device=device)
        try:
            dist.all_gather(list(rows), own.to(device), group)
        except RuntimeError as error:  # Gloo's errors have no class of their own.
            if is_from_signal(error):
                raise
            raise dist.DistBackendError(str(error)) from error
        return rows.cpu()

    text = json.dumps(value).encode()
    with _torch_private.outside_of_transforms():
        length = int(of_all(torch.tensor([len(text)], device="cpu")).max())
        rows = of_all(torch.frombuffer(bytearray(text.ljust(length)), dtype=torch.uint8))
        _counts[group] = _counts.get(group, 0) + 1
        return [json.loads(bytes(row)) for row in rows.tolist()]


def has_withdrawn() -> bool:
    """Returns whether withdraw() has been called on this rank."""
    return bool(_withdrawal)


def withdraw(reason: str, gpu: torch.device | None = None) -> None:
    """Makes all later votes with this rank raise Withdrawal. Any rank may call it at any time."""
    _withdrawal[:] = _withdrawal or [reason]
    _marks.leave_own()
    for group in _torch_private.all_groups():
        if group.size() > 1 and group not in _closed:
            _closed.add(group)
            if (state := _open_or_close(group, _withdrawal[0])).startswith(_OPEN):
                _all_gather(group, state, gpu, _withdrawal[0])


class Voters:
    """The ranks that some process groups connect in turn. All its calls are collective."""

    def __init__(
        self, groups: Sequence[dist.ProcessGroup], gpu: torch.device | None = None
    ) -> None:
        """Waits for the ranks' marks. Raises NoLauncherError if one was started without Tersum.

        Raises Objection for a group of another library, such as torchft, whose ranks are unknown.

        gpu: The device of the model. Without it, a backend for GPUs gets the current one.
        """
        self.groups, self._gpu = list(dict.fromkeys(groups)), gpu
        if not set(self.groups) <= set(_torch_private.all_groups()):
            raise Objection("its process group was not made by torch.distributed")
        try:
            for group in self.groups:
                _torch_private.store_of(group).check([_OPEN])
                _marks.require_launcher(group)
            self.unfit = _marks.unfit_ranks()  # These have not loaded Tersum, and never vote.
        except dist.DistBackendError:
            raise
        except RuntimeError as error:  # MPI has no store, and rank 0 may have taken it along.
            raise Objection(f"its ranks cannot agree through PyTorch's store: {error}") from None

    def _vote(self, group: dist.ProcessGroup, values: list[Any]) -> list[Any]:
        """Returns the joined `values` of all ranks of a group, or raises Withdrawal."""
        state = _withdrawal[0] if _withdrawal else _open_or_close(group, _opening(group, self._gpu))
        is_open = state.startswith(_OPEN)
        answers = _all_gather(group, state, self._gpu, values) if is_open else [state]
        for reason in answers:
            if isinstance(reason, str):
                withdraw(reason, self._gpu)  # The ranks of its other groups must hear of it too.
                raise Withdrawal(reason)
        return [one for some in answers for one in some]

    def gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of all ranks, the first rank's first.

        It skips a group that has an unfit rank. All ranks of that group know of it.
        """
        values = json.loads(json.dumps([value]))
        for group in self.groups:
            ranks = dist.get_process_group_ranks(group)
            if len(ranks) > 1 and self.unfit.keys().isdisjoint(ranks):
                values = self._vote(group, values)
        return values  # type: ignore[no-any-return]

    def _watch_handshake(self, seconds: float) -> None:
        """Raises DistBackendError if a handshake that has waited so long will not end."""
        for group in self.groups:
            store, key = _torch_private.store_of(group), _key_of(group)
            if seconds > _HANDSHAKE_SECONDS or (
                store.check([key]) and not store.get(key).decode().startswith(_OPEN)
            ):
                raise dist.DistBackendError("a rank does not answer")

    def connect(self, action: Callable[[], _Result]) -> _Result:
        """Does what attempt() does, for an action that opens Tersum's connections.

        Only the user's wrong settings end the job.
        """

        def explained() -> _Result:
            """Returns action(), and adds the likeliest remedy to its error."""
            _rendezvous.watchers.append(self._watch_handshake)
            try:
                return action()
            except dist.DistBackendError as error:
                if getattr(error, "code", "") in _MISTAKES and "UCX" not in str(error):
                    raise
                raise _with_advice(error) from None
            finally:
                _rendezvous.watchers.remove(self._watch_handshake)

        return self.attempt(explained, _MISTAKES)

    def attempt(self, action: Callable[[], _Result], fatal: Collection[str] = ()) -> _Result:
        """Returns action(). If that fails on any rank, it raises Objection on all.

        fatal: The codes of the library's errors that end the job instead, on all ranks.
        """
        result: Any = None
        failure = None
        try:
            result = action()
        except Exception as error:
            if is_from_signal(error):
                raise
            code = getattr(error, "code", "")
            # While one rank lacks something, the others time out or lose it.
            order = 0 if code in _SHORTAGES else 2 if code in _CONSEQUENCES else 1
            failure = [code not in fatal, order, dist.get_rank(), in_words(error)]
        votes = self.gather(failure)
        failures = sorted(filter(None, votes))
        if not failures:
            return result  # type: ignore[no-any-return]
        is_harmless, order, rank, words = failures[0]
        if sum(one[1] == order < 2 for one in failures) < len(votes):
            words = f"on rank {rank}, {words}"
        raise Objection(words) if is_harmless else InvalidError(words)
