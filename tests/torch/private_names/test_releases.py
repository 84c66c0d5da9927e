"""The releases that the manual and the package name are those that the code accepts."""

import re
from pathlib import Path

import pytest
import tersum.torch
import torch
from tersum import _private_names as names
from tersum.torch._frameworks.fsdp2 import private as _private_fsdp
from tersum.torch._frameworks.zero import private as _deepspeed

ROOT = Path(__file__).parents[3]


def dotted(release):
    return ".".join(map(str, release))


def test_the_table_of_the_manual():
    text = (ROOT / "docs/guide/install.md").read_text(encoding="utf-8")
    rows = re.findall(r"\| (PyTorch|DeepSpeed) \| ([\d.]+) to ([\d.]+) \|", text)
    oldest = names.OLDEST, names.OLDEST_FOR_FSDP2, names.OLDEST_FOR_ALL
    assert rows == [
        *(("PyTorch", dotted(one), dotted(names.NEWEST_TESTED)) for one in oldest),
        ("DeepSpeed", dotted(_deepspeed.OLDEST), dotted(_deepspeed.NEWEST_TESTED)),
    ]


def test_the_package_and_the_long_checks_have_the_oldest():
    pytorch, deepspeed = dotted(names.OLDEST), dotted(_deepspeed.OLDEST)
    package = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    assert f'"torch>={pytorch}"' in package and f'"deepspeed>={deepspeed}"' in package
    script = (ROOT / "scripts/test_releases.sh").read_text(encoding="utf-8")
    assert f'"torch=={pytorch}.*" "deepspeed=={deepspeed}"' in script


@pytest.mark.parametrize(
    ("version", "call", "words"),
    [
        ("2.8.0", _private_fsdp.require_collectives, r"fully_shard\(\), Tersum needs PyTorch 2.9"),
        ("2.10.0+cu128", lambda: tersum.torch.elastic(None, None), "needs PyTorch 2.11"),
        ("2.10.0", lambda: tersum.torch.parameter_server(None, None), "needs PyTorch 2.11"),
        ("2.9.1", lambda: tersum.torch.compress_pipeline([], "none"), "needs PyTorch 2.11"),
    ],
)
def test_an_entry_names_the_release_that_it_needs(monkeypatch, version, call, words):
    monkeypatch.setattr(torch, "__version__", version)
    with pytest.raises(ValueError, match=f"{words} or newer, and this is {re.escape(version)}"):
        call()
