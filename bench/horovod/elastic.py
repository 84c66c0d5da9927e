"""Training whose ranks are killed and replaced: does it go on, are replicas equal, and does it learn as well?

usage: python bench/horovod/elastic.py [--ranks 8] [--every 5] [--seconds 120]     (with tersum in PYTHONPATH)

Trains a small network on the digits of examples/data, first undisturbed and then with one rank killed every few seconds.
"""

import argparse
import gzip
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
import zlib
from pathlib import Path

DATA = Path(__file__).absolute().parents[2] / "examples/data"


def digits(torch, part):
    """Images as rows of floats, and their labels."""
    def read(name, header):
        return torch.frombuffer(bytearray(gzip.decompress((DATA / name).read_bytes())[header:]), dtype=torch.uint8)
    return (read(f"{part}-images-idx3-ubyte.gz", 16).view(-1, 784).float() / 255, read(f"{part}-labels-idx1-ubyte.gz", 8).long())


def train(epochs, pause):
    import torch

    import tersum.horovod.torch as hvd
    torch.set_num_threads(1)
    torch.manual_seed(0)
    images, labels = digits(torch, "train")
    model = torch.nn.Sequential(torch.nn.Linear(784, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    hvd.init()  # from here on the others wait for this rank
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    sampler = hvd.elastic.ElasticSampler(labels)

    def check_replicas():
        """Also what the optimizer keeps."""
        tensors = [*model.parameters(), *(value for kept in optimizer.state.values() for value in kept.values())]
        own = zlib.crc32(torch.cat([tensor.detach().flatten() for tensor in tensors]).numpy())
        if len(set(hvd.allgather(torch.tensor([own]), name="replicas").tolist())) > 1:
            print("replicas differ", flush=True)
            os._exit(3)

    @hvd.elastic.run
    def run(state):
        if hvd.rank() == 0:
            print(f"training on {hvd.size()} ranks, epoch {state.epoch}", flush=True)
        while state.epoch < epochs:
            for number, batch in enumerate(torch.tensor(list(state.sampler)).split(32)):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
                optimizer.step()
                state.sampler.record_batch(number, len(batch))
                time.sleep(pause)
                if number % 10 == 9:
                    check_replicas()
                    state.commit()
            state.epoch += 1
            state.sampler.set_epoch(state.epoch)
            state.commit()
        check_replicas()

    state = hvd.elastic.TorchState(model, optimizer, epoch=0, sampler=sampler)
    run(state)
    images, labels = digits(torch, "test")
    if hvd.rank() == 0:
        print(f"accuracy {100 * (model(images).argmax(1) == labels).float().mean():.2f} %", flush=True)


def children_of(pid):
    try:
        return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has ended
        return []


def job(options, kills):
    """Runs a whole training; returns its accuracy."""
    command = [sys.executable, "-m", "tersum.horovod.elastic_run", "-n", str(options.ranks), "--", sys.executable, __file__,
               "--train", "--epochs", str(options.epochs), "--pause", str(options.pause if kills else 0)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    lines, killed = [], []

    def kill():
        end = time.monotonic() + options.seconds
        while process.poll() is None and time.monotonic() < end:
            time.sleep(options.every)
            children = [process.pid]
            while len(children) == 1:  # the launcher is a line of processes
                children = children_of(children[0])
            if lines and len(children) > 1:
                killed.append(int(random.choice(children)))
                os.kill(killed[-1], signal.SIGKILL)
    if kills:
        threading.Thread(target=kill, daemon=True).start()
    for line in process.stdout:
        print(line, end="", flush=True)
        lines.append(line)
    if process.wait() != 0 or "differ" in "".join(lines):
        sys.exit(f"the job has failed with exit code {process.returncode}")
    print(f"{len(killed)} ranks were killed; training began or went on {len(lines) - 1} times", flush=True)
    return re.search(r"accuracy ([\d.]+)", "".join(lines))[1]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--every", type=float, default=5, help="seconds between two kills")
    parser.add_argument("--seconds", type=float, default=120, help="for so long ranks are killed")
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--pause", type=float, default=0, help="seconds after each step, so that training "
                        "lasts while ranks are killed")
    parser.add_argument("--train", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train:
        return train(options.epochs, options.pause)
    print("accuracy undisturbed {} %, with ranks killed {} %".format(*(job(options, kills) for kills in (False, True))))
    return None


if __name__ == "__main__":
    main()
