"""Counts what a sharded step costs on the simulated GPU, and computes it for models of real size.

    scripts/test.sh --build simgpu
    PYTHONPATH=build/simgpu/python build/torch/bin/python bench/torch/ledger.py --ranks 2

Two emulated hosts train a stack of layers at several depths: with the plain framework, with
preset:lean, and with "delta" besides. The first tables are measured. The last one continues their
slopes, and is computed: it has no time for the model's own kernels, and none for latency.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import multiprocessing
import os
import socket
import statistics
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
counting = importlib.import_module("ledger_rank")

HOSTS = 2
BILLIONS, GIGABITS = (1, 8, 70), (10, 25, 100)
Counts = dict[str, float]
Results = dict[Any, dict[str, Counts]]  # by Setup, and by the kind of step


def engine_seconds_for_a_byte() -> float:
    """Returns the engine's CPU time for each byte that it sends to another host, and receives.

    While a GPU works the engine polls it, and the simulated one takes long. So this is measured
    with host memory, between the first ranks of the hosts.
    """
    communicator = tersum.torch._groups.backend_of().communicator
    per_host = dist.get_world_size() // HOSTS
    pair = communicator.split(0 if dist.get_rank() % per_host == 0 else -1)
    seconds, own = 0.0, bytearray(16 << 20)
    if pair is not None:
        whole = bytearray(HOSTS * len(own))
        pair.all_gather(own, whole, may_spoil=True)
        before = counting.thread_seconds()
        for _ in range(3):
            pair.all_gather(own, whole, may_spoil=True)
        seconds = counting.busiest_since(before)["tersum-engine"] / (3 * len(own))
    dist.barrier()
    return seconds


def rank_main(rank: int, ranks: int, port: int, setups: list[Any], pipe: Any) -> None:
    """Measures `setups` as one rank, and sends the results through `pipe`."""
    variables = {
        **{"RANK": rank, "WORLD_SIZE": HOSTS * ranks, "LOCAL_RANK": rank % ranks},
        **{"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "TERSUM_INTERFACE": "lo"},
        **{"TERSUM_HOST_ID": f"host-{rank // ranks}", "TERSUM_SPIN_US": 0, "TERSUM_THREADS": 1},
        **{"SIMGPU_DEVICES": ranks, "SIMGPU_LAG_US": 0},
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    torch.set_num_threads(1)
    torch.accelerator.set_device_index(rank % ranks)
    dist.init_process_group("simnccl")
    device = torch.device("simgpu", rank % ranks)
    results = [counting.measure(setup, device) for setup in setups]
    pipe.send((results, engine_seconds_for_a_byte()))
    dist.barrier()
    dist.destroy_process_group()


def run_job(setups: list[Any], ranks: int) -> tuple[Results, float]:
    """Returns the mean counts of a rank, and the result of engine_seconds_for_a_byte()."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    context, readers, processes = multiprocessing.get_context("fork"), [], []
    for rank in range(HOSTS * ranks):
        reader, writer = context.Pipe(duplex=False)
        with writer:
            processes.append(
                context.Process(target=rank_main, args=(rank, ranks, port, setups, writer))
            )
            processes[-1].start()
        readers.append(reader)
    try:
        answers = [reader.recv() for reader in readers]
        for process in processes:
            process.join(60)
    except EOFError:
        sys.exit("ledger.py: a rank has failed; its error stands above")
    finally:
        for process in processes:
            process.kill()
    means: Results = {}
    for index, setup in enumerate(setups):
        every = [results[index] for results, _ in answers]
        means[setup] = {
            kind: {name: statistics.mean(one[kind][name] for one in every) for name in counts}
            for kind, counts in every[0].items()
        }
    return means, max(seconds for _, seconds in answers)


def print_table(title: str, head: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Prints a table in Markdown."""
    print(f"\n{title}\n\n| {' | '.join(head)} |\n{'|---' * len(head)}|")
    for row in rows:
        print(f"| {' | '.join(f'{v:.3g}' if isinstance(v, float) else str(v) for v in row)} |")


def print_measured(results: Results, ranks: int) -> None:
    """Prints each rank's counts, and what the weights cost of them."""
    amounts = ("to_device", "to_host", "between_devices", "cpu_bytes", "link", "pinned", "gpu")
    rows = []
    for setup, kinds in results.items():
        counts = kinds["changed"]
        rows.append(
            [setup.entry, setup.way, setup.model_bytes / 1e6]
            + [counts[name] / 1e6 for name in amounts]
            + [round(counts[name]) for name in ("contexts", "waits", "peer_waits")]
        )
    head = ["entry", "way", "model", "to the GPU", "to the host", "between GPUs", "read by the CPU"]
    head += ["link", "pinned", "GPU memory", "contexts", "waits for the GPU", "for peers"]
    title = f"Measured on {HOSTS} x {ranks} simulated GPUs: MB for each rank and step."
    print_table(title, head, rows)
    shares = [
        [setup.entry, setup.way, setup.layers]
        + list(
            counting.in_shares(kinds, results[setup._replace(way="lean")], setup, ranks).values()
        )
        for setup, kinds in results.items()
        if "unchanged" in kinds
    ]
    head = ["entry", "way", "layers", "PCIe, unchanged gather", "PCIe, changed gather"]
    print_table("Measured: the weights, in shares.", [*head, "read by the CPU in a step"], shares)


def print_computed(results: Results, engine: float, options: argparse.Namespace) -> None:
    """Prints times and memory at real sizes, from the smallest and the largest model."""
    ranks, gpus = options.ranks, options.gpus

    def slope(setup: Any, name: str) -> float:
        """Returns how much a host's count grows with each byte of the model."""
        small, large = (setup._replace(layers=pick(options.layers)) for pick in (min, max))
        grown = results[large]["changed"][name] - results[small]["changed"][name]
        return float(ranks * max(grown, 0) / (large.model_bytes - small.model_bytes))

    # A ring over more ranks puts a little more on the link.
    longer_ring = (1 - 1 / (HOSTS * gpus)) / (1 - 1 / (HOSTS * ranks))
    rows = []
    for setup in results:
        if setup.layers != max(options.layers) or not setup.way.startswith("delta"):
            continue
        for billions in BILLIONS:
            size = 2e9 * billions
            link, ring = size * slope(setup, "link"), size * slope(setup, "ring") * longer_ring
            bus = size * max(slope(setup, "to_device"), slope(setup, "to_host")) / gpus
            copy = size * slope(setup, "host_copy") / ranks / 1e9
            rows.append(
                [setup.entry, setup.way, f"{billions} B"]
                + [f"{8e-9 * link / rate:.3g} ({8e-9 * ring / rate:.3g})" for rate in GIGABITS]
                + [bus / 1e9 / options.pcie, link / gpus * engine]
                + ([copy, 0] if setup.way == "delta" else [0, copy / gpus])
            )
    head = ["entry", "way", "model", *(f"link at {rate} Gbit/s" for rate in GIGABITS), "PCIe"]
    head += ["engine", "pinned GB, a host", "GB on a GPU"]
    title = (
        f"Computed for {HOSTS} x {gpus} GPUs and {options.pcie:g} GB/s of PCIe each way: seconds "
        "in a step, with a dense ring's in brackets. Memory is that of the copy of the weights."
    )
    print_table(title, head, rows)


def main() -> None:
    """Runs one job for each entry and way, so that none inherits the buffers of another."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", nargs="+", choices=counting.ENTRIES, default=counting.ENTRIES)
    parser.add_argument("--ranks", type=int, choices=range(1, 9), default=1, help="on each host")
    parser.add_argument("--layers", type=int, nargs="+", default=[3, 7])
    # With other widths a slice's sums can overflow the GPU's pool, and add to the bytes over PCIe.
    parser.add_argument("--width", type=int, default=1024, help="best a power of two")
    parser.add_argument("--lora", action="store_true", help="only adapters learn")
    parser.add_argument("--offload", action="store_true", help="the optimizer runs on the CPU")
    parser.add_argument("--micro-batches", type=int, default=1, help="in a step")
    parser.add_argument("--accumulation", default="none", help="the argument of compress()")
    parser.add_argument("--gpus", type=int, default=8, help="on each host of the computed table")
    parser.add_argument("--pcie", type=float, default=25, help="its GB/s for each GPU")
    options = parser.parse_args()
    if len(set(options.layers)) < 2 or min(options.layers) < 1:
        parser.error("a slope needs two different, positive numbers of --layers")
    if not hasattr(torch, "simgpu"):
        parser.error("this needs the simulated GPU: set PYTHONPATH=build/simgpu/python")
    importlib.import_module("torch._dynamo")  # once, for all ranks
    if any(entry.startswith("zero") for entry in options.entries):
        importlib.import_module("deepspeed")
    results: Results = {}
    engines = []
    for entry, way in itertools.product(options.entries, ("plain", *counting.WEIGHTS)):
        habits = options.lora, options.offload, options.micro_batches, options.accumulation
        setups = [
            counting.Setup(entry, way, layers, options.width, *habits)
            for layers in sorted(options.layers)
        ]
        found, engine = run_job(setups, options.ranks)
        results.update(found)
        engines.append(engine)
    print_measured(results, options.ranks)
    print_computed(results, statistics.median(engines), options)


if __name__ == "__main__":
    main()
