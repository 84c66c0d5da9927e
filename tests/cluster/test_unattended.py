"""A job of tersum-run outlives its terminal, its reader and the signals of a service manager."""

import collections
import contextlib
import os
import signal
import time
import tty

import pytest
from namespaces import wait_until
from ssh_site import TERSUM_RUN

pytestmark = pytest.mark.long

JOBS = {
    "one host": f"{TERSUM_RUN} -n2 sh rank.sh",
    "two hosts": f"{TERSUM_RUN} -n2 -H localhost,b sh rank.sh",
    "elastic": f"{TERSUM_RUN} -n2 --elastic sh rank.sh",
    "elastic on two hosts": f"{TERSUM_RUN} -n2 --elastic -H localhost,b sh rank.sh",
}
FIXED = ["one host", "two hosts"]
OF_THE_LAUNCHER = rb"^([^\0]*/(tersum-run|rank-guard)|ssh\0)"
PRELUDE = """
mark() { mktemp "$1.XXXXXX" > /dev/null; }
await() { until [ -e "$1" ]; do sleep 0.05; done; }
"""
LINE = "x" * 995  # With its prefix and its end, it has 1,000 bytes.


def ranks_do(site, script):
    """Sets the ranks' program. `mark NAME` and `await NAME` talk to reached() and allow()."""
    for name in "go", "end", "status":
        (site.folder / name).unlink(missing_ok=True)
    (site.folder / "rank.sh").write_text(PRELUDE + script)


def reached(site, name, ranks=2):
    wait_until(lambda: len(list(site.folder.glob(f"{name}.*"))) >= ranks, lambda: name)
    for mark in site.folder.glob(f"{name}.*"):
        mark.unlink()


def allow(site, name):
    (site.folder / name).touch()


def status(site):
    file = site.folder / "status"
    return int(wait_until(lambda: file.exists() and file.read_text()))


def launcher(site):
    (pid,) = site.find(site.login, rb"^[^\0]*/tersum-run\0-n")
    return pid


class Reader:
    """A pipe or a terminal that is read only when the test says so."""

    def __init__(self, site, kind):
        if kind == "terminal":
            self.end, self.other = os.openpty()
            tty.setraw(self.other)
            self.path = os.ttyname(self.other)
        else:
            self.path = site.folder / "pipe"
            self.path.unlink(missing_ok=True)
            os.mkfifo(self.path)
            self.other = os.open(self.path, os.O_RDWR)
            self.end = os.open(self.path, os.O_RDONLY)

    def lines(self):
        """Counts the lines until the job has ended. The job must have opened the path."""
        os.close(self.other)
        pieces = []
        with contextlib.suppress(OSError):  # That is the end of a terminal.
            while piece := os.read(self.end, 1 << 20):
                pieces.append(piece)
        os.close(self.end)
        return collections.Counter(b"".join(pieces).decode().splitlines())

    def leave(self):
        os.close(self.other)
        os.close(self.end)


def log_in(site):
    """Returns a terminal, and the shell that controls it."""
    terminal = Reader(site, "terminal")
    shell = f"exec setsid --ctty --wait bash --norc -i <> {terminal.path} >&0 2>&0"
    return terminal, site.launch("sh", "-c", shell)


@pytest.mark.ci(only=["nohup {} > log 2>&1 &"])
@pytest.mark.parametrize("way", ["nohup {} > log 2>&1 &", "{} & disown"])
def test_a_job_outlives_the_logout(site, way):
    for job in JOBS.values():
        ranks_do(site, "mark began; await go; echo out; echo error >&2; mark alive; await end")
        terminal, shell = log_in(site)
        os.write(terminal.end, way.format(f"sh -c '{job}; echo $? > status'").encode() + b"\n")
        os.write(terminal.end, b"touch typed.1\n")
        reached(site, "began")
        reached(site, "typed", 1)
        terminal.leave()
        wait_until(lambda shell=shell: shell.child.poll() is not None)
        allow(site, "go")
        reached(site, "alive")
        allow(site, "end")
        assert status(site) == 0, job
        site.wait_until_clean()


def test_the_logout_ends_a_job_in_the_foreground(site):
    ranks_do(site, "trap 'mark asked; exit' HUP; mark began; await end")
    terminal, _ = log_in(site)
    os.write(terminal.end, f"{JOBS['two hosts']}\n".encode())
    reached(site, "began")
    terminal.leave()
    reached(site, "asked")
    site.wait_until_clean()


def test_ranks_go_on_after_ctrl_z_and_may_write_from_the_background(site):
    terminal, _ = log_in(site)
    for job in f"{TERSUM_RUN} -n1 sh rank.sh", f"{TERSUM_RUN} -n1 -Hb sh rank.sh":
        ranks_do(site, "mark began; await go; echo out; mark alive; await end")
        line = f"stty tostop; {job}; touch stopped.1; bg; wait $!; echo $? > status\n"
        os.write(terminal.end, line.encode())
        reached(site, "began", 1)
        os.kill(launcher(site), signal.SIGTSTP)
        reached(site, "stopped", 1)
        allow(site, "go")
        reached(site, "alive", 1)
        allow(site, "end")
        assert status(site) == 0
    terminal.leave()


def test_ignored_signals_stay_ignored_on_all_hosts(site):
    ranks_do(site, "kill -HUP $$; kill -INT $$; kill -QUIT $$; mark began; await go; mark alive")
    job = site.launch("sh", "-c", f"nohup {JOBS['two hosts']} & wait $!")
    reached(site, "began")
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT:
        for pid in site.find(site.login, OF_THE_LAUNCHER):
            os.kill(pid, number)
    allow(site, "go")
    reached(site, "alive")
    job.end()


@pytest.mark.parametrize("name", ["TERM", "INT", "USR1"])
def test_a_signal_to_all_processes_of_the_launcher_s_host_lets_all_ranks_save(site, name):
    for kind in FIXED:
        save = "mark asked; await go; mark saved; exit 0"
        ranks_do(site, f"trap '{save}' {name}; mark began; await end")
        job = site.launch(*JOBS[kind].split())
        reached(site, "began")
        for pid in site.find(site.login, OF_THE_LAUNCHER):
            os.kill(pid, getattr(signal, f"SIG{name}"))
        reached(site, "asked")
        allow(site, "go")
        job.end()
        reached(site, "saved")
        site.wait_until_clean()


def test_a_shared_connection_of_ssh_outlives_that_signal_too(site):
    with (site.ssh / "config").open("a") as config:
        config.write("ControlPath /run/shared\n")
    site.launch("ssh", "-M", "b", "echo connected; exec sleep 777").wait_for("connected")
    ranks_do(site, "trap 'mark saved; exit 0' TERM; mark began; await end")
    job = site.launch(TERSUM_RUN, "-n1", "-Hb", "sh", "rank.sh")
    reached(site, "began", 1)
    for pid in site.find(site.login, rb"^ssh\0-T") + [launcher(site)]:
        os.kill(pid, signal.SIGTERM)
    job.end()
    reached(site, "saved", 1)


def test_a_job_goes_on_when_its_log_reaches_the_limit_of_a_file(site):
    ranks_do(site, "seq 100000; mark printed; await end; echo alive >&2")
    job = site.launch("sh", "-c", f"ulimit -f 8; exec {JOBS['two hosts']} > log")
    reached(site, "printed")
    allow(site, "end")
    output = job.end(passes=False)
    assert output.count("alive") == 2 and "standard output: File too large" in output


@pytest.mark.parametrize("kind", ["pipe", "terminal"])
def test_ranks_go_on_and_end_while_their_output_is_unread(site, kind):
    for job in JOBS.values():
        lines = f"yes {LINE} | head -n 2000"
        ranks_do(site, f"{lines} >&2 & {lines}; wait; mark printed; await end")
        reader = Reader(site, kind)
        process = site.launch("sh", "-c", f"exec {job} > {reader.path} 2>&1")
        reached(site, "printed")
        allow(site, "end")
        wait_until(lambda: not site.processes(site.b) and not site.find(site.login, rb"^sh\0"))
        assert reader.lines() == {f"[0] {LINE}": 4000, f"[1] {LINE}": 4000}, job
        process.end()


@pytest.mark.parametrize(("hosts", "stream"), [("", 1), ("-Hb", 2)])
def test_at_the_limit_ranks_wait_but_heartbeats_and_the_other_stream_do_not(site, hosts, stream):
    flood = f"yes {LINE} | head -n 64000; mark kept; yes {LINE} | head -n 46000; mark printed"
    ranks_do(site, f"({flood}) >&{stream} & await go; echo other >&{3 - stream}; wait")
    reader = Reader(site, "pipe")
    command = f"exec {TERSUM_RUN} -n1 {hosts} --timeout-host=3000 sh rank.sh {stream}>{reader.path}"
    job = site.launch("sh", "-c", command)
    reached(site, "kept", 1)
    time.sleep(4 if hosts else 0.5)  # A fault needs this time to show; a pass does not.
    allow(site, "go")
    job.wait_for("[0] other")
    assert not list(site.folder.glob("printed.*"))
    assert reader.lines() == {f"[0] {LINE}": 110_000}
    job.end()


def test_a_stalled_reader_keeps_neither_ranks_from_saving_nor_the_job_from_ending(site):
    flood = f"(yes {LINE} | head -n 33000; mark printed; await go; mark floods; yes {LINE}) &"
    ranks_do(site, f"trap 'seq 100000; mark saved; exit 0' TERM; {flood} await end")
    reader = Reader(site, "terminal")
    job = site.launch("sh", "-c", f"exec {JOBS['two hosts']} > {reader.path} 2>&1")
    reached(site, "printed")
    allow(site, "go")
    reached(site, "floods")
    os.kill(launcher(site), signal.SIGTERM)
    job.end(passes=False)
    assert job.child.returncode == 128 + signal.SIGTERM
    reached(site, "saved")
    site.wait_until_clean()
    reader.leave()


def test_ctrl_c_ends_a_launcher_that_only_waits_for_its_reader(site):
    for kind in FIXED:
        ranks_do(site, "seq 100000; mark printed")
        reader = Reader(site, "pipe")
        job = site.launch("sh", "-c", f"exec {JOBS[kind]} > {reader.path}")
        reached(site, "printed")
        os.kill(launcher(site), signal.SIGINT)
        job.end(passes=False)
        assert job.child.returncode == 128 + signal.SIGINT
        site.wait_until_clean()
        reader.leave()


def test_a_job_goes_on_when_its_reader_leaves(site):
    ranks_do(site, "mark began; await go; seq 100000; seq 100000 >&2")
    reader = Reader(site, "pipe")
    job = site.launch("sh", "-c", f"exec {JOBS['two hosts']} > {reader.path} 2>&1")
    reached(site, "began")
    reader.leave()
    allow(site, "go")
    job.end()


def test_an_elastic_job_without_prefixes_has_whole_lines_too(site):
    ranks_do(site, "printf begun; mark began; await go; echo ' and ended'; mark printed; await end")
    job = site.launch(TERSUM_RUN, "-n2", "--elastic", "--no-prefix", "sh", "rank.sh")
    reached(site, "began")
    allow(site, "go")
    reached(site, "printed")
    allow(site, "end")
    assert job.end() == "begun and ended\n" * 2


def test_one_log_of_both_streams_has_whole_lines_and_long_ones_are_cut_once(site):
    long_line = f"head -c {(1 << 20) + 7} /dev/zero | tr '\\0' x; echo"
    ranks_do(site, f"seq -f 'error %g' 20000 >&2 & seq -f 'output %g' 20000; {long_line}; wait")
    lines = [f"{word} {number}" for word in ("error", "output") for number in range(1, 20001)]
    lines += ["x" * (1 << 20), "x" * 7]
    expected = collections.Counter(f"[{rank}] {line}" for rank in (0, 1) for line in lines)
    for kind in FIXED:
        found = collections.Counter(site.launch(*JOBS[kind].split()).end().splitlines())
        assert [line[:80] for line in (found - expected) + (expected - found)][:5] == []
