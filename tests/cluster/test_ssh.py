"""horovodrun and tersum-run start ranks on other hosts, through a real ssh and sshd."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess

import pytest
from namespaces import PROGRAMS, PYTHON, wait_until
from ssh_site import HOROVODRUN, TERSUM_RUN, TOOLS

pytestmark = pytest.mark.long

LAUNCHED = (*PYTHON, PROGRAMS / "launched.py")
FOUR = ("-np", 4, "-H", "a:2,b:2")
AWKWARD = ["two  words", 'it\'s "so"', "$HOME `id` $(id); * \\", "", "-np", "a\nb", "ü\udcff"]


def waiting_job(site, *options):
    job = site.launch(*options, *FOUR, *LAUNCHED, TASK="wait", PYTHONUNBUFFERED=1)
    wait_until(lambda: len(reports(job.output)) == 4, lambda: job.output)
    return job


def reports(output):
    """What the ranks have reported, in their order."""
    lines = sorted(re.findall(r"^\[(\d+)\] report (.*)\n", output, re.M))
    return [json.loads(text) for _, text in lines]


def places(ranks):
    names = "RANK SIZE LOCAL_RANK LOCAL_SIZE CROSS_RANK CROSS_SIZE HOSTNAME".split()
    return [" ".join(rank["variables"][f"HOROVOD_{name}"] for name in names) for rank in ranks]


@pytest.mark.ci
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
    hosts = "\ufefflocalhost slots=1\r\n\r\nb\u00a0max_slots=4 # large\r\nc:8\r\n"
    (site.folder / "hosts").write_bytes(hosts.encode())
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
    assert "node1: no network interface 'ib7'" in output
    site.b.filter_input()
    output = refusal("-np", 2, "-H", "b:2", "--start-timeout=1")
    assert (
        output == "tersum-run: cannot reach b: it has not answered in 1000 ms (--timeout-start)\n"
    )


def test_only_the_own_host_sees_the_shell_s_gpus_unless_they_are_given_to_all(site):
    def gpus(*options):
        program = ("sh", "-c", "echo ${CUDA_VISIBLE_DEVICES-all}")
        job = site.launch(*options, "-np", 2, "-H", "localhost,b", *program, CUDA_VISIBLE_DEVICES=3)
        return sorted(job.end().splitlines())

    assert gpus(HOROVODRUN) == ["[0] 3", "[1] all"]
    assert gpus(TERSUM_RUN, "--env", "CUDA_VISIBLE_DEVICES=5") == ["[0] 5", "[1] 5"]


def test_the_agent_reads_settings_as_the_ranks_do_and_needs_no_library_of_theirs(site):
    command = (TERSUM_RUN, "-n1", "-Hb", "printenv", "TERSUM_ROOT")
    job = site.launch(*command, TERSUM_PORT_RANGE='"40000 - 40019"', TERSUM_INTERFACE="eth0\r")
    assert job.end() == "[0] 10.9.0.2:40018\n"
    output = site.launch(*command, TERSUM_PORT_RANGE="9-x").end(passes=False)
    assert 'TERSUM_PORT_RANGE: "9-x" is not allowed' in output
    needed = subprocess.run(["ldd", TERSUM_RUN], capture_output=True, text=True, check=True).stdout
    assert not re.search("libtersum|libuc[pst]|libcuda", needed)


def test_agent_and_ranks_take_the_library_path_on_a_host_with_an_unfit_cpp_library(site):
    needed = subprocess.run(["ldd", TERSUM_RUN], capture_output=True, text=True, check=True).stdout
    library = re.search(r"libstdc\+\+\S* => (\S+)", needed)[1]
    (folder := site.folder / "it's `my` $HOME/a=b").mkdir(parents=True)
    shutil.copy(library, folder)
    site.b.run(f"touch unfit; mount --bind unfit {shlex.quote(library)}")
    program = ("--", TERSUM_RUN, "--version")
    output = site.launch(TERSUM_RUN, "-n1", "-Hb", *program, LD_LIBRARY_PATH="").end(passes=False)
    assert "libstdc++" in output and "a folder of your LD_LIBRARY_PATH" in output
    version = subprocess.check_output(program[1:], text=True)
    job = site.launch(TERSUM_RUN, "-n1", "-Hb", *program, LD_LIBRARY_PATH=folder)
    assert job.end() == f"[0] {version}"
    given = ("--env", f"LD_LIBRARY_PATH={folder}")
    job = site.launch(TERSUM_RUN, "-n1", "-Hb", *given, "printenv", "LD_LIBRARY_PATH")
    assert job.end() == f"[0] {folder}\n"


def test_a_host_that_says_why_it_cannot_start_gets_no_other_blame(site):
    job = site.launch(TERSUM_RUN, "-n2", "-Ha,b", "true", TERSUM_PORT_RANGE=40000)
    lines = job.end(passes=False).splitlines()
    assert lines and all("no 2 consecutive free ports" in line for line in lines)
    assert job.child.returncode == 1
    site.wait_until_clean()


def test_thirty_thousand_variables_arrive(site):
    variables = {f"V{number}": number for number in range(30_000)}
    output = site.launch(TERSUM_RUN, "-n1", "-Hb", "env", **variables).end()
    found = re.findall(r"^\[0\] (V\d+)=(\d+)$", output, re.M)
    assert {name: int(value) for name, value in found} == variables


def test_a_login_may_print_a_banner_but_no_endless_one(site):
    def login_prints(command):
        key = (site.ssh / "id_ed25519.pub").read_text()
        forced = f'command="{command}; eval $SSH_ORIGINAL_COMMAND"'
        (site.ssh / "authorized_keys").write_text(f"{forced} {key}")
        return site.launch(TERSUM_RUN, "-n1", "-Hb", "echo", "ran")

    assert login_prints("printf welcome").end() == "welcome\n[0] ran\n"
    output = login_prints(f"yes {'x' * 999}").end(passes=False)
    assert output.count("cannot reach b: its login prints more than 16 MiB") == 1
    site.wait_until_clean()


@pytest.mark.parametrize("when", ["first", "last"])
def test_a_failure_in_the_last_save_of_an_elastic_job_gives_the_exit_status(site, when):
    rank = PROGRAMS.parents[1] / "multiprocess/elastic/ending_rank.py"
    job = site.launch(TERSUM_RUN, "--elastic", "-n2", "-Ha,b", *PYTHON, rank, "elastic", when)
    assert "exited with code 7" in job.end(passes=False)
    assert job.child.returncode == 7


def test_replacements_do_not_wait_for_an_elastic_job_whose_members_have_all_failed(site):
    rank = (*PYTHON, PROGRAMS.parents[1] / "multiprocess/elastic/ending_rank.py", "elastic", "all")
    job = site.launch(TERSUM_RUN, "--elastic", "-n2", "-Ha,b", *rank, TERSUM_JOIN_TIMEOUT_MS="1h")
    assert "all ranks have ended that had the state of training" in job.end(passes=False)
    assert job.child.returncode == 1
    site.wait_until_clean()


def test_a_killed_rank_ends_all_hosts_and_the_secret_is_on_no_command_line(site):
    job = waiting_job(site, TERSUM_RUN, "--timeout-kill=100")
    (secret,) = {rank["variables"]["TERSUM_SECRET"] for rank in reports(job.output)}
    lines = [line for host in site.hosts for line in site.processes(host).values()]
    assert len(secret) == 64 and not any(secret.encode() in line for line in lines)
    os.kill(site.find(site.b, rb"launched\.py")[0], signal.SIGKILL)
    assert re.search(r"b: rank [23] was killed by signal 9", job.end(passes=False))
    assert job.child.returncode == 137
    site.wait_until_clean()


@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
def test_an_interrupted_or_killed_launcher_ends_all_hosts(site, name):
    job = waiting_job(site, HOROVODRUN)
    (launcher,) = site.find(site.login, rb"/tersum-run\0--horovod")
    os.kill(launcher, getattr(signal, name))
    assert ("KeyboardInterrupt" in job.end(passes=False)) == (name == "SIGINT")
    site.wait_until_clean()


def test_a_connection_that_falls_silent_ends_the_ranks_on_both_sides(site):
    job = waiting_job(site, TERSUM_RUN, "--timeout-kill=100", "--timeout-host=2000")
    site.b.run("ip link set eth0 down")
    assert job.end(passes=False).count("lost the connection to b: it has been silent") == 1
    assert job.child.returncode == 255
    site.wait_until_clean()


@pytest.mark.parametrize("victim", ["ssh", "agent"])
def test_a_killed_ssh_or_agent_ends_all_hosts(site, victim):
    job = waiting_job(site, TERSUM_RUN, "--timeout-kill=100")
    where = (site.login, rb"\0--\0b\0") if victim == "ssh" else (site.b, rb"tersum-run\0--agent")
    os.kill(site.find(*where)[0], signal.SIGKILL)
    assert re.search("lost the connection to b|b: tersum-run was killed", job.end(passes=False))
    site.wait_until_clean()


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


def test_an_alias_of_ssh_and_an_address_of_ipv6_name_hosts(site):
    for number, host in enumerate(site.hosts, 1):
        host.run(f"ip address add fd00::{number}/64 dev eth0 nodad")
    aliases = "Host first\n HostName fd00::1\n HostKeyAlias a\nHost fd00::2\n HostKeyAlias b\n"
    (site.ssh / "config").write_text(aliases)
    job = site.launch(TERSUM_RUN, "-n2", "-H", "root@first,root@[fd00::2]:1", *LAUNCHED, TASK="sum")
    assert [rank["sum"] for rank in reports(job.end())] == [11, 11]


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


def test_an_elastic_job_outlives_its_first_host(site):
    options = ("-np", 2, "--min-np", 1, "-H", "a:1,b:1")
    output = site.launch(HOROVODRUN, *options, *PYTHON, "-c", ELASTIC).end()
    assert "[1] finished on node2" in output and "a with code 137" in output
    site.wait_until_clean()
