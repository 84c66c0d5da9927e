"""Shared memory is made only where it is needed, and a killed rank leaves none behind."""

import os
import signal
import subprocess
import sys
import tempfile
import unittest

# UCX fills each new segment before it removes the name. A limit on the size of files stops the rank
# in that write(), where it tells which files it has open, and is killed.
RANK = """
import ctypes, os, resource, signal, sys
import ranks

limit, folder = int(sys.argv[1]), sys.argv[2]

@ctypes.CFUNCTYPE(None, ctypes.c_int)
def in_write(_):
    for number in os.listdir("/proc/self/fd"):
        link = f"/proc/self/fd/{number}"
        if os.path.isfile(link) and os.readlink(link).startswith(folder):
            if os.stat(link).st_size == limit:
                os.write(1, os.readlink(link).encode() + b"\\n")
                os.kill(os.getpid(), signal.SIGKILL)

ctypes.CDLL(None).signal(signal.SIGXFSZ, in_write)
resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit))
ranks.run(2, lambda world: None, transport="shm", status_port=0)
"""
QUEUE, BUFFERS = 4096, 1 << 20  # limits that hit the first segment, and the second


@unittest.skipUnless(os.access("/dev/shm", os.W_OK), "no /dev/shm")
class KilledWhileItMakesASegment(unittest.TestCase):
    def is_left(self, limit, **variables):
        environment = {name: text for name, text in os.environ.items() if "UCX_" not in name}
        folder = os.path.realpath(variables.get("UCX_POSIX_DIR", "/memfd:tersum-segment"))
        rank = subprocess.run(
            [sys.executable, "-B", "-c", RANK, str(limit), folder],
            cwd=os.path.dirname(os.path.abspath(__file__)),
            env={**environment, **variables},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        self.assertEqual(rank.returncode, -signal.SIGKILL, rank.stderr)
        path = rank.stdout.splitlines()[0]
        if is_left := os.path.exists(path):
            os.remove(path)
        return is_left

    def test_segments_lie_outside_of_dev_shm_and_nothing_is_left(self):
        for limit in (QUEUE, BUFFERS):
            self.assertFalse(self.is_left(limit))

    def test_nothing_is_left_in_a_folder_of_the_user(self):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            self.assertFalse(self.is_left(BUFFERS, UCX_POSIX_DIR=folder))
            self.assertEqual(os.listdir(folder), [])

    def test_segments_have_names_for_containers_that_need_them(self):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            self.assertTrue(self.is_left(QUEUE, UCX_POSIX_DIR=folder, UCX_POSIX_USE_PROC_LINK="n"))

    def test_that_may_be_said_in_a_file_of_settings(self):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            with open(f"{folder}/ucx.conf", "w") as file:
                file.write("UCX_POSIX_USE_PROC_LINK=n\n")
            self.assertTrue(self.is_left(QUEUE, UCX_POSIX_DIR=folder, UCX_CONFIG_DIR=folder))


# With this limit on the size of files, the first segment of shared memory ends the process.
JOB = """
import concurrent.futures, resource, signal, sys
import numpy, tersum

transport, *hosts = sys.argv[1:]
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
job = {"ticket": tersum.make_ticket(), "size": len(hosts), "transport": transport, "status_port": 0}

def rank(number):
    with tersum.Communicator(rank=number, host_id=hosts[number], **job) as world:
        assert (world.all_reduce(numpy.ones(100_000, "float32")) == len(hosts)).all()
        world.barrier()

with concurrent.futures.ThreadPoolExecutor(len(hosts)) as pool:
    list(pool.map(rank, range(len(hosts))))
"""


@unittest.skipUnless(os.access("/dev/shm", os.W_OK), "no /dev/shm")
class OnlyNeighboursNeedIt(unittest.TestCase):
    def job(self, transport, *hosts):
        return subprocess.run(
            [sys.executable, "-B", "-c", JOB, transport, *hosts],
            env={name: text for name, text in os.environ.items() if "UCX_" not in name},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )

    def test_ranks_that_are_alone_on_their_hosts_make_none(self):
        for transport in ("auto", "ucx"):
            job = self.job(transport, "here", "there")
            self.assertEqual(job.returncode, 0, job.stderr)

    def test_ranks_of_one_host_make_some(self):
        self.assertEqual(self.job("auto", "here", "here").returncode, -signal.SIGXFSZ)
