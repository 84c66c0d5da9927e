"""What the tests of variables and plug-ins share."""

import json
import os
import subprocess
import sys

from compatibility.compatibility_support import BUILD, run

TOOLS = BUILD / "src/tools"
PLUGIN = BUILD / "tests/perf/libthreshold.so"  # It has the method `above`.
QUICK_START = BUILD / "examples/quick_start"

# Prints whether an exchange of arrays has sent fewer bytes than a dense one, and the average.
EXCHANGE = """
import array, ast, sys, tersum
with tersum.Communicator() as world:
    values = array.array("f", [0.0] * 4095 + [2.0 + 2 * world.rank])
    exchange = tersum.GradientExchange(world, {"w": values}, **ast.literal_eval(sys.argv[1]))
    exchange.submit("w", values)
    exchange.wait()
    exchange.commit()
    counts = exchange.statistics()
    print("compressed" if counts["sent_bytes"] < counts["dense_bytes"] else "dense", values[-1])
"""

HOROVOD = """
import sys, torch
import horovod.torch as hvd
hvd.init()
model = torch.nn.Linear(256, 256)
hvd.broadcast_parameters(model.state_dict(), 0)
plain = torch.optim.SGD(model.parameters(), lr=0.1)
compression = getattr(hvd.Compression, sys.argv[1])
optimizer = hvd.DistributedOptimizer(plain, model.named_parameters(), compression)
for _ in range(3):
    optimizer.zero_grad()
    model(torch.randn(4, 256)).square().mean().backward()
    optimizer.step()
counts = optimizer.statistics()
print("compressed" if counts["sent_bytes"] < counts["dense_bytes"] else "dense")
"""


def with_prefix(variables):
    return {f"TERSUM_{name}": str(value) for name, value in variables.items()}


def info(**variables):
    """Returns the exit status and the document of tersum-info. Names lack their TERSUM_."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("TERSUM_")}
    done = subprocess.run(
        [TOOLS / "tersum-info", "--json"],
        env={**others, **with_prefix(variables)},
        capture_output=True,
        timeout=120,
        check=False,
    )
    return done.returncode, json.loads(done.stdout)


def values_of(document):
    rows = document["settings"] + document["python_variables"]
    return {row["variable"].removeprefix("TERSUM_"): row["value"] for row in rows}


def exchange(options=None, **variables):
    """Returns the output of two ranks that exchange an array from Python."""
    words = sys.executable, "-c", EXCHANGE, repr(options or {})
    return run(*words, ranks=2, **with_prefix(variables)).stdout


def horovod(compression="none", **variables):
    """Returns the output of two ranks that train with Horovod's interface."""
    words = "-n", 2, "--horovod", "--", sys.executable, "-c", HOROVOD, compression
    return run(TOOLS / "tersum-run", *words, **with_prefix(variables)).stdout
