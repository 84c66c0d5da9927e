"""16 process groups of two ranks take at most 1 GiB of a rank's GPU, also with large tensors.

usage: memory.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER
"""

import sys

import support

GROUPS = 16


def run(rank, port):
    import torch
    import torch.distributed as dist

    import tersum.torch  # noqa: F401
    torch.cuda.set_device(rank % torch.cuda.device_count())
    dist.init_process_group("tersum", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    small, large = torch.ones(1 << 20, device="cuda"), torch.ones(16 << 20, device="cuda")
    torch.cuda.synchronize()
    dist.barrier()
    free = torch.cuda.mem_get_info()[0]
    dist.barrier()
    for group in [dist.new_group([0, 1]) for _ in range(GROUPS)]:
        for x in (small, large):
            dist.all_reduce(x, group=group)
    assert (small == 2 ** GROUPS).all() and (large == 2 ** GROUPS).all()
    dist.barrier()
    taken = (free - torch.cuda.mem_get_info()[0]) / (2 if torch.cuda.device_count() == 1 else 1) / 2 ** 20
    dist.barrier()
    if rank == 0:
        print(f"{GROUPS} groups take {taken:.0f} MiB for each rank")
    assert taken <= 1024
    dist.destroy_process_group()


if __name__ == "__main__":
    support.prepare(sys.argv[1:4])
    import torch
    torch.multiprocessing.spawn(run, args=(support.free_port(),), nprocs=2)
