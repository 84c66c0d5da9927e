"""What the line after ten steps counts as saved."""

import types

import pytest
from tersum.torch._launcher.lines import steps


class Handle:
    """Stands in for a reducer."""


def test_tersum_saves_what_its_own_exchange_does_not_take(monkeypatch):
    monkeypatch.setattr(steps, "_plain_seconds", lambda *_: 10.0)
    survey = types.SimpleNamespace(facts=None, result=None)
    counted, handle = steps.Steps(), Handle()
    counted.add(handle, types.SimpleNamespace(survey=survey, fraction=0.2))
    assert counted._bytes_in_seconds() == pytest.approx((10, 8))
