"""A rank for test_ssh.py. It reports what it was given, and then does what TASK says."""

import json
import os
import socket
import subprocess
import sys
import time

report = {"host": socket.gethostname(), "directory": os.getcwd(), "arguments": sys.argv[1:]}
report.update(variables=dict(os.environ))
if os.environ["TASK"] == "sum":
    import horovod
    import numpy
    import tersum

    assert horovod is tersum.horovod
    with tersum.Communicator() as world:
        report["sum"] = int(world.all_reduce(numpy.array([10**world.rank]))[0])
else:  # It never notices the end of other ranks, and neither does its helper.
    subprocess.Popen(["sleep", "777"], start_new_session=True)
print("report", json.dumps(report))
while os.environ["TASK"] == "wait":
    time.sleep(1000)
