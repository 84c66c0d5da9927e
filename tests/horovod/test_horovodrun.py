"""horovodrun, horovod.run() and `import horovod` on one host. tests/cluster has those with ssh."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from places import ROOT

pytestmark = pytest.mark.long

BUILD = Path(os.environ["BUILD_UNDER_TEST"])
REPORT = "import json, os, sys; print(json.dumps([sys.argv[1:], dict(os.environ)]))"


def start(*command, folder=None, path=(BUILD / "python",)):
    tools = [str(Path(sys.executable).parent), str(BUILD / "src/tools"), os.environ["PATH"]]
    variables = {**os.environ, "PATH": ":".join(tools), "PYTHONPATH": ":".join(map(str, path))}
    return subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, timeout=240
    )


@pytest.mark.ci
def test_flags_become_variables_and_the_programs_arguments_stay(tmp_path):
    (tmp_path / "job.yaml").write_text(
        "controller: gloo\nparams: {fusion_threshold_mb: 2, cycle_time_ms: 5}\n"
        "autotune: {enabled: false}\nstall_check: {enabled: false}\nlogging: {level: INFO}\n"
    )
    flags = "-np 2 -H localhost:1,127.0.0.1:3 --log-level ERROR --config-file job.yaml"
    flags += " --start-timeout 7 --network-interface lo --timeline-filename t.json MINE=1"
    arguments = ["--log", "-np", "--", "-pr", "$A 'b'"]
    done = start("horovodrun", *flags.split(), "python3", "-c", REPORT, *arguments, folder=tmp_path)
    assert done.stderr == "horovodrun: Tersum ignores --cycle-time-ms, --gloo\n"
    got, variables = json.loads(sorted(done.stdout.splitlines())[1].removeprefix("[1] "))
    assert got == arguments
    expected = """HOROVOD_RANK=1 HOROVOD_LOCAL_SIZE=2 HOROVOD_FUSION_THRESHOLD=2097152 MINE=1
        HOROVOD_LOG_LEVEL=ERROR HOROVOD_STALL_CHECK_DISABLE=True HOROVOD_TIMELINE=t.json
        TERSUM_JOIN_TIMEOUT_MS=7000 TERSUM_INTERFACE=lo"""
    assert set(expected.split()) <= {f"{name}={value}" for name, value in variables.items()}


def test_wrong_commands_name_the_fault():
    for flags, words in {
        "": "give the number of ranks",
        "-np 3 -H localhost:2": "slots for 2",
        "-np 1 -H localhost:x": "'localhost:x' is neither",
        "-np 1 --hosts=-oProxyCommand=x": "is neither HOST:SLOTS",
        "-np 1 --hostfile missing": "cannot read missing: No such file",
        "-np 1 --config-file missing": "cannot read --config-file missing",
        "-np 1 --min-np 2": "must be from 1 to -np 1",
        "-np 1 --mpi-args=-v": "Run mpirun",
        "-np 1 --host-discovery-script find.sh": "name the hosts with -H",
    }.items():
        done = start("horovodrun", *flags.split(), "echo", "started")
        assert (done.returncode, done.stdout) == (2, "") and words in done.stderr, flags


def test_tersum_run_takes_np_and_leaves_that_of_the_program():
    assert start("tersum-run", "-np", "1", "echo", "-np").stdout == "[0] -np\n"
    assert start("tersum-run", "-n1", "echo", "-np").stdout == "[0] -np\n"


def test_the_report_of_the_build_has_horovods_layout():
    report = start("horovodrun", "--check-build").stdout
    assert "    [X] PyTorch\n    [ ] MXNet\n\nAvailable Controllers:\n    [ ] MPI\n" in report


@pytest.mark.ci
def test_a_plain_program_imports_horovod_and_runs_a_function():
    program = """
import os, horovod, horovod.runner.launch, tersum.horovod.runner.launch
assert horovod is tersum.horovod and horovod.runner.launch is tersum.horovod.runner.launch
print(horovod.runner.run(os.getenv, ("HOROVOD_RANK",), num_proc=2))
for line in "import horovod.spark.keras", "from horovod import ray", "import horovod.mxnet":
    try:
        exec(line)
    except ImportError as error:
        print(error)
"""
    results, *errors = start("python3", "-c", program).stdout.splitlines()
    assert results == "['0', '1']"
    names = [error.split("does not support ")[1].split(".")[0] for error in errors]
    assert names == ["Spark", "Ray", "MXNet"]


@pytest.mark.parametrize("file", ["horovod/__init__.py", "horovod-0.28.1.dist-info/METADATA"])
def test_the_distribution_refuses_to_run_beside_a_real_horovod(tmp_path, file):
    (tmp_path / file).parent.mkdir()
    (tmp_path / file).touch()
    path = (BUILD / "python", tmp_path)
    for command in ("horovodrun", "-np", "1", "true"), ("python3", "-c", "import horovod"):
        done = start(*command, path=path)
        assert done.returncode == 1 and f"beside the real Horovod in {tmp_path}" in done.stderr
    by_choice = ("tersum-run", "-n1", "--horovod", "python3", "-c", "import horovod.runner")
    assert start(*by_choice, path=path).returncode == 0


def test_the_example_for_pytorch_learns_with_few_bytes():
    example = ROOT / "examples/horovod/torch_regression.py"
    done = start("horovodrun", "-np", "2", "TERSUM_COMPRESSOR=preset:lean", "python3", example)
    first, _, last = map(float, re.findall(r"loss (\S+)", done.stdout))
    assert last < first / 2 and float(re.search(r"sent (\S+)%", done.stdout)[1]) < 20


WORKERS = """
import multiprocessing, subprocess, sys
import horovod.common.exceptions
def name():
    return horovod.__name__
if __name__ == "__main__":
    for method in "spawn", "forkserver":
        worker = multiprocessing.get_context(method).Process(target=name)
        worker.start()
        worker.join()
        print(worker.exitcode)
    print(subprocess.call([sys.executable, "-c", "import horovod"]))
"""
LOADER = """
import torch
import horovod.torch as hvd
if __name__ == "__main__":
    hvd.init()
    data = torch.utils.data.TensorDataset(torch.arange(8.0))
    loader = torch.utils.data.DataLoader(data, num_workers=1, multiprocessing_context="forkserver")
    print(sum(x.item() for (x,) in loader))
"""


@pytest.mark.parametrize(
    ("program", "output"), [(WORKERS, "0\n0\n0\n"), (LOADER, "28.0\n")], ids=["plain", "loader"]
)
def test_workers_find_horovod_without_the_distribution(tmp_path, program, output):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/tersum").symlink_to(BUILD / "python/tersum")
    (tmp_path / "train.py").write_text(program)
    command = ("python3", "-m", "tersum.horovod", "train.py")
    done = start(*command, folder=tmp_path, path=[tmp_path / "site"])
    assert done.stdout == output, done.stderr
