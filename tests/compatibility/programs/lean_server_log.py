"""Saves and resumes a parameter server whose log has payloads of lean.

usage: lean_server_log.py save|resume FOLDER

"save" leaves FOLDER/server and FOLDER/server.log as a killed server would, and "resume" starts from
them. Both write the server's values to server.values in the working directory.
"""

import os
import shutil
import sys
from array import array
from pathlib import Path

import tersum

COUNT = 300
FILES = "server", "server.log"
SPECS = {
    "three": "lean:bits=3",
    "four": "lean:bits=4",
    "eight": "lean:bits=8",
    "two": "lean:bits=2",
    "feedback": "preset:small",
    "lossless": "lean+lossless",
    "rotated": "lean+hadamard",
    "values": "topk:ratio=0.5|lean",
}


def gradient(step):
    """Its first block has a zero, its second none, and the others have only zeros."""
    values = [(7 * i + 13 * step) % 61 - 29.5 for i in range(128)]
    values[5] = 0
    return array("f", values + [0] * (COUNT - len(values)))


def main(mode, folder):
    for name in FILES if mode == "resume" else ():
        shutil.copy(Path(folder, name), name)
    server = tersum.ParameterServer(state="server")
    os.environ["TERSUM_SERVERS"] = server.address
    values = {name: array("f", [1.0] * COUNT) for name in SPECS}
    client = tersum.ParameterClient(values, optimizer="sgd:lr=0.125", compressors=SPECS)
    for step in range(2 if mode == "save" else 0):
        for name in SPECS:
            client.push(name, gradient(step))
    for name in SPECS:
        client.pull(name, values[name]).wait()
    client.flush()
    for name in FILES if mode == "save" else ():
        shutil.copy(name, Path(folder, name))
    client.close()
    assert server.wait(60)
    Path("server.values").write_bytes(b"".join(value.tobytes() for value in values.values()))


main(*sys.argv[1:])
