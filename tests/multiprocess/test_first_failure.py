"""tersum-run names the rank that has failed first, although its followers may exit before it."""

import subprocess
import sys

import pytest
from tersum._paths import program

# Rank 1 leaves, and exits only when the launcher has seen the end of rank 0.
RANK = """
import array, os, sys, time, tersum
if sys.argv[1] == "horovod":
    import tersum.horovod._basics as hvd
    from tersum.horovod._objects import allgather_object as gather
    hvd.init()
    leave = hvd.shutdown
else:
    world = tersum.Communicator()
    leave = world.close
    gather = lambda own: list(world.all_gather(array.array("q", [own]), array.array("q", [0, 0])))
follower = gather(os.getpid())[0]
if follower == os.getpid():
    gather(0)
leave()
while os.path.exists(f"/proc/{follower}"):
    time.sleep(0.01)
sys.exit(int(sys.argv[2]))
"""


def run(interface, code, *options):
    launcher = program("tersum-run"), "-n2", "--timeout-kill=60000", *options, "--"
    command = [*launcher, sys.executable, "-c", RANK, interface, str(code)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("interface", "options"),
    [("plain", []), ("plain", ["-H", "localhost:1,127.0.0.1:1"]), ("horovod", [])],
)
def test_the_cause_gives_the_exit_status(interface, options):
    done = run(interface, 3, *options)
    assert done.returncode == 3, done.stderr
    assert "rank 0 exited with code 1 after another rank had ended" in done.stderr
    assert "rank 1 exited with code 3" in done.stderr


def test_a_follower_gives_it_if_the_other_rank_has_succeeded():
    done = run("plain", 0)
    assert done.returncode == 1 and "rank 1 exited" not in done.stderr, done.stderr
