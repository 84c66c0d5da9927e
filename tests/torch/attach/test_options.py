"""An adapter's arguments go before the environment."""

import pytest
from tersum.torch._attach.policy import Options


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


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({}, "no compressor, overlapped"),
        ({"compressor": "fp16", "overlap": False}, "fp16"),
        ({"compressor": "fp16", "rules": {"*.bias": "none"}}, "fp16 and rules, overlapped"),
        ({"sync": "diloco"}, "sync diloco"),
    ],
)
def test_the_variable_overlaps_only_where_no_argument_forbids_it(monkeypatch, arguments, words):
    monkeypatch.setenv("TERSUM_TORCH_OVERLAP", "On")
    options = Options.of(**arguments)
    assert (str(options), options.is_dense) == (words, not arguments)


@pytest.mark.parametrize("name", ["compressor", "rules", "overlap", "weights", "accumulation"])
def test_a_method_excludes_the_other_arguments(name):
    with pytest.raises(ValueError, match="sync= replaces the gradient exchange"):
        Options.of(sync="local", **{name: {"*": "none"} if name == "rules" else "given"})


def test_a_bad_switch_is_raised_at_once_unless_other_ranks_would_wait(monkeypatch):
    monkeypatch.setenv("TERSUM_TORCH_OVERLAP", "maybe")
    with pytest.raises(ValueError, match="maybe is not a boolean"):
        Options.of()
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert "maybe is not a boolean" in Options.of().problem
