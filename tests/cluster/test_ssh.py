"""horovodrun and tersum-run start ranks on other hosts, through a real ssh and sshd."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from namespaces import PROGRAMS, PYTHON, wait_until

TOOLS = Path(os.environ["BUILD_UNDER_TEST"], "src/tools")
HOROVODRUN, TERSUM_RUN = TOOLS / "horovodrun", TOOLS / "tersum-run"
LAUNCHED = (*PYTHON, PROGRAMS / "launched.py")
FOUR = ("-np", 4, "-H", "a:2,b:2")
AWKWARD = ["two  words", 'it\'s "so"', "$HOME `id` $(id); * \\", "", "-np", "a\nb", "ü\udcff"]
OF_THE_JOB = re.compile(rb"tersum-run|rank-guard|launched\.py|^ssh\0|^sleep\x00777")


class Site:
    """The hosts a and b with sshd, and a login host. Their root has a home and keys of its own."""

    def __init__(self, cluster):
        self.folder = cluster.folder
        self.a, self.b, self.login = self.hosts = cluster.lan(3)
        self.ssh = self.folder / "home/.ssh"
        self.ssh.mkdir(parents=True)
        for name in "id_ed25519", "host_key", "other_key":
            keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.ssh / name]
            subprocess.run(keygen, check=True)
        shutil.copy(self.ssh / "id_ed25519.pub", self.ssh / "authorized_keys")
        self.know_keys(a="host_key", b="host_key")
        (self.ssh / "config").write_text("KexAlgorithms curve25519-sha256\n")
        users = f"root:*:0:0::{self.ssh.parent}:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n"
        (self.folder / "passwd").write_text(users)
        for host in self.hosts:
            host.know("10.9.0.1", "a")
            host.know("10.9.0.2", "b")
            host.run(
                "mount --bind passwd /etc/passwd; mount --bind /dev/null /etc/shadow\n"
                "mount -t tmpfs none /etc/ssh; mount -t tmpfs none /run; mkdir /run/sshd"
            )
        server = [
            "/usr/sbin/sshd",
            "-De",
            "-f/dev/null",
            f"-h{self.ssh}/host_key",
            "-p22",
            "-p2222",
        ]
        for process in [host.start(*server, "-oStrictModes=no") for host in (self.a, self.b)]:
            process.wait_for("0.0.0.0 port 22.")

    def know_keys(self, **keys):
        lines = [
            f"{host},[{host}]:2222 {(self.ssh / f'{key}.pub').read_text()}"
            for host, key in keys.items()
        ]
        (self.ssh / "known_hosts").write_text("".join(lines))

    def launch(self, *command, on=None, **variables):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return (on or self.login).start(*command, PATH=path, SSH_AUTH_SOCK="", **variables)

    def waiting_job(self, *options):
        job = self.launch(*options, *FOUR, *LAUNCHED, TASK="wait", PYTHONUNBUFFERED=1)
        wait_until(lambda: len(reports(job.output)) == 4, lambda: job.output)
        return job

    def processes(self, host):
        """The command lines of the job's processes on a host, by their ids outside of it."""
        found, namespace = {}, os.readlink(f"/proc/{host.pid}/ns/uts")
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(folder / "ns/uts") == namespace:
                    found[int(folder.name)] = (folder / "cmdline").read_bytes()
        return {
            pid: line
            for pid, line in found.items()
            if OF_THE_JOB.search(line) and not line.startswith(b"nsenter")
        }

    def find(self, host, pattern):
        return [pid for pid, line in self.processes(host).items() if re.search(pattern, line)]

    def wait_until_clean(self):
        def left():
            return [line for host in self.hosts for line in self.processes(host).values()]

        wait_until(lambda: not left(), left)


@pytest.fixture
def site(cluster):
    assert os.path.exists("/usr/sbin/sshd"), "sshd is missing: scripts/setup.sh tests installs it"
    return Site(cluster)


def reports(output):
    """What the ranks have reported, in their order."""
    lines = sorted(re.findall(r"^\[(\d+)\] report (.*)\n", output, re.M))
    return [json.loads(text) for _, text in lines]


def places(ranks):
    names = "RANK SIZE LOCAL_RANK LOCAL_SIZE CROSS_RANK CROSS_SIZE HOSTNAME".split()
    return [" ".join(rank["variables"][f"HOROVOD_{name}"] for name in names) for rank in ranks]


def test_four_ranks_on_two_hosts_get_their_places_and_awkward_text(site):
    variables = {"TASK": "sum", "AWKWARD": "=".join(AWKWARD), "LARGE": "x" * 100_000}
    ranks = reports(site.launch(HOROVODRUN, *FOUR, *LAUNCHED, *AWKWARD, **variables).end())
    assert places(ranks) == ["0 4 0 2 0 2 a", "1 4 1 2 0 2 a", "2 4 0 2 1 2 b", "3 4 1 2 1 2 b"]
    assert [rank["host"] for rank in ranks] == ["node1", "node1", "node2", "node2"]
    for rank in ranks:
        assert (rank["sum"], rank["arguments"]) == (1111, AWKWARD)
        assert rank["directory"] == str(site.folder)
        assert variables.items() <= rank["variables"].items()
    site.wait_until_clean()


def test_a_hostfile_with_localhost_another_port_and_key_and_a_firewall(site):
    (site.folder / "hosts").write_text("# ours\nlocalhost slots=1\n\nb slots=4 # large\r\nc:8\n")
    (site.ssh / "id_ed25519").rename(site.folder / "my key")
    for host in site.a, site.b:
        host.filter_input("tcp dport { 2222, 40000-40019 } accept")
    options = ("-np", 3, "--hostfile=hosts", "-p", 2222, "-i", "my key", "--output-filename=logs")
    variables = {"TASK": "sum", "TERSUM_PORT_RANGE": "40000-40019"}
    ranks = reports(site.launch(HOROVODRUN, *options, *LAUNCHED, on=site.a, **variables).end())
    assert places(ranks) == ["0 3 0 1 0 2 localhost", "1 3 0 2 1 2 b", "2 3 1 2 0 1 b"]
    assert [rank["sum"] for rank in ranks] == [111] * 3
    assert (site.folder / "logs/rank.2/stdout").read_text().startswith('report {"host": "node2"')


def test_no_rank_starts_unless_every_host_is_known_and_accepts_the_key(site):
    def refusal(*options):
        output = site.launch(HOROVODRUN, *options, "touch", "started").end(passes=False)
        assert not (site.folder / "started").exists()
        site.wait_until_clean()
        return output

    output = refusal("-np", 4, "-H", "a:2,nowhere:2")
    assert "Could not resolve hostname nowhere" in output and "cannot reach nowhere" in output
    site.know_keys(a="host_key")
    output = refusal(*FOUR)
    assert "Host key verification failed" in output and "cannot reach b" in output
    site.know_keys(a="host_key", b="other_key")
    assert "HOST IDENTIFICATION HAS CHANGED" in refusal(*FOUR)
    site.know_keys(a="host_key", b="host_key")
    assert "Permission denied" in refusal(*FOUR, "-i", site.ssh / "other_key")
    output = refusal("-np", 2, "-H", "a:2", "--network-interface=ib7")
    assert "node1: no network interface ib7" in output
    site.b.filter_input()
    assert "b: it has not answered" in refusal("-np", 2, "-H", "b:2", "--start-timeout=1")


def test_a_killed_rank_ends_all_hosts_and_the_secret_is_on_no_command_line(site):
    job = site.waiting_job(TERSUM_RUN, "--timeout-kill=100")
    (secret,) = {rank["variables"]["TERSUM_SECRET"] for rank in reports(job.output)}
    lines = [line for host in site.hosts for line in site.processes(host).values()]
    assert len(secret) == 64 and not any(secret.encode() in line for line in lines)
    os.kill(site.find(site.b, rb"launched\.py")[0], signal.SIGKILL)
    assert re.search(r"b: rank [23] was killed by signal 9", job.end(passes=False))
    assert job.child.returncode == 137
    site.wait_until_clean()


@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_an_interrupted_or_killed_launcher_ends_all_hosts(site, name):
    job = site.waiting_job(HOROVODRUN)
    (launcher,) = site.find(site.login, rb"/tersum-run\0--horovod")
    os.kill(launcher, getattr(signal, name))
    assert ("KeyboardInterrupt" in job.end(passes=False)) == (name == "SIGINT")
    site.wait_until_clean()


def test_a_connection_that_falls_silent_ends_the_ranks_on_both_sides(site):
    job = site.waiting_job(TERSUM_RUN, "--timeout-kill=100", "--timeout-host=2000")
    site.b.run("ip link set eth0 down")
    assert "lost the connection to b: it has been silent" in job.end(passes=False)
    assert job.child.returncode == 255
    site.wait_until_clean()


@pytest.mark.soak
@pytest.mark.parametrize("victim", ["ssh", "agent"])
def test_a_killed_ssh_or_agent_ends_all_hosts(site, victim):
    job = site.waiting_job(TERSUM_RUN, "--timeout-kill=100")
    where = (site.login, rb"\0--\0b\0") if victim == "ssh" else (site.b, rb"tersum-run\0--agent")
    os.kill(site.find(*where)[0], signal.SIGKILL)
    assert re.search("lost the connection to b|b: tersum-run was killed", job.end(passes=False))
    site.wait_until_clean()


@pytest.mark.soak
def test_a_slow_reader_of_the_output_loses_no_line_and_no_host(site):
    command = f"{TERSUM_RUN} -n 2 -H a,b --timeout-host=1000 seq 1000000 | (sleep 4; wc -l)"
    assert site.launch("bash", "-o", "pipefail", "-c", command).end() == "2000000\n"


@pytest.mark.soak
def test_a_host_that_lacks_the_program_the_directory_or_tersum_is_named(site):
    output = site.launch(TERSUM_RUN, "-n1", "-Hb", "./train").end(passes=False)
    assert "b: program not found: ./train" in output
    site.login.run("mkdir private; mount -t tmpfs none private; mkdir private/work")
    command = f"cd private/work; exec {TERSUM_RUN} -n2 -Ha,b true"
    assert "cannot enter" in site.launch("sh", "-c", command).end(passes=False)
    site.b.run(f"mount -t tmpfs none {TOOLS}")
    output = site.launch(TERSUM_RUN, *FOUR, "true").end(passes=False)
    assert "cannot start ranks on b. Each host needs" in output
    site.wait_until_clean()


@pytest.mark.soak
def test_an_alias_of_ssh_and_an_address_of_ipv6_name_hosts(site):
    for number, host in enumerate(site.hosts, 1):
        host.run(f"ip address add fd00::{number}/64 dev eth0 nodad")
    aliases = "Host first\n HostName fd00::1\n HostKeyAlias a\nHost fd00::2\n HostKeyAlias b\n"
    (site.ssh / "config").write_text(aliases)
    job = site.launch(TERSUM_RUN, "-n2", "-H", "root@first,[fd00::2]:1", *LAUNCHED, TASK="sum")
    assert [rank["sum"] for rank in reports(job.end())] == [11, 11]


@pytest.mark.soak
def test_horovod_run_returns_the_results_of_other_hosts(site):
    call = "horovod.run(socket.gethostname, num_proc=2, hosts='b:1,a:1', ssh_port=2222)"
    job = site.launch(*PYTHON, "-c", f"import horovod, socket; print({call})")
    assert job.end() == "['node2', 'node1']\n"


ELASTIC = """
import os, signal, socket, torch, horovod.torch as hvd
hvd.init()
@hvd.elastic.run
def train(state):
    while state.sizes[-4:] != [2, 2, 1, 1]:
        if state.sizes[-2:] == [2, 2] and socket.gethostname() == "node1":
            os.kill(os.getppid(), signal.SIGKILL)  # The whole host leaves the job.
            signal.pause()
        state.sizes.append(int(hvd.allreduce(torch.ones(1), op=hvd.Sum)))
        state.commit()
    print("finished on", socket.gethostname())
train(hvd.elastic.TorchState(sizes=[]))
"""


@pytest.mark.soak
def test_an_elastic_job_outlives_its_first_host(site):
    options = ("-np", 2, "--min-np", 1, "-H", "a:1,b:1")
    output = site.launch(HOROVODRUN, *options, *PYTHON, "-c", ELASTIC).end()
    assert "[1] finished on node2" in output and "a with code 137" in output
    site.wait_until_clean()
