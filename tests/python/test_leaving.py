"""A job whose good-bye is said in the background."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

# Rank 0 stays until all have left, here for an hour. Both ranks are in one process.
PROGRAM = """
import array, concurrent.futures, os, sys, time, tersum
from tersum._library import call

def job():
    ticket = tersum.make_ticket()
    def connect(rank):
        own = tersum.Communicator(ticket=ticket, rank=rank, size=2, shutdown_timeout_ms=3_600_000,
                                  **settings)
        call("comm_leave_in_background", own.handle)
        return own, tersum.GradientExchange(own, {"x": array.array("f", [0])})
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, range(2)))

def close(handles):
    for one in handles:
        one.close()

def count(what):
    return len(os.listdir(f"/proc/self/{what}"))

settings = {"trace": sys.argv[1]} if sys.argv[1:] else {}
first, second = job()
close(first)
"""
FILES = """
while_open = count("fd")
close(second)
for _ in range(3):
    for handles in job():
        close(handles)
while count("fd") >= while_open:
    time.sleep(0.01)
"""
FORK = """
if os.fork() == 0:
    for handles in job():
        close(handles)
    raise SystemExit(7)
assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
close(second)
"""


class Leaving(unittest.TestCase):
    def status_of(self, text, *arguments):
        command = [sys.executable, "-c", PROGRAM + text, *arguments]
        return subprocess.run(command, check=False, timeout=120).returncode

    def test_rank_0_does_not_wait_and_no_file_stays_open(self):
        self.assertEqual(self.status_of(FILES), 0)

    def test_exit_waits_for_the_good_bye(self):
        with tempfile.TemporaryDirectory() as folder:
            self.assertEqual(self.status_of("", folder), 0)
            self.assertTrue(list(Path(folder).glob("*.json")))  # written when all have left

    def test_a_forked_child_has_no_part_in_it(self):
        self.assertEqual(self.status_of(FORK), 0)
