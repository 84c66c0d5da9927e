"""A worker of parameter servers, whose first values are easy to find in a packet."""

import contextlib
import os

import numpy
import tersum
from rank import MARK

first = numpy.frombuffer(MARK * 10_000, "float32").copy()
with contextlib.closing(tersum.ParameterClient({"weights": first}, optimizer="sgd:lr=1")) as client:
    client.push("weights", numpy.zeros_like(first))
    pulled = numpy.empty_like(first)
    client.pull("weights", pulled).wait()
    assert pulled.tobytes() == first.tobytes()
print(f"rank {os.environ['TERSUM_RANK']}: all is well")
