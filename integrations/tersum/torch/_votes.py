"""Lets the ranks of a model agree through PyTorch's store, before Tersum has connected them."""

from __future__ import annotations

import collections
import hashlib
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar

import torch.distributed as dist

from .. import _torch_private
from . import _marks, _rendezvous
from ._errors import InvalidError

_Result = TypeVar("_Result")

_SLACK_SECONDS = 30  # A rank may come so much later, after it has tried to connect.
_MISTAKES = "Mismatch", "InvalidArgument"  # the library's codes for the user's wrong settings
_PORTS = "TERSUM_PORT_RANGE"

# For each default group, it counts the votes of each set of ranks.
_rounds: weakref.WeakKeyDictionary[Any, collections.Counter[str]] = weakref.WeakKeyDictionary()


class Objection(Exception):
    """Says why Tersum cannot handle a model, in words that follow "because"."""


class Voters:
    """The ranks that some process groups connect in turn. All its calls are collective."""

    def __init__(self, groups: Sequence[dist.ProcessGroup]) -> None:
        """Waits for the ranks' marks. Raises NoLauncherError if one was started without Tersum.

        Raises Objection for a group of another library, such as torchft, whose ranks are unknown.
        """
        self.groups = list(dict.fromkeys(groups))
        if not set(self.groups) <= set(_torch_private.all_groups()):
            raise Objection("its process group was not made by torch.distributed")
        for group in self.groups:
            _marks.require_launcher(group)
        self.unfit = _marks.unfit_ranks()  # These have not loaded Tersum, and never vote.

    def gather(self, value: Any) -> list[Any]:
        """Returns the JSON `value` of all ranks, the first rank's first.

        It skips a group that has an unfit rank. All ranks of that group know of it.
        """
        world: Any = dist.group.WORLD
        values, rounds = [value], _rounds.setdefault(world, collections.Counter())
        for group in self.groups:
            ranks = dist.get_process_group_ranks(group)
            if self.unfit.keys().isdisjoint(ranks):
                name = hashlib.sha256(str(ranks).encode()).hexdigest()[:16]
                rounds[name] += 1
                store = _torch_private.store_of(world)
                keys = dist.PrefixStore(f"tersum-{name}-{rounds[name]}", store)
                seconds = _torch_private.timeout_of(group) + _SLACK_SECONDS
                lists = _rendezvous.gather(keys, group.rank(), len(ranks), seconds, values)
                values = [one for some in lists for one in some]
        return values

    def connect(self, action: Callable[[], _Result]) -> _Result:
        """Does what attempt() does, for an action that opens Tersum's connections.

        Only the user's wrong settings end the job.
        """

        def explained() -> _Result:
            """Returns action(), and adds the likeliest remedy to its error."""
            try:
                return action()
            except dist.DistBackendError as error:
                if getattr(error, "code", "") in _MISTAKES and "UCX" not in str(error):
                    raise
                cause = str(error).removeprefix("Timed out: ").rstrip(".")
                if _PORTS not in cause:
                    cause += f". Behind a firewall, set {_PORTS} to ports that are open"
                raise Objection(f"Tersum cannot connect its ranks: {cause}") from None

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
            words = str(error)
            if not isinstance(error, (Objection, ValueError, dist.DistError)):
                words = f"Tersum has met {error!r}. Please report that"
            failure = [dist.get_rank(), words, getattr(error, "code", "") in fatal]
        votes = self.gather(failure)
        failures = sorted(filter(None, votes), key=lambda one: not one[2])
        if not failures:
            return result  # type: ignore[no-any-return]
        rank, words, is_fatal = failures[0]
        if len(failures) < len(votes):
            words = f"on rank {rank}, {words}"
        raise InvalidError(words) if is_fatal else Objection(words)
