"""The suite asks for JAX only if its tests are among the chosen ones."""

import importlib.util
from types import SimpleNamespace

import pytest
from places import ROOT


@pytest.mark.parametrize(
    ("argument", "needs_jax"),
    [
        (".", True),
        ("jax", True),
        ("jax/test_jax.py::test_one", True),
        ("zero", False),
        ("test_adapters.py::test_one", False),
    ],
)
def test_only_the_tests_of_jax_need_it(request, monkeypatch, argument, needs_jax):
    folder = ROOT / "tests/frameworks"
    conftest = request.config.pluginmanager.get_plugin(str(folder / "conftest.py"))
    session = SimpleNamespace(config=SimpleNamespace(args=[str(folder / argument)]))
    reasons = []
    with monkeypatch.context() as patch:
        patch.setattr(importlib.util, "find_spec", lambda name: None if name == "optax" else name)
        patch.setattr(pytest, "exit", lambda reason, status: reasons.append(reason))
        conftest.pytest_collection(session)
    assert ["lacks optax" in reason for reason in reasons] == [True] * needs_jax
