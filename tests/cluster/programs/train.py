"""Trains a small model with PyTorch, and checks that all ranks end with the same one."""

import argparse
import datetime
import os
import sys
import time
from pathlib import Path

import tersum.torch
import torch
import torch.distributed as dist


def parse_arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--backend", default="tersum")
    parser.add_argument("--url", help="init_method")
    parser.add_argument("--timeout", type=float, default=200)
    parser.add_argument("--groups", type=int, default=1, help="one after the other")
    parser.add_argument("--root-is-late", type=float, default=0, help="seconds")
    parser.add_argument("--crashes", type=int, default=0, help="of rank 1, under torchrun")
    parser.add_argument("--diloco", type=float, help="idle seconds before each sync round")
    parser.add_argument("--until-go", action="store_true")
    parser.add_argument("--stuck", type=int, help="this rank never makes its last step")
    return parser.parse_args()


def train(options, rank):
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0)
    if options.diloco is None:
        model = torch.nn.parallel.DistributedDataParallel(model)
        tersum.torch.compress(model, "preset:small")
    else:
        sync = tersum.torch.sync(model, optimizer, "diloco:steps=10")
    torch.manual_seed(rank)
    losses = []
    for step in range(1, 31):
        if options.diloco and step in (20, 30):
            time.sleep(options.diloco)
        if step == 30 and rank == options.stuck:
            time.sleep(1000)
        x = torch.randn(64, 64)
        losses.append((model(x) - x).square().mean())
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
    if options.diloco is not None:
        sync.average()
    assert losses[-1] < losses[0] / 3, losses
    own = next(model.parameters()).detach()
    others = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(others, own)
    assert all(torch.equal(own, other) for other in others)


def main():
    options = parse_arguments()
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if options.url:
        del os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]
    # Else a rank may join the store of the last group just before rank 0 closes it, and PyTorch
    # waits for that rank in the next one.
    stores = []
    for _ in range(options.groups):
        time.sleep(options.root_is_late * (rank == 0))
        timeout = datetime.timedelta(seconds=options.timeout)
        dist.init_process_group(options.backend, options.url, timeout, size, rank)
        stores.append(dist.group.WORLD.get_group_store())
        if rank == 1 and int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0)) < options.crashes:
            sys.exit("rank 1 crashes")
        print(f"pid {os.getpid()} is running")
        go = torch.zeros(1)
        while options.until_go and not go:
            time.sleep(0.02)
            go.fill_(Path("go").exists())
            dist.all_reduce(go, dist.ReduceOp.MIN)
        train(options, rank)
        dist.destroy_process_group()
    print(f"rank {rank}: all is well")


if __name__ == "__main__":
    main()
