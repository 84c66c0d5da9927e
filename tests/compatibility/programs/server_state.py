"""Saves and resumes a parameter server. It runs with every release from 0343c3a on.

usage: server_state.py save|resume FOLDER

"save" leaves FOLDER/server and FOLDER/server.log as a killed server would. "resume" starts from
them. Both then make two steps, and write the values to server.next in the working directory.
"""

import os
import shutil
import sys
from array import array
from pathlib import Path

import tersum

COUNT = 40
FILES = ("server", "server.log")


def serve(steps, after_step=lambda step: None):
    """Runs a server on the file "server" with one worker, and returns the last values."""
    server = tersum.ParameterServer(state="server")
    os.environ["TERSUM_SERVERS"] = server.address
    values = array("f", [1.0] * COUNT)
    client = tersum.ParameterClient({"weight": values}, optimizer="adam:lr=0.125")
    for step in steps:
        client.push("weight", array("f", [(7 * i + 13 * step) % 31 - 15 for i in range(COUNT)]))
        client.pull("weight", values).wait()
        client.flush()
        after_step(step)
    client.close()
    assert server.wait(60)
    return values


def main(mode, folder):
    if mode == "save":
        serve([0, 1])  # these steps will be in the file, and the next two in the log
        Path("server.finished").unlink(missing_ok=True)

        def keep(step):
            for name in FILES if step == 3 else ():
                shutil.copy(name, Path(folder, name))

        values = serve([2, 3, 4, 5], keep)
    else:
        for name in FILES:
            shutil.copy(Path(folder, name), name)
        values = serve([4, 5])
    Path("server.next").write_bytes(values.tobytes())


main(*sys.argv[1:])
