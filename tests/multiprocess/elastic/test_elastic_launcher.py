"""tersum-run --elastic, and Horovod's command line for it, with ranks that need no PyTorch."""

import ctypes
import functools
import os
import re
import signal
import socket
import subprocess
from pathlib import Path

import pytest
import tersum
from linked_hosts import linked_hosts
from namespaces import PYTHON, Process, wait_until
from ports import free_port
from tersum._library import call
from tersum._paths import program

pytestmark = pytest.mark.long

RANK = (*PYTHON, Path(__file__).with_name("counting_rank.py"))
RUN = (program("tersum-run"), "--elastic", "--horovod")
SECRET = {"TERSUM_SECRET": "of this test"}
ADDRESSES = ["10.9.0.1:29500", "10.9.0.2:29500"]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts a command in a folder of its own."""
    monkeypatch.chdir(tmp_path)
    started = []

    def run(*command, **variables):
        started.append(Process(command, variables, tmp_path / f"{len(started)}.log"))
        return started[-1]

    yield run
    for process in started:
        process.child.kill()
        process.child.wait()


@pytest.fixture
def silent():
    """An address that takes connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def seen(job, worker, what):
    """Waits until a worker has said it. Returns its pid, and the pattern's groups, as numbers."""
    pattern = f"worker {worker} with pid (\\d+) {what}"
    wait_until(
        lambda: re.search(pattern, job.output) or job.child.poll() is not None, job.log.read_text
    )
    found = re.search(pattern, job.output)
    assert found, job.output
    return [int(number) for number in found.groups()]


def kill(job, worker, what, how=signal.SIGKILL):
    os.kill(seen(job, worker, what)[0], how)


def finish(*jobs, folder=Path()):
    (folder / "stop").touch()
    return "".join(job.end() for job in jobs)


@pytest.mark.ci
def test_the_job_outlives_all_its_first_ranks(start):
    job = start(*RUN, "-n3", "--restart-delay=0", "--", *RANK)
    for worker in range(3):
        seen(job, worker, r"is rank \d of 3 from step 0")  # at first all are there
    steps = [0]
    for worker in range(3):
        kill(job, worker, "starts")
        steps.append(seen(job, worker + 3, r"is rank 2 of 3 from step (\d+)")[1])
    assert steps == sorted(set(steps))
    assert finish(job).count("was killed by signal 9") == 3


def test_ranks_are_replaced_up_to_the_limit(start):
    job = start(*RUN, "-n2", "--restart-delay=0", "--max-restarts=1", "--", *RANK)
    kill(job, 1, "is rank 1 of 2")
    seen(job, 2, "is rank 1 of 2")
    kill(job, 0, "starts")
    seen(job, 2, "is rank 0 of 1")
    output = finish(job)
    assert "limit of restarts" in output
    assert "worker 3" not in output


def test_training_waits_for_min_ranks_and_ends_if_they_cannot_come(start):
    options = "-n2", "--restart-delay=200", "--max-restarts=1"
    job = start(*RUN, *options, "--", *RANK, HOROVOD_ELASTIC_MIN_RANKS=2)
    kill(job, 0, "is rank 0 of 2")
    kill(job, 2, "is rank 1 of 2")
    output = job.end(passes=False)
    assert "needs 2 ranks, but tersum-run has 1" in output
    assert " of 1 " not in output


def test_the_first_group_does_without_a_rank_that_is_not_replaced(start):
    Path("hold-2").touch()
    job = start(*RUN, "-n3", "--max-restarts=0", "--", *RANK)
    kill(job, 2, "starts")
    seen(job, 1, "is rank 1 of 2 from step 0")
    finish(job)


def test_a_founder_that_dies_before_it_has_founded_is_replaced(start):
    Path("hold-0").touch()
    job = start(*RUN, "-n2", "--restart-delay=0", "--", *RANK)
    kill(job, 0, "starts")
    seen(job, 2, "is rank 0 of 2 from step 0")
    seen(job, 1, "is rank 1 of 2 from step 0")
    finish(job)


def test_training_begins_anew_if_only_newcomers_are_left(start):
    Path("hold-2").touch()
    job = start(*RUN, "-n2", "--restart-delay=0", "--", *RANK)
    kill(job, 0, "is rank 0 of 2")
    seen(job, 2, "starts")
    kill(job, 1, "is rank 0 of 1")
    seen(job, 3, "is rank 0 of 2 from step 0")
    assert "it begins anew" in finish(job)


def test_a_rank_that_hangs_is_ended_and_replaced(start):
    options = "-n2", "--restart-delay=0", "--timeout-hang=3000"
    job = start(*RUN, *options, "--", *RANK, TERSUM_HEARTBEAT_TIMEOUT_MS=2000)
    kill(job, 0, "is rank 0 of 2", signal.SIGSTOP)  # without it the other one is no majority
    assert seen(job, 2, r"is rank 1 of 2 from step (\d+)")[1] > 0
    assert "rank 0 has not come back" in finish(job)


def test_a_newcomer_that_hangs_is_ended(start):
    options = "-n2", "--restart-delay=0", "--timeout-hang=2000"
    job = start(*RUN, *options, "--", *RANK, TERSUM_HEARTBEAT_TIMEOUT_MS=2000)
    seen(job, 1, "is rank 1 of 2")
    Path("hold-2").touch()
    kill(job, 1, "starts")
    seen(job, 0, "is rank 0 of 1")
    Path("ignore-news").touch()
    Path("hold-2").unlink()
    seen(job, 0, "has news")
    kill(job, 2, "starts", signal.SIGSTOP)
    Path("ignore-news").unlink()
    assert seen(job, "[3-9]", r"is rank 1 of 2 from step (\d+)")[1] > 0
    finish(job)


def test_a_rank_that_comes_too_late_is_ended(start):
    Path("hold-2").touch()
    job = start(*RUN, "-n2", "--restart-delay=0", "--", *RANK)
    kill(job, 1, "is rank 1 of 2")
    seen(job, 2, "starts")
    finish(job)


@pytest.mark.parametrize("delay", [0, 3_600_000])
@pytest.mark.parametrize("command", [("false",), RANK], ids=["at once", "in training"])
def test_a_program_that_fails_everywhere_is_not_started_for_ever(start, command, delay):
    Path("fail").touch()
    job = start(*RUN, "-n2", f"--restart-delay={delay}", "--", *command)
    assert "exited with code" in job.end(passes=False)
    assert job.child.returncode == 1


@pytest.mark.ci
def test_sigterm_ends_the_job(start):
    job = start(*RUN, "-n2", "--restart-delay=0", "--", *RANK)
    pid, *_ = seen(job, 1, "is rank 1 of 2")
    job.child.terminate()
    assert "worker 2" not in job.end(passes=False)
    assert job.child.returncode == 128 + signal.SIGTERM
    assert not Path(f"/proc/{pid}").exists()


def test_ranks_need_no_launcher(start):
    first, second = (f"127.0.0.1:{free_port()}" for _ in range(2))
    assert "needs TERSUM_SECRET" in start(*RANK, TERSUM_ELASTIC_LISTEN=first).end(passes=False)
    founder = start(*RANK, TERSUM_ELASTIC_LISTEN=first, **SECRET)
    heir = start(*RANK, TERSUM_ELASTIC_LISTEN=second, TERSUM_ELASTIC_JOIN=first, **SECRET)
    heir.wait_for("is rank 1 of 2")
    founder.child.kill()
    heir.wait_for("is rank 0 of 1")
    stranger = start(*RANK, TERSUM_ELASTIC_JOIN=second, TERSUM_SECRET="another")
    assert "refuses this one" in stranger.end(passes=False)
    newcomer = start(*RANK, TERSUM_ELASTIC_JOIN=second, **SECRET)
    assert seen(newcomer, "by-hand", r"is rank 1 of 2 from step (\d+)")[1] > 0
    finish(heir, newcomer)


def test_ctrl_c_ends_a_rank_that_waits(start):
    address = f"127.0.0.1:{free_port()}"
    variables = {"HOROVOD_ELASTIC_MIN_RANKS": 2, "TERSUM_LOG": "info", **SECRET}
    script = (  # a test that runs in the background ignores SIGINT
        "import runpy, signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
        f"runpy.run_path('{RANK[-1]}')"
    )
    rank = start(*PYTHON, "-c", script, TERSUM_ELASTIC_LISTEN=address, **variables)
    rank.wait_for("newcomers may join")
    rank.child.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in rank.end(passes=False)


def launch_on(host, own):
    options = "-n2", "--restart-delay=0", f"--listen={own}", f"--join={','.join(ADDRESSES)}"
    return host.start(*RUN, *options, "--", *RANK, **SECRET)


def test_a_host_is_lost_and_comes_back():
    with linked_hosts(2) as (one, two):
        first, second = launch_on(one, ADDRESSES[0]), launch_on(two, ADDRESSES[1])
        for worker in (0, 1):
            seen(second, worker, r"is rank \d of 4")
        pids = [str(seen(first, worker, "starts")[0]) for worker in (0, 1)]
        one.run(f"kill -9 {' '.join(pids)}")  # rank 0, and all that its launcher has
        for worker in (2, 3):
            assert seen(first, worker, r"is rank [23] of 4 from step (\d+)")[1] > 0
        seen(second, "[01]", "is rank 0 of 4")
        assert "anew" not in finish(first, second, folder=one.cluster.folder)


def test_the_founding_launcher_is_started_again_and_joins():
    with linked_hosts(2) as (one, two):
        first, second = launch_on(one, ADDRESSES[0]), launch_on(two, ADDRESSES[1])
        for worker in (0, 1):
            seen(second, worker, r"is rank \d of 4")
        one.run("kill -9 $(grep -lx tersum-run /proc/[0-9]*/comm | cut -d/ -f3) || true")
        first.end(passes=False)
        seen(second, "[01]", "is rank 0 of 2")
        again = launch_on(one, ADDRESSES[0])
        for worker in (0, 1):
            assert seen(again, worker, r"is rank [23] of 4 from step (\d+)")[1] > 0
        finish(again, second, folder=one.cluster.folder)
        assert "from step 0" not in again.output


def test_launchers_that_share_dev_shm_but_not_their_processes_keep_their_folders(start):
    script = "echo has started; until [ -e stop ]; do sleep 0.05; done; test -d $UCX_POSIX_DIR"
    with linked_hosts(1) as (container,):
        job = start(RUN[0], "-n1", "--", "sh", "-c", script)
        job.wait_for("has started")
        container.start(RUN[0], "-n1", "--", "sh", "-c", "test -d ${UCX_POSIX_DIR:?}").end()
    finish(job)


def test_a_rank_that_may_found_does_so_only_if_nobody_knows_of_a_job(start):
    first, second, nobody = (f"127.0.0.1:{free_port()}" for _ in range(3))
    variables = {"TERSUM_HEARTBEAT_TIMEOUT_MS": 2000, "TERSUM_LOG": "info", **SECRET}
    heir = start(*RANK, TERSUM_ELASTIC_LISTEN=second, TERSUM_ELASTIC_JOIN=first, **variables)
    heir.wait_for("starts")
    variables.update(
        TERSUM_ELASTIC_LISTEN=first,
        TERSUM_ELASTIC_JOIN=f"{nobody},{second}",
        TERSUM_ELASTIC_MAY_FOUND=1,
    )
    founder = start(*RANK, **variables)
    heir.wait_for("is rank 1 of 2")
    assert "this one founds it" in founder.output
    founder.child.kill()
    heir.wait_for("is rank 0 of 1")
    stranger = start(*RANK, **{**variables, "TERSUM_SECRET": "another"})
    assert "refuses this one" in stranger.end(passes=False)
    assert "founds it" not in stranger.output
    again = start(*RANK, **variables)
    assert seen(again, "by-hand", r"is rank 1 of 2 from step (\d+)")[1] > 0
    finish(heir, again)


def test_silence_is_no_reason_to_found_a_job(start, silent):
    variables = {"TERSUM_HEARTBEAT_TIMEOUT_MS": 300, "TERSUM_JOIN_TIMEOUT_MS": 2000, **SECRET}
    rank = start(*RANK, TERSUM_ELASTIC_JOIN=silent, TERSUM_ELASTIC_MAY_FOUND=1, **variables)
    output = rank.end(passes=False)
    assert "start or remove the hosts that are silent" in output and f"{silent}: no" in output


def lose_the_founder(start, how):
    """Returns the member that is left, which only a third one has let in, and how to restart."""
    first, second = (f"127.0.0.1:{free_port()}" for _ in range(2))
    variables = {"TERSUM_HEARTBEAT_TIMEOUT_MS": 60_000, **SECRET}
    restart = functools.partial(start, *RANK, TERSUM_ELASTIC_LISTEN=first, **variables)
    founder = restart()
    third = start(*RANK, TERSUM_ELASTIC_LISTEN=second, TERSUM_ELASTIC_JOIN=first, **variables)
    third.wait_for("is rank 1 of 2")
    heir = start(*RANK, TERSUM_ELASTIC_JOIN=second, **variables)
    heir.wait_for("is rank 2 of 3")
    founder.child.send_signal(how)
    third.child.kill()
    heir.wait_for("is rank 0 of 1")
    founder.end(passes=False)
    return heir, restart, first


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGINT])
def test_a_founder_that_is_started_again_with_listen_alone_joins_its_job(start, how):
    heir, restart, _ = lose_the_founder(start, how)
    again = restart()
    assert seen(again, "by-hand", r"is rank \d of \d from step (\d+)")[1] > 0
    finish(heir, again)


def test_a_second_job_stops_when_it_hears_of_the_older_one(start):
    heir, restart, address = lose_the_founder(start, signal.SIGKILL)
    heir.child.send_signal(signal.SIGSTOP)
    second = [restart(), start(*RANK, TERSUM_ELASTIC_JOIN=address, **SECRET)]
    second[1].wait_for("is rank 1 of 2")
    heir.child.send_signal(signal.SIGCONT)
    for rank in second:
        assert "an older elastic job was founded at" in rank.end(passes=False)
    finish(heir)


def test_the_next_job_at_an_address_begins_when_the_last_member_has_ended(start):
    heir, restart, _ = lose_the_founder(start, signal.SIGKILL)
    Path("ignore-news").touch()
    following = restart()
    heir.wait_for("has news")
    heir.child.kill()
    following.wait_for("is rank 0 of 1 from step 0")
    finish(following)


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ("--max-restarts=1", "requires --elastic"),
        ("--elastic --join=127.0.0.1:1", "requires --listen"),
        ("--elastic --listen=127.0.0.1:10000", "set TERSUM_SECRET"),
        ("--elastic --listen=127.0.0.1", "is not HOST:PORT"),
        ("--elastic --listen=127.0.0.1:65535", "from 1 to 65534"),
        ("--elastic --listen=127.0.0.1:10000 --join=::1", "is not HOST:PORT"),
        ("--elastic --torch", "fixed group"),
    ],
)
def test_wrong_options_are_refused(start, options, complaint):
    job = start(RUN[0], "-n2", *options.split(), "--", "true")
    assert complaint in job.end(passes=False)
    assert job.child.returncode == 2


def test_a_program_with_a_fixed_group_is_refused(start):
    job = start(*RUN, "-n2", "--", *PYTHON, "-c", "import tersum; tersum.Communicator()")
    assert "start it without --elastic" in job.end(passes=False)


def test_a_missing_program_is_not_started_again():
    done = subprocess.run([*RUN, "-n2", "--", "/no/program"], capture_output=True, check=False)
    assert (done.returncode, done.stderr.count(b"program not found")) == (127, 1)


def test_a_membership_that_has_waited_in_vain_has_left(monkeypatch):
    monkeypatch.setenv("TERSUM_SECRET", "of this test")
    membership, ranks = ctypes.c_void_p(), ctypes.c_void_p()
    address = f"127.0.0.1:{free_port()}".encode()
    with pytest.raises(tersum.InvalidArgument, match="min_ranks is 0"):
        call("membership_create", address, None, 0, None, ctypes.byref(membership))
    call("membership_create", address, None, 2, None, ctypes.byref(membership))
    with pytest.raises(tersum.InvalidArgument, match="timeout_ms is 0"):
        call("membership_next", membership, 0, ctypes.byref(ranks))
    with pytest.raises(tersum.Timeout, match="start more"):
        call("membership_next", membership, 50, ctypes.byref(ranks))
    with pytest.raises(tersum.Error, match="has left"):
        call("membership_next", membership, 50, ctypes.byref(ranks))
    call("membership_destroy", membership)
