"""Four workers and two parameter servers, as processes that get killed and come back.

usage: parameter_servers_test.py TERSUM_SERVER PARAMETER_PROGRAM
"""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SERVER, PROGRAM = sys.argv[1:3]
WORKERS = 4
PATIENCE = 100  # seconds; never reached by code that works


class Process:
    """A process whose output is read line by line."""

    def __init__(self, *command, **environment):
        plain = {name: value for name, value in os.environ.items() if not name.startswith("TERSUM_")}
        self.process = subprocess.Popen([str(word) for word in command], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                        text=True, env={**plain, "TERSUM_SECRET": "of a test", "TERSUM_LOG": "error",
                                                        **environment})
        self.lines = []

    def read(self, until=None):
        """Reads until this line comes, or to the end."""
        for line in self.process.stdout:
            self.lines.append(line.strip())
            if self.lines[-1] == until:
                return
        if until is not None:
            raise AssertionError(f"no line '{until}', but {self.lines[-3:]}")

    def numbers(self, word):
        return [int(line.split()[1]) for line in self.lines if line.startswith(word + " ")]

    def kill(self):
        self.process.kill()
        self.read()
        self.end()

    def end(self):
        """Waits for the end, and returns the exit code."""
        code = self.process.wait(PATIENCE)
        self.process.stdin.close()
        self.process.stdout.close()
        return code

    def discard(self):
        """At the end of a test, however it ends."""
        self.process.kill()
        self.end()


class ParameterServers(unittest.TestCase):
    def setUp(self):
        self.folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.folder)
        self.servers, self.addresses = {}, {}
        for name in "ab":
            self.start_server(name)

    def start_server(self, name):
        """At the same address as before, if there was one."""
        server = Process(SERVER, "--state", self.folder / name, "--address", self.addresses.get(name, "127.0.0.1"),
                         TERSUM_JOIN_TIMEOUT_MS="20000")
        self.addresses[name] = server.process.stdout.readline().strip()
        self.servers[name] = server
        self.addCleanup(server.discard)

    def restart_server(self, name):
        self.servers[name].kill()
        self.start_server(name)

    def worker(self, rank, *what, **environment):
        worker = Process(PROGRAM, *what, TERSUM_RANK=str(rank), TERSUM_SIZE=str(WORKERS),
                         TERSUM_SERVERS=",".join(self.addresses.values()), **environment)
        self.addCleanup(worker.discard)
        return worker

    def test_no_push_is_lost_or_counts_twice(self):
        workers = [self.worker(rank, "count") for rank in range(WORKERS)]
        workers[2].read("pushed 20")
        workers[2].kill()
        workers[0].read("pushed 60")
        self.restart_server("a")
        again = self.worker(2, "count")
        again.read("pushed 20")
        self.restart_server("b")
        workers[0].read("pushed 120")
        for worker in (*workers, again):
            if worker.process.poll() is None:
                worker.process.stdin.close()
        for worker in (*workers[:2], workers[3], again):
            worker.read()
            self.assertEqual(worker.process.wait(PATIENCE), 0)
            worker.process.stdout.close()
        for name in "ab":
            self.assertEqual(self.servers[name].end(), 0)
            (self.folder / f"{name}.finished").unlink(missing_ok=True)  # The reader has no weights.
            self.start_server(name)
        reader = self.worker(0, "read")
        reader.read()
        self.assertEqual(reader.end(), 0)
        for rank, (least, most) in enumerate(zip(reader.numbers("least"), reader.numbers("most"))):
            if rank == 2:  # nobody knows whether the push counts in which it died
                surely = len(workers[2].numbers("pushed")) + len(again.numbers("pushed"))
                self.assertIn(least, (surely, surely + 1))
                self.assertIn(most, (surely, surely + 1))
            else:
                pushed = len(workers[rank].numbers("pushed"))
                self.assertEqual([least, most], [pushed, pushed], f"worker {rank}")

    def test_training_ends_at_the_same_accuracy(self):
        accuracies = []
        for is_disturbed in (False, True):
            if is_disturbed:
                for name in "ab":
                    self.servers[name].end()
                    for path in self.folder.glob(name + "*"):
                        path.unlink()
                    self.start_server(name)
            stops = {0: "100", 2: "50"} if is_disturbed else {}
            workers = [self.worker(rank, "train", 300, **({"TERSUM_TEST_STOP": stops[rank]} if rank in stops else {}))
                       for rank in range(WORKERS)]
            if is_disturbed:
                workers[2].read("step 50")
                workers[2].kill()
                workers[0].read("step 100")  # the others wait for it
                self.restart_server("a")
                workers[2] = self.worker(2, "train", 300)
                workers[0].process.stdin.write("\n")
                workers[0].process.stdin.flush()
            for worker in workers:
                worker.read()
                self.assertEqual(worker.end(), 0)
            right = {worker.numbers("right")[0] for worker in workers}
            self.assertEqual(len(right), 1, "the workers have different models")
            accuracies.append(right.pop() / 2000)
        print(f"accuracy: {accuracies[0]:.1%} undisturbed, {accuracies[1]:.1%} with deaths", file=sys.stderr)
        self.assertGreater(accuracies[0], 0.9)
        self.assertLess(abs(accuracies[0] - accuracies[1]), 0.02)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1] + sys.argv[3:])
