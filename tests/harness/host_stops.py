"""Counts how often a backward pass stops the host for an exchange of gradients."""

import contextlib
from unittest import mock

from tersum.torch._gradients.exchange import Exchange
from tersum.torch._groups import Pending


@contextlib.contextmanager
def host_stops(on_submit=lambda tensors: None):
    """Yields a set. It gets a member for each run of waits between two submissions."""
    stops, works, submit, wait = set(), [], Exchange.submit, Pending.wait

    def counted_submit(exchange, indices, tensors):
        on_submit(tensors)
        works.append(submit(exchange, indices, tensors))
        return works[-1]

    def counted_wait(work, *arguments):
        if any(work is one for one in works):
            stops.add(len(works))
        return wait(work, *arguments)

    with (
        mock.patch.object(Exchange, "submit", counted_submit),
        mock.patch.object(Pending, "wait", counted_wait),
    ):
        yield stops
