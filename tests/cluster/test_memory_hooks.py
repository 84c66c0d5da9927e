"""UCX overwrites munmap() only where RDMA may be used, or if the user asks."""

import subprocess

import pytest
from namespaces import ENVIRONMENT, PYTHON

# It shows an active RDMA port, or none, in a mount namespace.
WITH_PORT = """
mount -t tmpfs none /sys/class
mkdir -p /sys/class/infiniband/mlx5_0/ports/1
echo "$1" > /sys/class/infiniband/mlx5_0/ports/1/state
shift
exec "$@"
"""
ACTIVE, DOWN = "4: ACTIVE", "1: DOWN"
BEFORE = """
import ctypes, os, subprocess, sys

def state():
    munmap = ctypes.cast(ctypes.CDLL("libc.so.6").munmap, ctypes.c_void_p).value
    return ctypes.string_at(munmap, 12), subprocess.check_output("env"), dict(os.environ)

before = state()
"""
AFTER = """
assert state()[1:] == before[1:]
print("intact" if state() == before else "patched")
"""
CONNECT = """
import concurrent.futures, tersum
ticket = tersum.make_ticket()

def rank(number):
    with tersum.Communicator(ticket=ticket, rank=number, size=2, status_port=0) as world:
        world.barrier()

list(concurrent.futures.ThreadPoolExecutor(2).map(rank, range(2)))
"""
START = "import tersum_auto; tersum_auto.start(); assert 'tersum' not in sys.modules"

pytestmark = [pytest.mark.usefixtures("cluster"), pytest.mark.long]


def munmap_after(code, port, variables):
    foreign = ("UCX_", "NCCL_", "WORLD_SIZE")
    environment = {name: text for name, text in ENVIRONMENT.items() if not name.startswith(foreign)}
    command = ["unshare", "--mount", "sh", "-ec", WITH_PORT, "sh", port, *PYTHON]
    done = subprocess.run(
        [*command, "-c", BEFORE + code + AFTER],
        env={**environment, **variables},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("port", "variables", "expected"),
    [
        (DOWN, {}, "intact"),
        (DOWN, {"UCX_MEM_EVENTS": "yes"}, "patched"),
        (DOWN, {"UCX_RCACHE_ENABLE": "y"}, "patched"),
        (ACTIVE, {}, "patched"),
        (ACTIVE, {"UCX_MEM_EVENTS": "no"}, "intact"),
        (ACTIVE, {"TERSUM_TRANSPORT": "tcp"}, "intact"),
        (ACTIVE, {"NCCL_IB_DISABLE": "1"}, "intact"),
        (ACTIVE, {"NCCL_IB_HCA": "^mlx5"}, "intact"),
        (ACTIVE, {"NCCL_IB_DISABLE": "1", "TERSUM_TRANSPORT": "ucx"}, "patched"),
    ],
)
def test_loading_and_connecting(port, variables, expected):
    code = CONNECT if expected == "intact" else "import tersum"
    assert munmap_after(code, port, variables) == expected


def test_a_file_of_ucx_may_forbid_them(tmp_path):
    (tmp_path / "ucx.conf").write_text("UCX_MEM_EVENTS=no\n")
    assert munmap_after("import tersum", ACTIVE, {"UCX_CONFIG_DIR": str(tmp_path)}) == "intact"


@pytest.mark.parametrize(
    ("port", "variables", "is_loaded"),
    [(ACTIVE, {}, True), (DOWN, {}, False), (ACTIVE, {"WORLD_SIZE": "1"}, False)],
)
def test_the_variable_loads_ucx_with_pytorch_only_for_rdma(port, variables, is_loaded):
    code = f"{START}; assert ('libucs' in open('/proc/self/maps').read()) == {is_loaded}"
    found = munmap_after(code, port, {"TERSUM_AUTO": "preset:lean", **variables})
    assert found == ("patched" if is_loaded else "intact")
