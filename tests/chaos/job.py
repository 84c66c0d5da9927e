"""Runs the ranks of one case as processes, throws faults at them from outside, and notes how all of them end."""

import ctypes
import os
import random
import resource
import runpy
import shutil
import signal
import socket
import struct
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

PATIENCE = 25.0  # seconds for a whole case, far beyond all its deadlines
LINGER = 3.0     # for what ranks have left behind to end
TICK = 0.002
PR_SET_CHILD_SUBREAPER = 36

free_port = runpy.run_path(str(Path(__file__).resolve().parents[1] / "harness/ports.py"))["free_port"]


class Line(NamedTuple):
    """Something that a rank has said: see report.hpp."""

    seconds: float
    pid: int
    word: str
    text: str


def adopt_orphans():
    """From now on what ranks leave behind becomes a child of this process, so that none is overlooked.

    Crashes leave their memory in a file, for gdb.
    """
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    resource.setrlimit(resource.RLIMIT_CORE, (resource.getrlimit(resource.RLIMIT_CORE)[1],) * 2)


def listening_ports(pids):
    """The TCP ports on which these processes listen."""
    inodes = set()
    for pid in pids:
        try:
            inodes |= {os.readlink(path) for path in Path(f"/proc/{pid}/fd").iterdir()}
        except OSError:
            pass  # it has just ended, or closed one
    rows = [row.split() for table in ("/proc/net/tcp", "/proc/net/tcp6")
            for row in Path(table).read_text().splitlines()[1:]]
    return [int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in inodes]


def parents():
    """The parent of each process, by pid."""
    found = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                found[int(entry.name)] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            except (OSError, IndexError):
                pass  # it has just ended
    return found


def descendants():
    """All processes below this one."""
    above = parents()
    found = [os.getpid()]
    for pid in found:
        found += [child for child, parent in above.items() if parent == pid]
    return found[1:]


def gdb(*words, output):
    """Writes what gdb has to say, if it is here."""
    if shutil.which("gdb"):
        subprocess.run(["gdb", *map(str, words)], check=False, stdin=subprocess.DEVNULL, stdout=output,
                       stderr=subprocess.STDOUT, timeout=60)


class Job:
    """One case. After run(), its members say what has happened."""

    def __init__(self, program, case, folder, network):
        self.program, self.case, self.folder, self.network = program, case, folder, network
        self.dice = random.Random(os.urandom(8))  # for names and ports, which do not belong to the case
        self.shared = Path("/dev/shm") / f"tersum-chaos-{os.getpid()}"
        self.pids = {}       # pid -> rank
        self.codes = {}      # rank -> how it has ended
        self.children = []   # how processes have ended that ranks have forked
        self.stops = {}      # pid -> when it was stopped
        self.moments = {}    # rank -> when a fault from outside has hit it
        self.hung = []       # "rank 3" or "a child", still there when patience was at its end
        self.left = []       # files
        self.sockets = []    # of strangers

    def run(self):
        """Starts the ranks and returns when all is over."""
        self.folder.mkdir(parents=True, exist_ok=True)
        os.chdir(self.folder)  # where ranks that crash leave their memory
        self.shared.mkdir()
        scripts = [self.start_all(), *filter(None, map(self.script, self.case.faults))]
        end, ranks_gone = time.monotonic() + PATIENCE, None
        while True:
            scripts = [script for script in scripts if next(script, self) is not self]
            anybody = self.reap()
            self.wake()
            now = time.monotonic()
            if len(self.codes) == len(self.pids) and not scripts:
                ranks_gone = ranks_gone or now
                if not anybody:
                    break
            if now > (ranks_gone + LINGER if ranks_gone else end):
                self.give_up()
                break
            time.sleep(TICK)
        self.clean()

    # ---- ranks ----

    def environment(self, rank):
        """Variables of one rank."""
        case = self.case
        own = {"TERSUM_RANK": str(rank), "TERSUM_SIZE": str(case.ranks), "TERSUM_JOB": self.name,
               "TERSUM_SECRET": self.name, "TERSUM_ROOT": self.roots[0], "UCX_POSIX_DIR": str(self.shared),
               **case.settings}
        if case.hosts > 1:
            own["TERSUM_HOST_ID"] = f"host-{case.host_of(rank)}"
        if case.network:
            own["TERSUM_INTERFACE"] = "eth0"
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("TERSUM_", "OMPI_", "PMI_", "SLURM_"))}
        if case.faults[0].kind.name == "full-shm" and rank in case.faults[0].hits:
            own["UCX_POSIX_DIR"] = str(self.shared / "small")
        return {**kept, **own}

    def start_all(self):
        """All ranks at once, unless the fault is in their start."""
        case, fault = self.case, self.case.faults[0]
        port = free_port(4)  # a later life of the job takes the next one
        self.name = f"chaos-{self.dice.getrandbits(64):016x}"
        self.roots = [f"{self.network.address(case.host_of(r)) if case.network else '127.0.0.1'}:{port}"
                      for r in range(case.ranks)]
        if fault.kind.name == "full-shm":
            self.moments[fault.rank] = time.monotonic()
            (self.shared / "small").mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={fault.amount}", "tmpfs", self.shared / "small"],
                           check=True)
        late = {"late-start": [fault.rank], "early-start": [r for r in range(case.ranks) if r != fault.rank],
                "never-start": [fault.rank]}.get(fault.kind.name, [])
        for rank in range(case.ranks):
            if rank not in late:
                self.start(rank)
        if late:
            self.moments[fault.rank] = time.monotonic()
            yield from self.pause(fault.amount / 1000)
        if fault.kind.name == "never-start":
            return
        for rank in late:
            self.start(rank)

    def start(self, rank):
        """One process."""
        case = self.case
        words = [f"seed={number_of(case.seed)}", f"phases={case.phases}", f"roots={','.join(self.roots)}",
                 f"keep={int(case.keep)}"]
        own = [fault for fault in case.faults if fault.rank == rank and not fault.kind.outside]
        for fault in own:
            words += [f"fault={fault.kind.name}", f"at={fault.phase}", f"after_us={fault.after_us}",
                      f"amount={fault.amount}"]
        if case.again and not any(rank in fault.hits for fault in case.faults):
            words.append("again=1")
        command = [*(self.network.command(case.host_of(rank)) if case.network else []), str(self.program), *words]
        output = str(self.folder / f"rank-{rank}.txt")
        opened = [(os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
                  (os.POSIX_SPAWN_OPEN, 1, output, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644),
                  (os.POSIX_SPAWN_DUP2, 1, 2)]
        pid = os.posix_spawnp(command[0], command, self.environment(rank), file_actions=opened, setpgroup=0)
        self.pids[pid] = rank

    def lines(self, rank):
        """What a rank and its children have said so far."""
        found = []
        path = self.folder / f"rank-{rank}.txt"
        for text in path.read_text(errors="replace").splitlines() if path.exists() else []:
            words = text.split(" ", 3)
            if len(words) == 4 and words[0].isdigit() and words[1].isdigit():
                found.append(Line(int(words[0]) / 1e6, int(words[1]), words[2], words[3]))
        return found

    # ---- time ----

    def pause(self, seconds):
        """Lets so much time go by."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            yield

    def until(self, fault):
        """Waits for the fault's moment; false if the rank has ended before."""
        while not any(line.word == "phase" and line.text == str(fault.phase) for line in self.lines(fault.rank)):
            if fault.rank in self.codes:
                return False
            yield
        yield from self.pause(fault.after_us / 1e6)
        self.moments[fault.rank] = time.monotonic()
        return True

    def reap(self):
        """Notes who has ended or was stopped. False if no process is left."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            if os.WIFSTOPPED(status):
                self.stops[pid] = time.monotonic()
            elif pid in self.pids:
                self.codes[self.pids[pid]] = os.waitstatus_to_exitcode(status)
            else:
                self.children.append(os.waitstatus_to_exitcode(status))

    def wake(self):
        """Continues ranks that have stopped themselves: after a while, or when the others have given them up."""
        for pid, since in list(self.stops.items()):
            rank = self.pids.get(pid)
            fault = next((f for f in self.case.faults if f.rank == rank), None)
            others = {f.rank for f in self.case.faults}
            if fault and fault.kind.name == "hang":
                over = all(r in self.codes for r in range(self.case.ranks) if r not in others)
            else:
                over = not fault or time.monotonic() - since > fault.amount / 1000
            if over:
                os.kill(pid, signal.SIGCONT)
                del self.stops[pid]

    # ---- faults from outside ----

    def script(self, fault):
        """What happens step by step: the method of the fault's name. Other faults are in a rank, or in start_all()."""
        method = getattr(self, fault.kind.name.replace("-", "_"), None)
        return method(fault) if fault.kind.outside and method else None

    def cut(self, fault):
        """The link of the rank's host is cut for a while."""
        if (yield from self.until(fault)):
            self.network.cut(self.case.host_of(fault.rank))
            yield from self.pause(fault.amount / 1000)
            self.network.mend()

    def cut_off(self, fault):
        """The link is cut until all have ended."""
        if (yield from self.until(fault)):
            self.network.cut(self.case.host_of(fault.rank))

    def slow(self, fault):
        """The link is slow from now on."""
        if (yield from self.until(fault)):
            self.network.slow(self.case.host_of(fault.rank), fault.amount)

    def junk(self, fault):
        """Strangers talk to all ports on which ranks listen: at the start, and in the rank's phase."""
        yield from self.pause(fault.after_us / 1e6)
        self.bother()
        if (yield from self.until(fault)):
            self.bother()

    def bother(self):
        """Sends things to all ports of the ranks; some connections stay open."""
        for port in listening_ports(self.pids):
            self.talk_to(port)

    def talk_to(self, port):
        """One stranger for each thing that strangers send."""
        things = [b"", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", bytes(4096), os.urandom(4096), b"\xff" * 64,
                  struct.pack("<Q", 1 << 40) + os.urandom(100)]
        for thing in self.dice.sample(things, 3):
            stranger = socket.socket()
            stranger.settimeout(0.2)
            try:
                stranger.connect(("127.0.0.1", port))
                stranger.send(thing)
            except OSError:
                pass
            if self.dice.random() < 0.3:  # a reset instead of a good end
                stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            if self.dice.random() < 0.5:
                stranger.close()
            else:
                self.sockets.append(stranger)

    # ---- the end ----

    def give_up(self):
        """Notes who is still there, and what they are doing; then kills them."""
        for pid in descendants():
            name = f"rank {self.pids[pid]}" if pid in self.pids else f"a child ({pid})"
            self.hung.append(name)
            if len(self.hung) <= 4:
                with open(self.folder / f"stack-{name.replace(' ', '-')}.txt", "w", encoding="utf-8") as file:
                    file.write(Path(f"/proc/{pid}/status").read_text())
                    file.flush()
                    gdb("-p", pid, "-batch", "-ex", "thread apply all backtrace", output=file)
        while self.reap():
            for pid in descendants():
                os.kill(pid, signal.SIGKILL)
            time.sleep(TICK)

    def clean(self):
        """Removes what the driver has made, and notes what ranks have left there."""
        for core in self.folder.glob("core*"):
            with open(self.folder / f"crash-{core.name}.txt", "w", encoding="utf-8") as file:
                gdb("-core", core, self.program, "-batch", "-ex", "thread apply all backtrace", output=file)
            core.unlink()
        for stranger in self.sockets:
            stranger.close()
        if self.case.network:
            self.network.mend()
        small = self.shared / "small"
        if small.exists():
            self.left += [path.name for path in small.iterdir()]
            subprocess.run(["umount", "-l", small], check=True)
            small.rmdir()
        self.left += [path.name for path in self.shared.iterdir()]
        shutil.rmtree(self.shared)


def number_of(text):
    """A number for the ranks' own dice."""
    return random.Random(text).getrandbits(48)
