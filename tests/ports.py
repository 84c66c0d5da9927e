"""Ports for servers that tests start."""

import socket


def free_port():
    """A port in TIME_WAIT: for a minute, only those get it who ask for it with SO_REUSEADDR."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with socket.create_connection(address):
            server.accept()[0].close()
    return address[1]
