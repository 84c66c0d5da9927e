"""A rank dies, the others go on, and the one that takes its place joins them with their state.

    python elastic_test.py          (with tersum in PYTHONPATH)
"""

import importlib.util
import os
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

def train(folder):
    """Ends when two ranks have made 6 steps together. Writes what rank 0 has seen."""
    import torch

    import horovod.torch as hvd
    hvd.init()
    model = torch.nn.Linear(4, 1)  # each rank begins with other numbers
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9), model.named_parameters(),
                                         compression=hvd.Compression.spec("topk:ratio=0.5+ef"))
    dies = os.environ["HOROVOD_ELASTIC_WORKER"] == "0"
    sizes = []

    @hvd.elastic.run
    def run(state):
        while state.together < 6:
            if dies and state.together == 3:
                os.kill(os.getpid(), signal.SIGKILL)  # rank 0, too
            optimizer.zero_grad()
            model(torch.ones(1, 4)).sum().backward()
            optimizer.step()
            sizes.append(hvd.size())
            state.together += hvd.size() - 1
            time.sleep(0.02 if hvd.size() == 1 else 0)
            state.commit()

    run(hvd.elastic.TorchState(model, optimizer, together=0))
    parameters = hvd.allgather(model.weight.detach(), name="parameters")
    if hvd.rank() == 0:
        (Path(folder) / "seen").write_text(f"{sizes} {bool((parameters == parameters[0]).all())}")


class Elastic(unittest.TestCase):
    def test_a_rank_is_replaced(self):
        from tersum._paths import program

        with tempfile.TemporaryDirectory() as folder:
            subprocess.run([program("tersum-run"), "--elastic", "--horovod", "-n", "2", "--restart-delay", "0", "--", sys.executable,
                            __file__, folder], check=True, timeout=100, env={**os.environ, "TERSUM_COMPRESS_MIN_BYTES": "1"})
            sizes, equal = (Path(folder) / "seen").read_text().rsplit(" ", 1)
        self.assertEqual(equal, "True")
        sizes = [int(size) for size in sizes.strip("[]").split(", ")]
        self.assertEqual([size for size in sizes if size > 1], [2] * 6)
        self.assertIn(1, sizes)


if __name__ == "__main__":
    if len(sys.argv) == 2 and Path(sys.argv[1]).is_dir():
        train(sys.argv[1])
    elif importlib.util.find_spec("torch") is None or importlib.import_module("torch").__version__ < "2.1":
        sys.exit(77)
    else:
        unittest.main()
