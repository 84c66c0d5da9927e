"""An adapter's arguments go before the environment."""

import pytest
from tersum.torch._attach.options import Options


@pytest.mark.parametrize(
    ("arguments", "method"),
    [
        ({}, "local"),
        ({"sync": "diloco"}, "diloco"),
        ({"compressor": "preset:lean"}, ""),
        ({"rules": {"*.bias": "none"}}, ""),
    ],
)
def test_the_variable_names_a_method_only_if_no_argument_chooses(monkeypatch, arguments, method):
    monkeypatch.setenv("TERSUM_TORCH_SYNC", "local")
    assert Options.of(**arguments).sync == method
