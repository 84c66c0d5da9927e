"""What goes wrong in a case, drawn from its seed."""

import random
from dataclasses import dataclass, field

JOIN_MS = 3000  # for jobs that a rank may never join
GOES_ON, MAY_END, ENDS = "goes on", "may end", "ends"


@dataclass(frozen=True)
class Kind:
    """One way in which things go wrong."""

    name: str
    victim: str                 # what becomes of the rank that it hits: GOES_ON, MAY_END or ENDS
    amounts: tuple = (0, 0)     # range of milliseconds, bytes or descriptors; see the rank's fault.cpp
    weight: int = 2
    status: int = None    # how the victim must end, as waitstatus_to_exitcode() tells it
    needs: str = ""             # "network": emulated hosts; "mount": a small tmpfs; "shm": shared memory
    outside: bool = False       # done by the driver, not by the rank itself
    silent: bool = False        # the others can only notice that nothing is heard


KINDS = {kind.name: kind for kind in [
    Kind("kill", ENDS, weight=8, status=-9),
    Kind("terminate", ENDS, status=-15),
    Kind("abort", ENDS, status=-6),
    Kind("throw", ENDS, status=-6),
    Kind("exit", ENDS, status=7, weight=4),
    Kind("exit-main", ENDS, status=7),
    Kind("quick-exit", ENDS, status=7),
    Kind("_exit", ENDS, status=7),
    Kind("leave", ENDS, status=7),
    Kind("stop", GOES_ON, (1, 400), weight=5),
    Kind("hang", ENDS, weight=3, status=3, silent=True),
    Kind("late", GOES_ON, (1, 700), weight=2),
    Kind("late-start", GOES_ON, (1, 700), weight=2, outside=True),
    Kind("early-start", GOES_ON, (1, 700), weight=2, outside=True),
    Kind("never-start", ENDS, weight=1, outside=True, silent=True),
    Kind("fork-exit", GOES_ON),
    Kind("fork-quit", GOES_ON),
    Kind("fork-stay", GOES_ON, (1, 1000)),
    Kind("fork-drop", GOES_ON),
    Kind("fork-call", GOES_ON),
    Kind("fork-connect", GOES_ON),
    Kind("descriptors", MAY_END, (0, 40), weight=4),
    Kind("memory", MAY_END, (0, 200 << 20), weight=4),
    Kind("full-shm", MAY_END, (64 << 10, 8 << 20), weight=4, needs="mount", outside=True),
    Kind("junk", GOES_ON, weight=4, outside=True),
    Kind("cut", GOES_ON, (1, 300), weight=3, needs="network", outside=True),
    Kind("cut-off", ENDS, weight=2, status=3, needs="network", outside=True, silent=True),
    Kind("slow", GOES_ON, (30, 300), weight=3, needs="network", outside=True),
]}


@dataclass
class Fault:
    """A kind of fault, and its moment in the life of one rank."""

    kind: Kind
    rank: int
    phase: int      # -1: before the rank connects
    after_us: int   # from there
    amount: int
    hits: list      # that rank, and others that share its fate

    def __str__(self):
        amount = f" {self.amount}" if self.kind.amounts[1] else ""
        return f"{self.kind.name}{amount} at rank {self.rank}, phase {self.phase} + {self.after_us} us"


@dataclass
class Case:
    """One job and its faults."""

    seed: str
    ranks: int
    phases: int
    hosts: int          # emulated hosts that the ranks are spread over
    network: bool       # each in a network namespace of its own
    again: bool         # survivors connect anew without the rank that the error names
    keep: bool          # the communicator is a global variable
    settings: dict = field(default_factory=dict)
    faults: list = field(default_factory=list)

    def __str__(self):
        where = f"{self.hosts} {'networked' if self.network else 'named'} hosts, " if self.hosts > 1 else ""
        faults = "; ".join(str(fault) for fault in self.faults) or "no fault"
        return f"{self.ranks} ranks, {where}{self.settings['TERSUM_TRANSPORT']}: {faults}"

    def host_of(self, rank):
        """The emulated host of a rank."""
        return rank * self.hosts // self.ranks


def draw(seed, kinds, heartbeat_ms):
    """The case of this seed, with faults out of `kinds`."""
    dice = random.Random(seed)

    def fault(others=()):
        allowed = [kind for kind in kinds if not others or not (kind.outside or kind.needs)]
        if not allowed:
            return None
        kind = dice.choices(allowed, [kind.weight for kind in allowed])[0]
        rank = dice.choice([r for r in range(ranks) if r not in others])
        phase = -1 if kind.name in ("descriptors", "memory") and dice.random() < 0.3 else dice.randrange(phases)
        return Fault(kind, rank, phase, int(10 ** dice.uniform(0, 4.5)), dice.randint(*kind.amounts),
                     [rank])

    ranks, phases = dice.choice([2, 2, 3, 3, 4, 4, 5, 6, 7, 8]), dice.randint(3, 12)
    faults = [fault()]
    if not faults[0].kind.outside and dice.random() < 0.15 and ranks > 2:
        faults += filter(None, [fault([faults[0].rank])])
    network = faults[0].kind.needs == "network"
    hosts = dice.randint(2, min(ranks, 4)) if network or dice.random() < 0.2 else 1
    transport = dice.choice(["auto", "tcp"] if hosts > 1 else ["auto", "shm", "shm", "tcp", "tcp"])
    if faults[0].kind.name == "full-shm":
        hosts, transport = 1, "shm"
    case = Case(seed, ranks, phases, hosts, network, False, dice.random() < 0.3, {}, faults)
    if faults[0].kind.name == "cut-off":
        faults[0].hits = [rank for rank in range(ranks) if case.host_of(rank) == case.host_of(faults[0].rank)]
    elif faults[0].kind.name == "full-shm" and dice.random() < 0.5:
        faults[0].hits = list(range(ranks))
    case.again = sum(len(fault.hits) for fault in faults) == 1
    missing = faults[0].kind.name in ("never-start", "full-shm") or any(fault.phase < 0 for fault in faults)
    case.settings = {
        "TERSUM_TRANSPORT": transport,
        "TERSUM_HEARTBEAT_TIMEOUT_MS": str(heartbeat_ms),
        "TERSUM_TIMEOUT_MS": "10000",
        "TERSUM_JOIN_TIMEOUT_MS": str(JOIN_MS if missing else 10000),
        "TERSUM_SHUTDOWN_TIMEOUT_MS": "5000",
        "TERSUM_THREADS": str(dice.choice([0, 1, 1, 2])),
        "TERSUM_ALGORITHM": dice.choice(["auto"] * 4 + ["direct", "oneshot", "twoshot", "byhost", "ring", "halving", "doubling"]),
        "TERSUM_SPIN_US": str(dice.choice([-1, -1, 0, 50])),
        "TERSUM_SEED": str(dice.randrange(1000)),
    }
    return case
