"""A real launcher starts a job of Tersum ranks, as docs/reference/tools.md says: they find each other by its variables alone.

usage: process_managers_test.py torchrun|openmpi|mpich|slurm PROGRAM

PROGRAM is examples/quick_start: it fits a line and prints it. Exit status 77 where the launcher is not installed.
"""

import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

LAUNCHER, PROGRAM = sys.argv[1:3]
free_port = runpy.run_path(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../harness/ports.py"))["free_port"]

SKIPPED = 77
PATIENCE = 100  # seconds; never reached by a job that works
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("TERSUM_")}
HOME = tempfile.TemporaryDirectory()  # for the file with the secret


def start(command, **variables):
    return subprocess.Popen([str(word) for word in command], env={**ENVIRONMENT, **variables}, stdout=subprocess.PIPE,
                            stderr=subprocess.STDOUT, text=True, start_new_session=True)


def finish(process):
    """The output; the launcher and its ranks are gone then."""
    try:
        return process.communicate(timeout=PATIENCE)[0]
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        return process.communicate()[0] + "\nthe launcher hangs"


class Job(unittest.TestCase):
    """What all launchers must do."""

    def expect_all_ranks(self, size, *processes):
        outputs = [finish(process) for process in processes]
        output = "\n".join(outputs)
        self.assertEqual([process.returncode for process in processes], [0] * len(processes), output)
        for rank in range(size):
            self.assertIn(f"rank {rank} of {size}: y = 3.000 x + 1.000", output)

    def wait_until(self, condition, explain=lambda: ""):
        until = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > until:
                self.fail("what the test needs does not start: " + explain())
            time.sleep(0.05)


class Torchrun(Job):
    """Its agent keeps MASTER_PORT for itself."""

    commands = ("torchrun",)
    command = ["torchrun", "--redirects=1", "--tee=1", "--monitor_interval=0.2", "--no_python"]  # some versions fail without the first two

    def test_on_one_host_also_after_a_restart(self):
        script = 'test "$RANK-$TORCHELASTIC_RESTART_COUNT" != 1-0 && exec "$0"'
        self.expect_all_ranks(3, start([*self.command, "--standalone", "--nproc_per_node=3", "--max_restarts=1",
                                        "sh", "-c", script, PROGRAM]))

    def test_with_two_agents(self):
        port = free_port()
        self.expect_all_ranks(4, *(start([*self.command, "--nnodes=2", f"--node_rank={node}", "--nproc_per_node=2",
                                          "--master_addr=127.0.0.1", f"--master_port={port}", PROGRAM])
                                   for node in range(2)))

    def test_between_hosts_the_first_of_which_takes_its_name_for_a_loopback_address(self):
        if os.geteuid() != 0 or not shutil.which("ip"):
            self.skipTest("two hosts need root and iproute2")
        hosts = [f"tersum-{os.getpid()}-{node}" for node in range(2)]
        for host in hosts:
            subprocess.run(["ip", "netns", "add", host], check=True)
            self.addCleanup(subprocess.run, ["ip", "netns", "delete", host], check=True)
        subprocess.run(["ip", "link", "add", "eth0", "netns", hosts[0], "type", "veth",
                        "peer", "name", "eth0", "netns", hosts[1]], check=True)
        for node, host in enumerate(hosts):
            subprocess.run(["ip", "-n", host, "address", "add", f"10.201.76.{node + 1}/24", "dev", "eth0"], check=True)
            for link in ("lo", "eth0"):
                subprocess.run(["ip", "-n", host, "link", "set", link, "up"], check=True)
        for host in hosts:
            self.wait_until(lambda: "state UP" in finish(start(["ip", "-n", host, "link", "show", "eth0"])))
        ranks = []
        for rank, host in enumerate(hosts):
            names = tempfile.NamedTemporaryFile("w", encoding="utf-8")
            self.addCleanup(names.close)
            names.write(("127.0.1.1" if rank == 0 else "10.201.76.1") + " first\n")
            names.flush()
            script = f'mount --bind {names.name} /etc/hosts && exec "$0"'  # for this process alone
            ranks.append(start(["ip", "netns", "exec", host, "sh", "-c", script, PROGRAM], RANK=str(rank),
                               WORLD_SIZE="2", MASTER_ADDR="first", MASTER_PORT="29500", TERSUM_HOST_ID=host,
                               HOME=HOME.name))
        self.expect_all_ranks(2, *ranks)


class OpenMpi(Job):
    """mpirun of Open MPI."""

    commands = ("mpirun.openmpi",)
    command = ["mpirun.openmpi", "--allow-run-as-root", "--oversubscribe", "-n", 3, PROGRAM]

    def test_two_jobs_at_once(self):
        # Two of Open MPI's launchers that make the same session folder at once can fail.
        folders = [tempfile.TemporaryDirectory() for _ in range(2)]
        for folder in folders:
            self.addCleanup(folder.cleanup)
        jobs = [start(self.command, OMPI_MCA_orte_tmpdir_base=folder.name) for folder in folders]
        for job in jobs:
            self.expect_all_ranks(3, job)

    def test_beside_the_variables_of_pytorch_scripts(self):
        with socket.socket() as taken:  # by the program's own use of PyTorch
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            port = str(taken.getsockname()[1])
            self.expect_all_ranks(3, start(self.command, MASTER_ADDR="localhost", MASTER_PORT=port))


class Mpich(OpenMpi):
    """mpirun of MPICH, which gives a job no id in its variables."""

    commands = ("mpirun.mpich",)
    command = ["mpirun.mpich", "-n", 3, PROGRAM]


class Slurm(Job):
    """srun, with Slurm's daemons on this machine."""

    commands = ("srun", "slurmctld", "slurmd", "munged")
    configuration = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={controller_port}
SlurmdPort={node_port}
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/linear
MpiDefault=none
SlurmdParameters=config_overrides
NodeName={host} NodeAddr=127.0.0.1 CPUs=4
PartitionName=all Nodes={host} Default=YES State=UP
"""

    def setUp(self):
        if os.geteuid() != 0:
            self.skipTest("Slurm's daemons need root")
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder = self.folder = Path(temporary.name)
        folder.chmod(0o755)
        (folder / "spool").mkdir()
        key = folder / "munge.key"
        key.write_bytes(os.urandom(1024))
        key.chmod(0o400)
        configuration = folder / "slurm.conf"
        self.variables = {"SLURM_CONF": str(configuration)}
        configuration.write_text(self.configuration.format(
            folder=folder, host=socket.gethostname().split(".")[0], controller_port=free_port(), node_port=free_port()),
            encoding="utf-8")
        self.run_daemon("munged", "--foreground", "--force", f"--key-file={key}", f"--socket={folder}/munge.socket",
                        f"--pid-file={folder}/munged.pid", f"--log-file={folder}/munged.log",
                        f"--seed-file={folder}/munged.seed")
        self.wait_until(lambda: (folder / "munge.socket").exists(), self.logs)
        for daemon in ("slurmctld", "slurmd"):
            self.run_daemon(daemon, "-D", "-f", configuration)
        self.wait_until(lambda: "idle" in finish(start(["sinfo", "-h", "-o", "%T"], **self.variables)), self.logs)

    def logs(self):
        return "\n".join(log.read_text() for log in self.folder.glob("*.out"))

    def run_daemon(self, *command):
        with open(self.folder / f"{command[0]}.out", "w", encoding="utf-8") as log:
            daemon = subprocess.Popen([str(word) for word in command], stdout=log, stderr=log)
        self.addCleanup(daemon.wait)
        self.addCleanup(daemon.terminate)

    def test_srun(self):
        self.expect_all_ranks(3, start(["srun", "-n", 3, PROGRAM], **self.variables))


if __name__ == "__main__":
    case = {"torchrun": Torchrun, "openmpi": OpenMpi, "mpich": Mpich, "slurm": Slurm}[LAUNCHER]
    missing = [command for command in case.commands if not shutil.which(command)]
    if missing:
        print("not installed:", *missing)
        sys.exit(SKIPPED)
    result = unittest.TextTestRunner(verbosity=2).run(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    sys.exit(0 if result.wasSuccessful() else 1)
