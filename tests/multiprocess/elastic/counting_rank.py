"""An elastic Horovod program without PyTorch, which starts quickly. Its state is a count of steps.

Files in the working directory steer it: "stop" ends the job, "fail" makes each rank fail after a
step, "ignore-news" keeps newcomers out, and with "hold-N" worker N waits before it joins.
"""

import array
import os
import sys
import time
from pathlib import Path

import tersum
from tersum.horovod import _elastic

WORKER = os.environ.get("HOROVOD_ELASTIC_WORKER", "by-hand")


def say(text):
    os.write(1, f"worker {WORKER} with pid {os.getpid()} {text}\n".encode())


def count(ranks, steps):
    """True if the job is over, False if the ranks are to change."""
    ranks.broadcast(steps)
    _elastic.has_state = True
    first = steps[0]
    while True:
        votes = array.array("q", [1, Path("stop").exists(), _elastic.has_news()])
        ranks.all_reduce(votes)
        assert votes[0] == ranks.size
        steps[0] += 1
        if steps[0] == first + 1:
            say(f"is rank {ranks.rank} of {ranks.size} from step {first}")
        if Path("fail").exists():
            sys.exit(3)
        if votes[2] and Path("ignore-news").exists():
            say("has news")
        elif votes[1] or votes[2]:
            return bool(votes[1])
        time.sleep(0.01)


def main():
    say("starts")
    while Path(f"hold-{WORKER}").exists():
        time.sleep(0.01)
    steps = array.array("q", [0])
    while True:
        with _elastic.place({}) as ranks:
            try:
                if count(ranks, steps):
                    return
            except (tersum.PeerLost, tersum.Timeout, tersum.Aborted):
                pass


main()
