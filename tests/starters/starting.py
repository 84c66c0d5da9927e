"""Starts a command of one of run.sh's environments on each emulated host."""

import os
import shlex
from pathlib import Path

from linked_hosts import FIRST_HOST

PROGRAMS, PORT = Path(__file__).parent / "programs", 29500
MACHINES = f"--num_processes 2 --num_machines 2 --machine_rank NODE --main_process_ip {FIRST_HOST}"
MACHINES += f" --main_process_port {PORT}"
JOB = {"MASTER_ADDR": FIRST_HOST, "MASTER_PORT": str(PORT)}
NODES = {**JOB, "NNODES": 2, "NODE_RANK": "NODE", "NPROC_PER_NODE": 1}
LLAMAFACTORY = {**NODES, "FORCE_TORCHRUN": 1}
NO_TELEMETRY = {
    "AXOLOTL_DO_NOT_TRACK": "1",
    "DO_NOT_TRACK": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "WANDB_MODE": "disabled",
}


def start(nodes, environment, command, variables, **more):
    """Returns the processes. NODE in the command or in `variables` stands for a host's number."""
    cache = nodes[0].cluster.folder / "cache"
    common = {
        "PATH": f"{os.environ['STARTERS']}/{environment}/bin:{os.environ['PATH']}",
        "PYTHONPATH": PROGRAMS,
        "PYTHONDONTWRITEBYTECODE": "",  # The environments come without bytecode.
        "GLOO_SOCKET_IFNAME": "eth0",
        **dict.fromkeys(["HF_HOME", "MODELSCOPE_CACHE", "TRITON_CACHE_DIR"], cache),
        **NO_TELEMETRY,
    }
    processes = []
    for number, node in enumerate(nodes):
        own = {name: str(value).replace("NODE", str(number)) for name, value in variables.items()}
        words = shlex.split(command.replace("NODE", str(number)))
        processes.append(node.start(*words, **{**common, **own, **more}))
    return processes


def limit_link(nodes, rate):
    for node in nodes:
        node.run(f"tc qdisc replace dev eth0 root tbf rate {rate} burst 32kb latency 100ms")
