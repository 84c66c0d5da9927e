"""Objects that are freed at exit, after Python has cleared the globals of the package's modules."""

import subprocess
import sys
import unittest

# Python clears the modules that are still alive in the reverse order of their import. So what `os`
# holds is freed after the package's globals have become None.
PROGRAM = """
import array, os, socket, sys, tersum
from tersum._arrays import view
from tersum._elastic import ElasticJob
from tersum._exchange.kept import KeptExchange, Options, Planned
from tersum._library import DTYPES
from tersum._model_sync import ModelSync

os.environ["TERSUM_SECRET"] = "of the test"
with socket.create_server(("127.0.0.1", 0)) as probe:
    port = probe.getsockname()[1]
world = tersum.Communicator(ticket=tersum.make_ticket(), rank=0, size=1)
values = array.array("f", [0])
kept = KeptExchange()
kept.replan(world, [Planned("x", (1,), DTYPES["float32"], 0)], Options())
work = world.barrier(async_op=True)
work.wait()
os.held = [
    world,
    kept,
    work,
    tersum.GradientExchange(world, {"x": values}),
    tersum.DeltaGather(world),
    tersum.ParameterServer("127.0.0.1"),
    ModelSync(world, {"x": (view(values, "x"), None)}, "local:steps=2"),
    ElasticJob(None, None, listen=f"127.0.0.1:{port}"),
    tersum.ParameterClient.__new__(tersum.ParameterClient),  # as after a failed constructor
]
sys.held = list(sys.modules.values())
"""


class Finalizers(unittest.TestCase):
    def test_objects_that_outlive_the_modules_print_no_error(self):
        command = [sys.executable, "-c", PROGRAM]
        result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertNotIn("Exception ignored", result.stderr)
