"""Horovod's variables, its command lines and the alias `horovod`, without a job."""

import importlib
import os
import sys

import pytest
import tersum.horovod.torch as hvd
from tersum.horovod import __main__ as command_line
from tersum.horovod import _elastic, _environment
from tersum.horovod.common import util


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("HOROVOD_FUSION_THRESHOLD=0", {"bucket_bytes": 1}),
        ("HOROVOD_STALL_CHECK_TIME_SECONDS=1.5", {"stall_warning_ms": 1500}),
        ("HOROVOD_GLOO_TIMEOUT_SECONDS=0.25", {"join_timeout_ms": 250}),
        ("HOROVOD_GLOO_IFACE=lo HOROVOD_LOG_LEVEL=DEBUG", {"interface": "lo", "log": "debug"}),
        ("HOROVOD_LOG_LEVEL=Warning", {"log": "warn"}),
        ("HOROVOD_LOG_LEVEL=fatal", {"log": "error"}),
        ("HOROVOD_LOG_LEVEL=info TERSUM_LOG=warn HOROVOD_GLOO_IFACE=lo", {"interface": "lo"}),
        ("HOROVOD_STALL_CHECK_DISABLE=1", {"stall_warning_ms": 0}),
        ("HOROVOD_STALL_CHECK_DISABLE=1 TERSUM_STALL_WARNING_MS=5", {}),
        ("HOROVOD_AUTOTUNE=0 HOROVOD_CYCLE_TIME=False HOROVOD_TORUS_ALLREDUCE=no", {}),
        ("HOROVOD_FUSION_THRESHOLD= HOROVOD_WITH_PYTORCH=1 HOROVOD_RANK=1 OTHER=1", {}),
    ],
)
def test_variables_become_settings_without_a_warning(monkeypatch, variables, expected):
    monkeypatch.setattr(os, "environ", dict(one.split("=") for one in variables.split()))
    assert _environment.settings() == expected


def test_variables_that_cannot_apply_are_named(monkeypatch):
    monkeypatch.setattr(os, "environ", {"HOROVOD_GPUS": "0", "HOROVOD_SIZE": "4"})
    with pytest.warns(UserWarning, match="HOROVOD_GPUS has no effect"):
        _environment.settings()
    _environment.check_size(4)
    with pytest.raises(ValueError, match="HOROVOD_SIZE is 4, but the job has 1"):
        _environment.check_size(1)
    monkeypatch.setattr(os, "environ", {"HOROVOD_FUSION_THRESHOLD": "much", "ZERO": "0", "N": "-1"})
    with pytest.raises(ValueError, match="much is no number"):
        _environment.settings()
    assert (_elastic._number("ZERO", 7), _elastic._number("UNSET", 7)) == (0, 7)
    with pytest.raises(ValueError, match="N=-1 must be a nonnegative number"):
        _elastic._number("N", 7)


def test_programs_learn_what_is_built():
    assert hvd.gloo_built() and hvd.gloo_enabled()
    assert not any(ask() for ask in (hvd.mpi_built, hvd.mpi_enabled, hvd.nccl_built))
    assert list(filter(util.num_rank_is_power_2, range(9))) == [1, 2, 4, 8]
    util.check_extension("horovod.torch")
    with pytest.raises(ImportError, match="no horovod.mxnet"):
        util.check_extension("horovod.mxnet")


def programs(rank, folder):
    (folder / "beside.py").write_text("")
    script = folder / "train.py"
    script.write_text(
        "import sys, beside, horovod.torch\n"
        "sys.exit((__name__, sys.argv[1:], horovod.torch.__name__))"
    )
    for words in [str(script)], ["-m", "train"]:
        sys.argv = ["horovod", *words, "--rate", "2"]
        with pytest.raises(SystemExit) as ended:
            command_line.main()
        assert ended.value.code == ("__main__", ["--rate", "2"], "tersum.horovod.torch")
        os.chdir(folder)
    with pytest.raises(ModuleNotFoundError, match="horovod.mxnet"):
        importlib.import_module("horovod.mxnet")


@pytest.mark.long
def test_the_command_line_runs_a_script_or_a_module_with_the_alias(job, tmp_path):
    job(programs, tmp_path, ranks=1, backend=None)
