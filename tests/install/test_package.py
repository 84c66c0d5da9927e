"""The package as pip has installed it. scripts/test_package.sh runs these tests."""

import importlib.metadata
import os
import subprocess
import sys
from pathlib import Path

import pytest
import tersum
from rank_processes import run_ranks
from tersum import _paths

EDITABLE = os.environ["PACKAGE_KIND"] == "editable"
SOURCES = Path(os.environ["PACKAGE_SOURCES"], "integrations/tersum")
ENVIRONMENT = Path(sys.prefix)


def output_of(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def test_library_and_programs_are_those_of_the_environment():
    for path in (_paths.library(), _paths.prefix(), _paths.program("tersum-run")):
        assert ENVIRONMENT in path.parents


def test_python_files_are_the_sources_only_if_the_package_is_editable():
    folder = Path(tersum.__file__).parent
    assert folder == SOURCES if EDITABLE else ENVIRONMENT in folder.parents


def test_the_package_has_all_its_files_and_no_example():
    folder = Path(tersum.__file__).parent
    files = [p for p in SOURCES.rglob("*") if p.is_file() and "__pycache__" not in p.parts]
    assert [p for p in files if not (folder / p.relative_to(SOURCES)).is_file()] == []
    assert (folder / "py.typed").exists()
    assert not any(Path(place, "examples").exists() for place in tersum.__path__)


def test_the_entry_point_of_tersum_auto_is_found():
    program = "import sys, torch; print(*(name for name in sys.modules if 'tersum_a' in name))"
    assert output_of(sys.executable, "-c", program).split() == ["tersum_auto"]


def test_metadata_has_the_version_and_the_extras():
    metadata = importlib.metadata.metadata("tersum")
    assert metadata["Version"] == tersum.__version__
    assert set(metadata.get_all("Provides-Extra")) >= {"torch", "compare", "dev"}


@pytest.mark.parametrize("name", ["run", "info", "perf", "plan", "server", "compare", "check"])
def test_each_command_starts(name):
    assert f"tersum-{name}" in output_of(ENVIRONMENT / f"bin/tersum-{name}", "--help")


def test_a_trainer_links_by_the_prefix_that_tersum_info_prints(tmp_path):
    prefix = output_of(ENVIRONMENT / "bin/tersum-info", "--prefix").strip()
    assert Path(prefix) == _paths.prefix().resolve()
    examples = SOURCES.parents[1] / "examples/linking"
    output_of("cmake", "-S", examples, "-B", tmp_path, f"-DCMAKE_PREFIX_PATH={prefix}")
    output_of("cmake", "--build", tmp_path, "--target", "train_c")
    assert output_of("tersum-run", "-n", "2", "--", tmp_path / "train_c").count("weights") == 2


def test_a_program_for_horovod_runs_unchanged():
    program = "import horovod.torch as hvd; hvd.init(); print('ranks:', hvd.size(), hvd.__file__)"
    launcher = [ENVIRONMENT / "bin/tersum-run", "-n", "2", "--horovod", "--"]
    expected = f"ranks: 2 {Path(tersum.__file__).parent}/horovod/torch/__init__.py"
    assert output_of(*launcher, sys.executable, "-c", program).count(expected) == 2


def test_the_distribution_for_horovod_needs_nothing_else(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import horovod; print(horovod.run(lambda: horovod.__name__, num_proc=2))")
    assert output_of(sys.executable, script) == "['tersum.horovod', 'tersum.horovod']\n"
    assert output_of(ENVIRONMENT / "bin/horovodrun", "-np", "1", "echo", "hi") == "[0] hi\n"


def compressed_gradient(rank):
    import tersum.torch
    import torch

    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
    tersum.torch.compress(model, "fp16")
    model(torch.full((1, 64), 1.0 + rank.rank)).sum().backward()
    return model.module.weight.grad.unique().tolist()


def test_tersum_torch_compiles_and_averages_gradients():
    output_of(sys.executable, "-c", "import tersum.torch._backend")
    assert run_ranks(compressed_gradient) == [[1.5], [1.5]]


def test_torch_finds_the_backend_by_its_name_alone():
    code = "import torch.distributed as d; d.init_process_group('tersum'); print(d.get_backend())"
    assert output_of("tersum-run", "-n", "1", "--", sys.executable, "-c", code).endswith("tersum\n")


def test_tersum_run_starts_the_launcher_with_torch():
    code = "import sys, torch; print('tersum.torch._launcher' in sys.modules)"
    assert "True" in output_of("tersum-run", "-n", "1", "--torch", "--", sys.executable, "-c", code)


def test_compare_finds_its_data_and_draws(tmp_path):
    options = "none --ranks 2 --seeds 1 --steps 6 --tasks digits".split()
    assert "| `none` |" in output_of("tersum-compare", *options, "--output", tmp_path)
    assert "<svg" in (tmp_path / "digits-progress.svg").read_text()
