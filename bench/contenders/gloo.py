"""Times a collective of Gloo, by torch.distributed, as tersum-perf times ours.

usage: gloo.py COLLECTIVE WARMUP ITERATIONS BYTES...      under tersum-run, torchrun or bench/netlab

Bytes are the whole buffer, of all ranks' parts together. Rank 0 prints a line for each size: bytes, and the median time of a
call in microseconds, each call taking as long as on its slowest rank. Nothing is printed for what Gloo does not have.
"""

import statistics
import sys
import time

import torch
import torch.distributed as dist


def make_call(name, ranks, rank, count):
    """The call, on buffers of its own."""
    whole = torch.ones(count)
    part = torch.ones(count // ranks)
    parts = torch.ones(count // ranks * ranks)
    other = torch.ones_like(parts)

    def send_and_receive():
        work = dist.isend(whole, (rank + 1) % ranks)
        dist.recv(received, (rank - 1) % ranks)
        work.wait()

    received = torch.ones(count if name == "sendrecv" else 0)
    return {"allreduce": lambda: dist.all_reduce(whole),
            "reducescatter": lambda: dist.reduce_scatter_tensor(part, parts),
            "allgather": lambda: dist.all_gather_into_tensor(parts, part),
            "broadcast": lambda: dist.broadcast(whole, 0),
            "reduce": lambda: dist.reduce(whole, 0),
            "alltoall": lambda: dist.all_to_all_single(other, parts),
            "sendrecv": send_and_receive,
            "barrier": dist.barrier}[name]


def main():
    name, warmup, iterations, *sizes = sys.argv[1:]
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    for size in map(int, sizes):
        call = make_call(name, dist.get_world_size(), rank, size // 4)
        times = []
        dist.barrier()
        try:
            for _ in range(int(warmup) + int(iterations)):
                begin = time.perf_counter()
                call()
                times.append(1e6 * (time.perf_counter() - begin))
        except (RuntimeError, NotImplementedError) as error:
            print(f"gloo: {name}: {str(error).splitlines()[0]}", file=sys.stderr)
            return
        slowest = torch.tensor(times[int(warmup):], dtype=torch.float64)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        if rank == 0:
            print(size, f"{statistics.median(slowest.tolist()):.3f}", flush=True)


if __name__ == "__main__":
    main()
