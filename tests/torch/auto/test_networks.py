"""TERSUM_AUTO on hosts with real networks: which one it takes, and what its lines say of them."""

import itertools
import multiprocessing.util
import os
import statistics
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from launching import step_bytes
from linked_hosts import FIRST_HOST, linked_hosts
from rank_processes import run_ranks
from torch.distributed import fsdp
from unchanged import LEAN, LEFT, TAKEN, run, wrapped

pytestmark = pytest.mark.long

SLOW, FAST = "eth0", "data"
BYTES, PACKETS = 8, 9  # columns of /proc/net/dev
HEADER_BYTES = 66  # of Ethernet, IP and TCP, which matter for a tiny model


def two_networks(slow_mbit, fast_mbit, **variables):
    """Returns a starter of jobs whose MASTER_ADDR lies on the slow network."""

    def start(*call, hosts, environment, **options):
        with linked_hosts(2) as nodes:
            nodes[0].plug(FAST, nodes[1], FAST)
            for number, node in enumerate(nodes, 1):
                node.run(f"ip address add 10.8.0.{number}/24 dev {FAST}")
                for name, mbit in (SLOW, slow_mbit), (FAST, fast_mbit):
                    node.run(
                        f"tc qdisc add dev {name} root tbf rate {mbit}mbit burst 32k latency 1s"
                    )
            networks = {name: f"/proc/{node.pid}/ns/net" for name, node in zip("ab", nodes)}
            own = {"MASTER_ADDR": FIRST_HOST, "TERSUM_INTERFACE": "", "GLOO_SOCKET_IFNAME": FAST}
            own.update(TERSUM_LOCAL_RANK="0", TERSUM_LOCAL_SIZE="1")  # Each has its own host.
            own = {**environment, **own, "TERSUM_EMULATE": "", **variables}
            return run_ranks(*call, hosts=hosts, networks=networks, environment=own, **options)

    return start


def sent(column=BYTES):
    lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]
    return {line.split(":")[0].strip(): int(line.split(":")[1].split()[column]) for line in lines}


def job(rank, kind, steps=3, checkpoints=0, passes=1):
    """Returns the bytes that the host has sent by interface, and its payload after each step."""
    if not dist.is_initialized():  # The program names no backend.
        dist.init_device_mesh("cpu", (2,))
    more = {"mp_policy": fsdp.MixedPrecisionPolicy(torch.bfloat16)} if kind == "fsdp2" else {}
    model = wrapped(kind, **more)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    after_steps = []
    for _ in range(steps):
        for _ in range(passes):
            model(torch.ones(2, 32)).backward()
        optimizer.step()
        optimizer.zero_grad()
        after_steps.append(sent()[FAST] - HEADER_BYTES * sent(PACKETS)[FAST])
    for _ in range(checkpoints):
        [one.full_tensor() for one in model.parameters()]
    dist.barrier()
    multiprocessing.util._run_finalizers(100)
    return {**sent(), "after_steps": after_steps}


def forget_gloos_interface(rank):
    """Only the backend knows the fast network, as if it had a plugin for it."""
    from tersum.torch._attach.driver.decision import Decision

    decide = Decision.carry_out
    Decision.carry_out = lambda *words: (os.environ.pop("GLOO_SOCKET_IFNAME"), decide(*words))


@pytest.mark.parametrize(
    ("kind", "backend", "variables"),
    [
        ("ddp", "gloo", {}),
        ("fsdp2", None, {"NCCL_SOCKET_IFNAME": "^lo,eth"}),
    ],
)
def test_it_takes_the_network_that_the_backend_is_told_to_use(kind, backend, variables):
    outcome = run(job, kind, auto=LEAN, backend=backend, start=two_networks(2, 30, **variables))
    assert TAKEN in outcome.said and f"on 2 hosts ({FAST}, " in outcome.said
    assert outcome.results[0][SLOW] < outcome.results[0][FAST] / 10


@pytest.mark.ci(only=["variables0-None"])
@pytest.mark.parametrize(
    ("variables", "before"), [({"TERSUM_INTERFACE": SLOW}, None), ({}, forget_gloos_interface)]
)
def test_a_backend_with_a_faster_way_keeps_the_job(variables, before):
    start = two_networks(10, 1000, **variables)
    said = run(job, "ddp", auto=LEAN, start=start, before=before).said
    assert f"{LEFT} there is no clear speedup" in said and f"Tersum ({SLOW}, " in said


@pytest.mark.ci(only=["ab-0"])
@pytest.mark.parametrize(("hosts", "checkpoints"), [("ab", 0), ("aabb", 10)])
def test_the_summary_agrees_with_the_kernels_counter(hosts, checkpoints):
    outcome = run(job, "fsdp2", 12, checkpoints, auto=LEAN, hosts=hosts, start=two_networks(2, 20))
    counters = outcome.results[0]["after_steps"]
    by_kernel = statistics.median(after - before for before, after in itertools.pairwise(counters))
    assert step_bytes(outcome.said)[0] == pytest.approx(by_kernel, rel=0.2)
    assert f", {FAST} at " in outcome.said


def backward_bytes(rank):
    model = fsdp.fully_shard(torch.nn.Linear(1024, 1024, bias=False).bfloat16())
    for _ in range(2):
        loss = model(torch.ones(4, 1024).bfloat16()).sum()
        dist.barrier()
        before = sent()[FAST]
        loss.backward()
        dist.barrier()
    return sent()[FAST] - before


@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_with_none_the_gradients_take_no_more_bytes_than_a_ring(hosts):
    outcome = run(backward_bytes, auto="none", hosts=hosts, start=two_networks(2, 100))
    ring = (len(hosts) - 1) / len(hosts) * 2 * 1024**2
    assert TAKEN in outcome.said and outcome.results[0] < 1.15 * ring
