"""Ports for servers that tests start."""

import fcntl
import os
import socket
import tempfile
from pathlib import Path

# Below the ports that the kernel gives out, and below those that Tersum derives from a job's name.
_PORTS = range(10000, 20000)


def _is_free(port):
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def free_port(count=1):
    """All tests of a user take the ports in turn, so nobody gets this one before it is bound.

    count: it is the first of so many consecutive ports, which are all the caller's.
    """
    with (Path(tempfile.gettempdir()) / f"tersum-test-ports-{os.getuid()}").open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        last = int(file.read() or 0)
        for turn in range(last + 1, last + 1 + len(_PORTS)):
            ports = _PORTS[turn % len(_PORTS) :][:count]
            if len(ports) == count and all(map(_is_free, ports)):
                file.truncate(0)
                file.write(str(turn + count - 1))
                return ports[0]
    raise OSError(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free")
