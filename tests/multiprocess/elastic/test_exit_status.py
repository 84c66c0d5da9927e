"""A rank that is a member of an elastic job to the end, and then fails, gives the exit status."""

from pathlib import Path

import pytest
from namespaces import PYTHON, Process
from tersum._paths import program

RANK = (*PYTHON, Path(__file__).with_name("ending_rank.py"))
RUN = (program("tersum-run"), "--elastic", "-n2", "--restart-delay=0")
LAUNCHERS = {
    "one host": (*RUN, "--"),
    "two hosts": (*RUN, "-H", "localhost:1,127.0.0.1:1", "--"),
    "horovodrun": (program("horovodrun"), "-np", "2", "--min-np", "2"),
}


@pytest.mark.long(but=["one host-elastic-midway-0"])
@pytest.mark.parametrize(("when", "status"), [("midway", 0), ("first", 7), ("last", 7)])
@pytest.mark.parametrize(
    ("launcher", "interface"),
    [("one host", "elastic"), ("two hosts", "elastic"), ("horovodrun", "horovod")],
)
def test_only_a_failure_at_the_end_counts(tmp_path, monkeypatch, launcher, interface, when, status):
    monkeypatch.chdir(tmp_path)
    job = Process((*LAUNCHERS[launcher], *RANK, interface, when), {}, tmp_path / "log")
    try:
        output = job.end(passes=status == 0)
    finally:
        job.child.kill()
    assert "exited with code 7" in output
    assert job.child.returncode == status, output
