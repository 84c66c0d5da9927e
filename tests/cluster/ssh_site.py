"""Hosts with a real sshd, for the tests of tersum-run and horovodrun."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from namespaces import wait_until

TOOLS = Path(os.environ["BUILD_UNDER_TEST"], "src/tools")
HOROVODRUN, TERSUM_RUN = TOOLS / "horovodrun", TOOLS / "tersum-run"
OF_THE_JOB = re.compile(rb"tersum-run|rank-guard|launched\.py|rank\.sh|^ssh\0|^sleep\x00777")


class Site:
    """The hosts a and b with sshd, and a login host. Their root has a home and keys of its own."""

    def __init__(self, cluster):
        self.folder = cluster.folder
        self.a, self.b, self.login = self.hosts = cluster.lan(3)
        self.ssh = self.folder / "home/.ssh"
        self.ssh.mkdir(parents=True)
        for name in "id_ed25519", "host_key", "other_key":
            keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.ssh / name]
            subprocess.run(keygen, check=True)
        shutil.copy(self.ssh / "id_ed25519.pub", self.ssh / "authorized_keys")
        self.know_keys(a="host_key", b="host_key")
        (self.ssh / "config").write_text("KexAlgorithms curve25519-sha256\n")
        users = f"root:*:0:0::{self.ssh.parent}:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n"
        (self.folder / "passwd").write_text(users)
        (self.folder / "shadow").write_text("root:*:19000:0:99999:7:::\n")
        for host in self.hosts:
            host.know("10.9.0.1", "a")
            host.know("10.9.0.2", "b")
            host.run(
                "mount --bind passwd /etc/passwd; mount --bind shadow /etc/shadow\n"
                "mount -t tmpfs none /etc/ssh; mount -t tmpfs none /run; mkdir /run/sshd"
            )
        server = [
            "/usr/sbin/sshd",
            "-De",
            "-f/dev/null",
            f"-h{self.ssh}/host_key",
            "-p22",
            "-p2222",
        ]
        for process in [host.start(*server, "-oStrictModes=no") for host in (self.a, self.b)]:
            process.wait_for("0.0.0.0 port 22.")

    def know_keys(self, **keys):
        lines = [
            f"{host},[{host}]:2222 {(self.ssh / f'{key}.pub').read_text()}"
            for host, key in keys.items()
        ]
        (self.ssh / "known_hosts").write_text("".join(lines))

    def launch(self, *command, on=None, **variables):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        command = ("env", "--default-signal", *command)  # The tests may run under nohup.
        return (on or self.login).start(*command, PATH=path, SSH_AUTH_SOCK="", **variables)

    def processes(self, host):
        """The command lines of the job's processes on a host, by their ids outside of it."""
        found, namespace = {}, os.readlink(f"/proc/{host.pid}/ns/uts")
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(folder / "ns/uts") == namespace:
                    found[int(folder.name)] = (folder / "cmdline").read_bytes()
        return {
            pid: line
            for pid, line in found.items()
            if OF_THE_JOB.search(line) and not line.startswith(b"nsenter")
        }

    def find(self, host, pattern):
        return [pid for pid, line in self.processes(host).items() if re.search(pattern, line)]

    def wait_until_clean(self):
        def left():
            return [line for host in self.hosts for line in self.processes(host).values()]

        wait_until(lambda: not left(), left)
