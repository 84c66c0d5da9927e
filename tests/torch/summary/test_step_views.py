"""torch.profiler, the timeline, the metrics and tersum-status all show a job's optimizer steps."""

import collections
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from ports import free_port


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Returns the folder with the files of four FSDP2 steps, of two micro-batches each."""
    folder, tools = (
        tmp_path_factory.mktemp("job"),
        Path(os.environ["BUILD_UNDER_TEST"], "src/tools"),
    )
    variables = {
        "TERSUM_AUTO": "preset:lean",
        "TERSUM_COMPRESSOR": "preset:lean",
        "TERSUM_TORCH_WEIGHTS": "delta",
        "TERSUM_EMULATE": "50mbit",
        "TERSUM_TRACE": str(folder),
        "TERSUM_METRICS": str(folder),
        "TERSUM_STATUS_PORT": str(free_port()),
    }
    program = sys.executable, Path(__file__).with_name("profiled_job.py"), folder
    command = tools / "tersum-run", "-n", "2", "--", *program, tools / "tersum-status"
    subprocess.run(command, env={**os.environ, **variables}, check=True, timeout=200)
    return folder


def spans_in(path):
    events = json.loads(path.read_text())["traceEvents"]
    return [event for event in events if event.get("ph") == "X"]


def test_the_status_and_the_metrics_count_optimizer_steps(folder):
    (status,) = json.loads((folder / "status.json").read_text())["jobs"]
    assert [rank["step"] for rank in status["ranks"]] == [4, 4]
    assert status["step_time"]["sent_micro_batches"] == 2 and status["step_time"]["seconds"] > 0
    metrics = min(folder.glob("*.prom")).read_text()
    assert re.search(r"^tersum_step{.*} 4$", metrics, re.M)
    assert len(re.findall(r"^tersum_step_seconds{.*part=", metrics, re.M)) == 3


def test_the_timeline_has_steps_and_their_phases(folder):
    own = [event for event in spans_in(folder / "timeline.json") if event["pid"] == 1]
    names = collections.Counter(event["name"] for event in own if event["cat"] == "compute")
    assert (names["backward"], names["optimizer"]) == (8, 4) and names["forward"] >= 7
    *_, last = (event["args"] for event in own if event["name"] == "step")
    assert (last["step"], last["micro_batches"], last["job"]["framework"]) == (4, 2, "FSDP2")
    assert (last["job"]["hosts"], last["job"]["gradient_bits"]) == (2, 32)
    assert 0 < last["weight_bytes"] < last["sent_bytes"] < last["dense_bytes"]


def test_the_profiler_has_each_call_until_its_completion(folder):
    microseconds = collections.defaultdict(list)
    for event in spans_in(folder / "profile.json"):
        microseconds[event["name"]].append(event["dur"])
    # The emulated link needs milliseconds for a call, and its submission needs far less.
    assert len(exchanges := microseconds["tersum:gradient_exchange (263168 bytes)"]) == 16
    assert max(exchanges) > 1000 and microseconds["tersum:wait"]
    assert max(microseconds["tersum:weight_all_gather (263168 bytes)"]) > 1000
