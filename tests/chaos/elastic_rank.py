"""A rank of elastic.py: makes steps whose averages are known, and writes a line for each.

SIGTERM: it leaves in good order. SIGUSR1: it kills itself in its next exchange, or just after it.
"""

import array
import hashlib
import json
import os
import random
import signal
import sys
import threading
import time

from tersum._dealer import Dealer
from tersum._elastic import ElasticJob

SAMPLES, BATCH = 53, 2  # the ends of passes leave some ranks without a batch
WIDE = 30_000
FLOAT32 = 0


def value_of(member, step):
    """A member's gradient. Every number of ranks divides it."""
    return 840.0 * ((member + step) % 97)


class Rank:
    def __init__(self, join):
        self.hash, self.seen, self.dealer = "start", [1] * SAMPLES, Dealer()
        self.job = ElasticJob(self.save, self.load, join=join, listen=os.environ.get("LISTEN", ""))
        sizes = {"(exact)": WIDE, "(samples)": SAMPLES, "lossy": WIDE}
        declared = {name: ((size,), FLOAT32) for name, size in sizes.items()}
        declared |= {"low_rank": ((100, WIDE // 100), FLOAT32), "changes": ((WIDE,), FLOAT32)}
        rules = "low_rank=powersgd:rank=2+ef; changes=qint:bits=4+ef21"
        self.job.add_exchange(declared, "preset:small", rules)
        self.noise = array.array("f", [random.random() for _ in range(WIDE // 100)]) * 100
        self.leaves = self.dies = False

    def save(self):
        return json.dumps([self.hash, self.seen, self.dealer.left]).encode()

    def load(self, state):
        self.hash, self.seen, left = json.loads(state)
        self.dealer = Dealer(left)

    def step(self):
        begun = self.job.begin_step()
        if not self.dealer.left:
            assert self.seen == [1] * SAMPLES, f"a pass has seen its samples {self.seen} times"
            self.seen, self.dealer = [0] * SAMPLES, Dealer([(0, SAMPLES)])
        batch = self.dealer.deal(begun.members, BATCH, begun.id)
        time.sleep(random.uniform(0.01, 0.03))
        gradients = [
            array.array("f", [value_of(begun.id, begun.number)]) * WIDE,
            array.array("f", [batch.count(sample) for sample in range(SAMPLES)]),
            *(array.array("f", self.noise) for _ in range(3)),
        ]
        for index, gradient in enumerate(gradients if batch else ()):
            self.job.submit(0, index, gradient.buffer_info()[0])
        if not batch:
            self.job.skip(0)
        if dies := self.dies:
            delay = random.uniform(0, 0.05)
            threading.Timer(delay, os.kill, (os.getpid(), signal.SIGKILL)).start()
        done = self.job.finish_step()
        self.dealer.settle(done.members)
        if batch and done.members:
            self.update(begun, done, gradients)
        if dies:  # others may still wait for the result
            os.kill(os.getpid(), signal.SIGKILL)

    def update(self, begun, done, gradients):
        exact, samples, *_ = gradients
        ranks = len(done.members)
        expected = sum(value_of(member, done.number) for member in done.members) / ranks
        assert done.number == begun.number
        assert done.id in done.members
        assert abs(exact[0] - expected) < 0.1, f"{exact[0]} is not the average {expected}"
        assert exact.tobytes() == exact[:1].tobytes() * WIDE
        self.seen = [seen + round(share * ranks) for seen, share in zip(self.seen, samples)]
        before = self.hash
        self.hash = hashlib.sha1(b"".join([before.encode(), *gradients])).hexdigest()[:16]
        held = [len(os.listdir(f"/proc/self/{kind}")) for kind in ("fd", "task")]
        rank, size = begun.members.index(done.id), len(begun.members)
        line = done.number, done.id, before, self.hash, rank, size, time.monotonic(), *held
        print(json.dumps(line), flush=True)


def main():
    rank = Rank(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: setattr(rank, "leaves", True))
    signal.signal(signal.SIGUSR1, lambda *_: setattr(rank, "dies", True))
    print(rank.job.address, flush=True)
    while not rank.leaves:
        rank.step()
    rank.job.leave()


if __name__ == "__main__":
    main()
