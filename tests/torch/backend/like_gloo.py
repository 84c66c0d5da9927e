"""Every call of torch.distributed gives with the back end "tersum" what it gives with Gloo: all dtypes, odd sizes, strides,
groups that overlap, tags. What Gloo refuses has to work at least.

usage: like_gloo.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER [cuda|simgpu]

With a device, Tersum's tensors are on GPUs, and Gloo's in host memory.
"""

import contextlib
import faulthandler
import itertools
import re
import sys

import support

RANKS = 3


class Calls:
    """Functions of a process group and a tensor that give tensors. `rank` and `size` are those in the group."""

    def __init__(self, torch, dist):
        self.torch, self.dist = torch, dist

    def reductions(self):
        ops = self.dist.ReduceOp

        def make(name, op):
            def all_reduce(group, rank, size, x):
                self.dist.all_reduce(x, op=op, group=group)
                return [x]

            def reduce(group, rank, size, x):
                self.dist.reduce(x, group_dst=size - 1, op=op, group=group)
                return [x] if rank == size - 1 else []

            def reduce_scatter(group, rank, size, x):
                out = self.torch.empty_like(x)
                self.dist.reduce_scatter(out, [x.clone() for _ in range(size)], op=op, group=group)
                return [out]

            def reduce_scatter_tensor(group, rank, size, x):
                out = self.torch.empty_like(x)
                self.dist.reduce_scatter_tensor(out, self.torch.stack([x] * size), op=op, group=group)
                return [out]

            def coalesced(group, rank, size, x):
                tensors = [x, x.clone().flatten()]
                self.dist.all_reduce_coalesced(tensors, op=op, group=group)
                return tensors

            return [(f"{function.__name__} {name}", function)
                    for function in (all_reduce, reduce, reduce_scatter, reduce_scatter_tensor, coalesced)]

        for name in ("SUM", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"):
            yield from make(name, getattr(ops, name))

    def all_gather(self, group, rank, size, x):
        out = [self.torch.empty_like(x) for _ in range(size)]
        self.dist.all_gather(out, x, group=group)
        return out

    def all_gather_tensor(self, group, rank, size, x):
        out = x.new_empty((size, *x.shape))
        self.dist.all_gather_into_tensor(out, x, group=group)
        return [out]

    def gather(self, group, rank, size, x):
        out = [self.torch.empty_like(x) for _ in range(size)] if rank == 1 else None
        self.dist.gather(x, out, group_dst=1, group=group)
        return out or []

    def scatter(self, group, rank, size, x):
        out = self.torch.empty_like(x)
        self.dist.scatter(out, [x.clone() for _ in range(size)] if rank == 0 else None, group_src=0, group=group)
        return [out]

    def broadcast(self, group, rank, size, x):
        self.dist.broadcast(x, group_src=1, group=group)
        return [x]

    def all_to_all(self, group, rank, size, x):
        """Rank r sends r + 1 rows to each."""
        out = x.new_empty((sum(range(size + 1)), *x.shape))
        self.dist.all_to_all_single(out, self.torch.stack([x] * (size * (rank + 1))), [r + 1 for r in range(size)],
                                    [rank + 1] * size, group=group)
        return [out]

    def messages(self, group, rank, size, x):
        """To the next rank, with tags in the wrong order."""
        got = [self.torch.empty_like(x).contiguous() for _ in range(2)]
        works = [self.dist.isend(x.contiguous(), group_dst=(rank + 1) % size, group=group, tag=tag) for tag in (1, 2)]
        works += [self.dist.irecv(got[tag - 1], group_src=(rank - 1) % size, group=group, tag=tag) for tag in (2, 1)]
        for work in works:
            work.wait()
        return got

    def all(self):
        yield from self.reductions()
        for call in (self.all_gather, self.all_gather_tensor, self.gather, self.scatter, self.broadcast, self.all_to_all,
                     self.messages):
            yield call.__name__, call


def tensors(torch, dtype, seed):
    """Of odd sizes and strides; small enough that no sum overflows."""
    generator = torch.Generator().manual_seed(seed)

    def make(*shape):
        x = torch.randint(0, 4, shape, generator=generator)
        return x % 2 == 0 if dtype == torch.bool else x.to(dtype)

    yield from (make(), make(1), make(7, 3), make(1025), make(0))
    yield make(6, 10).t()[::2]
    if dtype.is_complex:
        yield (make(5, 2) * (1 + 2j)).to(dtype).conj()


def has_meaning(torch, name, dtype):
    if not name.split()[-1].isupper():
        return True
    op = name.split()[-1]
    if dtype == torch.bool:
        return op in ("BAND", "BOR", "MIN", "MAX")
    if dtype.is_complex:
        return op == "SUM"
    return op[0] != "B" or not dtype.is_floating_point


def watch_for_hang(device):
    """Prints the stacks and exits unless it is called again in time."""
    faulthandler.dump_traceback_later(600 if device == "simgpu" else 120, exit=True)


def compare(torch, dist, pairs, device):
    """Both back ends, one after the other. Returns how many calls there were, and how many Gloo refused."""
    dtypes = [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int8, torch.uint8, torch.int16, torch.int32,
              torch.int64, torch.bool, torch.complex64, torch.complex128, torch.uint16, torch.uint32, torch.uint64]
    compared = refused = 0
    for ours, theirs in pairs:
        rank, size = dist.get_rank(ours), dist.get_world_size(ours)
        calls = dict(Calls(torch, dist).all())
        for (name, call), dtype in itertools.product(calls.items(), dtypes):
            if not has_meaning(torch, name, dtype):
                continue
            watch_for_hang(device)
            # Gloo crashes in some of its reduce-scatters. Here all ranks get the same as from an all-reduce.
            reference = re.sub("^reduce_scatter(_tensor)?", "all_reduce", name)
            for x in tensors(torch, dtype, rank):
                wanted = None
                with contextlib.suppress(RuntimeError, ValueError, NotImplementedError):
                    wanted = calls[reference](theirs, rank, size, x.clone(memory_format=torch.contiguous_format))
                got = call(ours, rank, size, x.clone(memory_format=torch.preserve_format).to(device))
                if wanted is None:
                    refused += 1
                    continue
                for a, b in zip(got, wanted, strict=True):
                    assert torch.equal(a.cpu(), b), f"{name} of {dtype} {tuple(x.shape)}: {a} is not {b}"
                compared += 1
    return compared, refused


def run(rank, port, device):
    """One rank."""
    import torch
    import torch.distributed as dist

    import tersum.torch  # noqa: F401
    support.stand_apart(rank)
    torch.set_num_threads(1)
    if device != "cpu":
        torch.accelerator.set_device_index(rank % torch.accelerator.device_count())
    watch_for_hang(device)
    dist.init_process_group("gloo", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=RANKS)
    members = [[0, 1, 2], [0, 1], [1, 2]]
    groups = [[dist.new_group(ranks, backend=backend) for backend in ("tersum", "gloo")] for ranks in members]
    compared, refused = compare(torch, dist, [pair for ranks, pair in zip(members, groups) if rank in ranks],
                                device)
    assert compared > 1000, compared
    if rank == 1:
        print(f"{compared} calls as with Gloo, {refused} that Gloo refuses")
    dist.destroy_process_group()


if __name__ == "__main__":
    support.prepare(sys.argv[1:4])
    import torch
    torch.multiprocessing.spawn(run, args=(support.free_port(), "".join(sys.argv[4:]) or "cpu"), nprocs=RANKS)
