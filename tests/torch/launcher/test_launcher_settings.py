"""How the launcher reads its variables and its command line, and which backends it replaces."""

import importlib
import os
import py_compile
import runpy
import sys
import zipfile

import pytest
import tersum.torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum._imports import after_import
from tersum.torch import _launcher
from tersum.torch._attach import policy
from tersum.torch._gradients.rules import Choice
from tersum.torch._launcher import backends

LEAN, SMALL, SYNC = "preset:lean", "preset:small", "local:steps=2"
WITH_SETTINGS = "AUTO_WITH_SETTINGS"
# Each row has the variables, the mode, the spec of a plain compress(model), and what is fixed.
MODES = [
    ({"COMPRESSOR": SMALL}, "BY_HAND", SMALL, ("", "", "")),
    ({"AUTO": f" {LEAN} "}, "AUTO", LEAN, ("", "", "")),
    ({"AUTO": LEAN, "COMPRESSOR": SMALL}, WITH_SETTINGS, SMALL, (SMALL, "", "")),
    ({"AUTO": LEAN, "COMPRESSOR": "none"}, "AUTO", "none", ("none", "", "")),
    ({"AUTO": LEAN, "TORCH_WEIGHTS": "none"}, "AUTO", LEAN, ("", "none", "")),
    ({"AUTO": LEAN, "TORCH_WEIGHTS": "delta"}, WITH_SETTINGS, LEAN, ("", "delta", "")),
    ({"AUTO": LEAN, "TORCH_ACCUMULATION": "local"}, WITH_SETTINGS, LEAN, ("", "", "local")),
    ({"AUTO": LEAN, "TORCH_OVERLAP": "1"}, WITH_SETTINGS, LEAN, ("", "", "")),
    ({"AUTO": LEAN, "COMPRESSOR_RULES": "a=bf16"}, WITH_SETTINGS, LEAN, (LEAN, "", "")),
    ({"AUTO": LEAN, "COMPRESSOR_RULES": ";"}, "AUTO", LEAN, ("", "", "")),
    ({"AUTO": "none", "COMPRESSOR_RULES": "a=bf16"}, WITH_SETTINGS, "none", ("none", "", "")),
    (
        {"AUTO": LEAN, "COMPRESSOR": SMALL, "COMPRESSOR_RULES": "a=bf16"},
        WITH_SETTINGS,
        SMALL,
        (SMALL, "", ""),
    ),
    ({"AUTO": LEAN, "TORCH_SYNC": SYNC}, "SYNC", "", ("", "", "")),
]
PROBLEMS = [
    ({"AUTO": "ON"}, "^TERSUM_AUTO=ON is invalid, because the variable is no switch"),
    ({"AUTO": "preset:laen", "COMPRESSOR": SMALL}, "TERSUM_AUTO.*laen"),
    ({"AUTO": LEAN, "TORCH_SYNK": SYNC}, "^(?!.*takes a compressor spec).*TERSUM_TORCH_SYNK"),
    ({"TORCH_ALL_CALLS": "maybe"}, "TERSUM_TORCH_ALL_CALLS=maybe is not a boolean"),
]


def read(variables):
    """Returns the settings for these variables, and the specs of the launcher and of compress()."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(f"TERSUM_{name}", value)
        found = policy.read()
        return found, (found.options.choice.spec, Choice.of().spec)


def check_modes(_):
    for variables, mode, spec, fixed in MODES:
        found, specs = read(variables)
        assert (specs, found.fixed) == ((spec, spec), fixed), variables
        assert bool(found.options.sync) == (mode == "SYNC")
        assert found.spec == variables.get("AUTO", "").strip()
        assert found.may_leave_alone == (mode == "AUTO")
        assert found.chooses == mode.startswith("AUTO")
        tersum.torch.unpatch()
        assert Choice.of().spec == ""
    for variables, words in PROBLEMS:
        with pytest.raises(ValueError, match=words):
            read(variables)
    os.environ["WORLD_SIZE"] = "2"  # Now the error waits for the other rank.
    found, specs = read({"AUTO": "preset:laen"})
    assert "laen" in found.options.problem and specs == ("", "")


@pytest.mark.long
def test_further_variables_win_over_tersum_auto_and_set_the_mode():
    run_ranks(check_modes, ranks=1, backend=None)


def main(*words):
    """Runs the launcher, and returns the program's module."""
    sys.argv = ["tersum.torch", *map(str, words)]
    runpy.run_module("tersum.torch", run_name="__main__")
    return sys.modules["__main__"]


def check_commands(_, folder):
    script, archive = folder / "real" / "train.py", folder / "train.zip"
    script.parent.mkdir()
    script.write_text("import sys\nseen = sys.argv[1:], sys.path[0]")
    (folder / "link.py").symlink_to(script)
    with zipfile.ZipFile(archive, "w") as file:
        file.write(script, "__main__.py")
    compiled = py_compile.compile(script, folder / "train.pyc")
    os.environ["PYTHONPATH"] = "earlier"
    words = "--all-calls", "--local-rank=1", folder / "link.py", "--local_rank=2", "-m"
    assert main(*words).seen == (["--local-rank=1", "--local_rank=2", "-m"], str(script.parent))
    assert os.environ["PYTHONPATH"] == f"{_launcher.SITE}:earlier"
    assert backends.with_replacement(print) is not print
    assert main(archive, "x").seen == (["x"], str(archive))
    assert main("--local_rank", 1, compiled).seen == ([], str(folder))
    with pytest.raises(SystemExit, match="2"):
        main(folder / "missing.py")
    tersum.torch.unpatch()
    # A job that sets no model up still ends with the error, unless it has failed by itself.
    os.environ.update(WORLD_SIZE="2", TERSUM_TORCH_OVERLAP="maybe")
    for line, error in ("", ValueError), ("sys.exit(0)", ValueError), ("sys.exit(3)", SystemExit):
        script.write_text(f"import sys\n{line}")
        with pytest.raises(error, match="is not a boolean" if error is ValueError else "3"):
            main(script)


@pytest.mark.long
def test_a_program_gets_its_arguments_its_path_and_its_status(tmp_path):
    run_ranks(check_commands, tmp_path.resolve(), ranks=1, backend=None)


@pytest.mark.parametrize(
    ("backend", "is_default", "is_replaced"),
    [
        ("NCCL", False, True),
        ("cpu:gloo,cuda:nccl", True, True),
        ("cpu:mpi,cuda:nccl", True, False),
        ("ucc", False, False),
        (None, True, True),
        (None, False, False),
    ],
)
def test_all_calls_replaces_only_nccl_and_gloo(backend, is_default, is_replaced):
    def create(backend=None, rank=-1, pg_options=None):
        return backend, rank, pg_options, dict(backends._asked)

    *given, asked = backends._with_tersum(is_default, create, backend, rank=3, pg_options="own")
    assert given == (["tersum", 3, None] if is_replaced else [backend, 3, "own"])
    fallback = {"backend": dist.Backend(backend or "undefined"), "backend_options": "own"}
    assert asked == (fallback if is_default and is_replaced else {})
    assert not backends._asked


def test_a_callback_runs_once_after_the_import_unless_it_is_cancelled(tmp_path, monkeypatch):
    name, calls, finders = "imported_late", [], list(sys.meta_path)
    (tmp_path / f"{name}.py").write_text("value = 5")
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setattr(sys, "meta_path", list(finders))
    after_import(name, lambda: calls.append("cancelled"))()
    cancel = after_import(name, lambda: calls.append(sys.modules[name].value))
    assert importlib.util.find_spec(name) and calls == []
    try:
        module = importlib.import_module(name)
        after_import(name, lambda: calls.append("at once"))
    finally:
        sys.modules.pop(name, None)
    assert calls == [5, "at once"] and sys.meta_path == finders
    assert type(module.__spec__.loader).__name__ == "SourceFileLoader"
    cancel()
