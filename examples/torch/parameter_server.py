"""A small network learns to read digits. Its parameters live on servers, and the ranks need not be equally fast.

    tersum-run -n 4 -- python3 examples/torch/parameter_server.py --staleness 3

Here each rank is a server, too. Servers of their own survive a rank that dies, and ranks survive a server that is started again:

    export TERSUM_JOB=digits TERSUM_SECRET=$(openssl rand -hex 32)
    tersum-server --address 127.0.0.1:7000 --state digits.state &
    TERSUM_SERVERS=127.0.0.1:7000 tersum-run -n 4 -- python3 examples/torch/parameter_server.py
"""

import argparse
import gzip
import os
import time
from pathlib import Path

import torch
import tersum.torch
from torch import nn

DATA = Path(__file__).parent.parent / "data"


def load(name):
    """Images and what is on them."""
    images = bytearray(gzip.decompress((DATA / f"{name}-images-idx3-ubyte.gz").read_bytes())[16:])
    labels = bytearray(gzip.decompress((DATA / f"{name}-labels-idx1-ubyte.gz").read_bytes())[8:])
    return torch.frombuffer(images, dtype=torch.uint8).view(-1, 784) / 255, torch.frombuffer(labels, dtype=torch.uint8).long()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=600, help="of each rank (600)")
    parser.add_argument("--staleness", type=int, default=0, help="steps that a rank may be ahead; -1: any (0)")
    parser.add_argument("--optimizer", default="sgd:lr=0.1,momentum=0.9")
    parser.add_argument("--pull-compressor", default="none")
    options = parser.parse_args()
    rank, ranks = (int(os.environ.get(name, default)) for name, default in (("RANK", 0), ("WORLD_SIZE", 1)))

    torch.set_num_threads(1)
    torch.manual_seed(rank)
    images, digits = load("train")
    model = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = tersum.torch.parameter_server(model, options.optimizer, None if options.staleness < 0 else options.staleness,
                                              pull_compressor=options.pull_compressor)
    begin = time.perf_counter()
    for _ in range(options.steps):
        batch = torch.randint(len(images), (32,))
        nn.functional.cross_entropy(model(images[batch]), digits[batch]).backward()
        optimizer.step()
    seconds = time.perf_counter() - begin
    images, digits = load("test")
    accuracy = (model(images).argmax(1) == digits).float().mean()
    print(f"rank {rank} of {ranks}: {accuracy:.1%} of the digits are right after {seconds:.1f} s", flush=True)
    optimizer.close()


if __name__ == "__main__":
    main()
