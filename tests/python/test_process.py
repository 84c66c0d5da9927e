"""The library leaves the signals and the standard streams of its process to the program."""

import os
import socket
import subprocess
import sys
import tempfile
import unittest

SIGNALS = """
import numpy

def handled():
    with open("/proc/self/status") as lines:
        mask = next(int(line.split()[1], 16) for line in lines if line.startswith("SigCgt"))
    return mask & (1 << 31) - 1  # The C library has some of the others for its threads.

before = handled()
import tersum
tersum.make_ticket()
assert handled() == before, hex(handled())
"""

# Each connect() logs some lines. The first argument prepares descriptor 2.
JOB = """
import concurrent.futures, contextlib, os, resource, signal, sys
import numpy, tersum

for number in signal.SIGPIPE, signal.SIGXFSZ:
    signal.signal(number, signal.SIG_DFL)
exec(sys.argv[1])
job = {"ticket": tersum.make_ticket(), "size": 2, "transport": "tcp", "status_port": 0}

def rank(number):
    with tersum.Communicator(rank=number, log="debug", **job) as world:
        with contextlib.suppress(OSError):
            exec(sys.argv[2])
        assert (world.all_reduce(numpy.ones(1000, "float32")) == 2).all()
        print("done", os.path.realpath("/proc/self/fd/2"), flush=True)
        world.barrier()

with concurrent.futures.ThreadPoolExecutor(2) as pool:
    list(pool.map(rank, range(2)))
"""
FILL = """
os.set_blocking(2, False)
with contextlib.suppress(BlockingIOError):
    while True:
        os.write(2, bytes(512))
os.set_blocking(2, True)
"""


def python(*words, stderr=subprocess.PIPE):
    environment = {name: text for name, text in os.environ.items() if "UCX_" not in name}
    command = [sys.executable, "-B", "-c", *words]
    options = {"stdout": subprocess.PIPE, "stderr": stderr, "text": True, "timeout": 100}
    return subprocess.run(command, env=environment, check=False, **options)


class Signals(unittest.TestCase):
    def test_loading_the_library_installs_no_handler(self):
        process = python(SIGNALS)
        self.assertEqual(process.returncode, 0, process.stderr)


class StandardError(unittest.TestCase):
    def run_job(self, before="", stderr=subprocess.PIPE, inside=""):
        job = python(JOB, before, inside, stderr=stderr)
        self.assertEqual((job.returncode, job.stdout.count("done")), (0, 2), job.stderr)
        return job

    def test_a_pipe_gets_the_lines(self):
        self.assertIn("[tersum rank 1]", self.run_job().stderr)

    def test_a_pipe_or_socket_that_is_full_or_broken_holds_no_job_up(self):
        for make in os.pipe, lambda: [end.detach() for end in socket.socketpair()]:
            reader, writer = make()
            self.run_job(FILL, writer)
            os.close(reader)
            self.run_job("", writer)
            os.close(writer)

    def test_a_file_that_takes_no_more_ends_no_job(self):
        with open("/dev/full", "w") as file:
            self.run_job("", file)
        with tempfile.TemporaryFile() as file:
            self.run_job("resource.setrlimit(resource.RLIMIT_FSIZE, (10, 10))", file)

    def test_no_connection_gets_the_number_of_a_closed_one(self):
        job = self.run_job("os.close(2)", inside="os.write(2, bytes(100))")
        self.assertEqual(job.stdout.count("/dev/null"), 2)

    def test_a_file_that_has_got_its_number_gets_no_line(self):
        with tempfile.NamedTemporaryFile() as file:
            self.run_job(f"os.close(2); checkpoint = open({file.name!r}, 'wb')")
            self.assertEqual(file.read(), b"")
