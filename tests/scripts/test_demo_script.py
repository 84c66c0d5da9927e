"""What scripts/demo.sh runs after its build: the example on two hosts, and the comparison."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "scripts/demo"))
import comparison  # noqa: E402

pytestmark = pytest.mark.long

RUN = comparison.Run("plain", 4.0, 40.0, 30.0, 5.0, 4.0, 48.0)
TAKEN = "tersum: takes over Llama with\ntersum:     preset:lean on 2 hosts"


def cells_of(output):
    """The table's rows, without its head."""
    return [re.split(r" *\| *", line)[1:-1] for line in re.findall(r"^\|.*", output, re.M)[2:]]


@pytest.mark.long(only=["emulation"])
@pytest.mark.parametrize("has_namespaces", [True, False], ids=["netlab", "emulation"])
def test_without_a_hub_both_runs_train_on_the_same_link(tmp_path, has_namespaces):
    pytest.importorskip("transformers")
    variables = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "hub")}
    variables["TERSUM_COMPRESSOR"] = "sign"  # The user's own settings must not count.
    if not has_namespaces:
        (tmp_path / "ip").symlink_to(shutil.which("false"))
        variables["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    elif subprocess.run([ROOT / "bench/netlab", "--", "true"], capture_output=True).returncode:
        pytest.skip("this kernel allows no network namespaces")
    command = [sys.executable, "-B", ROOT / "scripts/demo/main_job.py"]
    command += [os.environ["BUILD_UNDER_TEST"], tmp_path, "--steps", "2"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "random weights" in done.stdout and "takes over" in done.stdout
    assert ("the baseline is Tersum without compression" in done.stdout) != has_namespaces
    plain, _, ring = (float(row[2].split()[0]) for row in cells_of(done.stdout))
    assert plain > 0.9 * ring
    if has_namespaces:  # The loopback interface also counts the bytes of other tests.
        assert plain < 1.6 * ring  # Gloo's reduce-scatter is an all-reduce.
        steps = json.loads((tmp_path / "compressed.json").read_text())["steps"]
        assert steps[-1]["bytes"] / 1e6 < 0.5 * ring
    assert "TERSUM_AUTO=preset:lean" in (tmp_path / "result.svg").read_text()


def test_a_text_reaches_both_runs_and_the_model_is_saved(tmp_path):
    pytest.importorskip("transformers")
    (text := tmp_path / "my text.txt").write_text("A short line.\r\n" * 40, "utf-8-sig")
    variables = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "hub")}
    command = [sys.executable, "-B", ROOT / "scripts/demo/main_job.py"]
    command += [os.environ["BUILD_UNDER_TEST"], tmp_path, "--steps=1", f"--text={text}"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0 and done.stdout.count("saved the model") == 2, done.stdout
    assert (tmp_path / "model/model.safetensors").exists()
    done = subprocess.run([*command, "--model=no/such"], env=variables, capture_output=True)
    assert done.returncode == 1 and b"cannot load the language model no/such" in done.stderr


def demo_in(folder, *words):
    """Runs a copy of demo.sh, whose Python only prints its arguments."""
    (folder / "scripts/common").mkdir(parents=True)
    shutil.copy(ROOT / "scripts/demo.sh", folder / "scripts")
    (folder / "scripts/setup.sh").symlink_to(shutil.which("true"))
    (folder / "python").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    (folder / "python").chmod(0o755)
    (folder / "scripts/common/prepare.sh").write_text(
        "python=./python; install_python() { :; }; build() { :; }"
    )
    (folder / "home/a model").mkdir(parents=True)
    (folder / "home/my $text*.txt").touch()
    command = ["../scripts/demo.sh", *words]
    return subprocess.run(command, cwd=folder / "home", capture_output=True, text=True)


@pytest.mark.parametrize(("model", "is_folder"), [("a model", True), ("some/name", False)])
def test_paths_are_those_of_the_callers_folder(tmp_path, model, is_folder):
    done = demo_in(tmp_path, "--text", "my $text*.txt", f"--model={model}", "--steps", "3")
    assert done.stdout.splitlines()[-3:] == [
        f"--text={tmp_path}/home/my $text*.txt",
        f"--model={tmp_path / 'home' / model if is_folder else model}",
        "--steps=3",
    ]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--text missing", "cannot read the file missing"),
        ("--model", "--model needs a value"),
        ("--steps 0", "from 1 on"),
        ("--modle x", "unknown option --modle"),
        ("--steps 2 fp16", "fp16 is no option"),
    ],
)
def test_a_bad_option_is_refused_before_the_build(tmp_path, words, reason):
    done = demo_in(tmp_path, *words.split())
    assert done.returncode == 2 and reason in done.stderr and not done.stdout


def test_the_table_has_medians_and_the_bytes_of_a_ring(tmp_path):
    steps = [{"seconds": one, "bytes": 2e6 * one, "loss": 3.0} for one in (90.0, 6.0, 4.0)]
    sizes = {"parameters": 10_000_000, "in_blocks": 5_000_000}
    result = {**sizes, "before": 5, "after": 4, "steps": steps}
    (tmp_path / "run.json").write_text(json.dumps(result))
    plain = comparison.read_run("plain", tmp_path / "run.json", hosts_in_counter=2)
    text = comparison.table(plain, plain._replace(seconds=1.5, megabytes=5, loss_after=4.04), 100)
    assert [row[1:3] for row in cells_of(text)] == [
        ["6.00 s", "6.0 MB"],
        ["1.50 s", "5.0 MB"],
        ["2.00 s for the transfer alone", "25.0 MB"],
    ]
    assert "4.0 times as fast" in text and "20 % of a ring" in text and "+1.00 %" in text


@pytest.mark.parametrize(
    ("loss", "output", "words"),
    [
        (4.07, TAKEN, []),
        (4.09, TAKEN, ["differ"]),
        (5.0, TAKEN, ["differ", "not lowered"]),
        (float("nan"), TAKEN, ["differ"]),
        (4.0, "tersum: leaves a model alone", ["not taken"]),
        (4.0, "tersum: takes over only the weights of Llama on 2 hosts", ["not taken"]),
    ],
)
def test_it_fails_if_the_loss_differs_or_the_job_was_left_alone(loss, output, words):
    found = comparison.faults(RUN, RUN._replace(loss_after=loss), output)
    assert len(found) == len(words) and all(map(str.__contains__, found, words))
