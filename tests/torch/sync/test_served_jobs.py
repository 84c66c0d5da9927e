"""parameter_server() with a tersum-server: missing gradients, and jobs that reuse a state file."""

import contextlib
import os
import subprocess
import sys

import pytest
import tersum
import tersum.torch as tt
import torch
from tersum._paths import program
from torch import nn

pytestmark = pytest.mark.long

SECRET = {"TERSUM_SECRET": "of this test"}
OPTIMIZERS = {
    "sgd:lr=0.1,momentum=0.5,decay=0.3": lambda p: torch.optim.SGD(p, 0.1, 0.5, weight_decay=0.3),
    "adam:lr=0.1,decay=0.3": lambda p: torch.optim.AdamW(p, 0.1, weight_decay=0.3),
}


@contextlib.contextmanager
def server(*options):
    """Yields the variables of its workers."""
    command, variables = [program("tersum-server"), *options], {**os.environ, **SECRET}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield {"TERSUM_SERVERS": process.stdout.readline().strip(), **SECRET}
        finally:
            process.terminate()


def train(me, spec, size, staleness):
    """`b` has no gradient in steps 1 and 2, and only the last rank's in step 3. `c` has none."""
    model = nn.ParameterDict({name: nn.Parameter(torch.arange(1.0, 4)) for name in "abc"})
    if me:
        optimizer = tt.parameter_server(model, spec, staleness)
    else:
        optimizer = OPTIMIZERS[spec](model.parameters())
    for step in range(6):
        optimizer.zero_grad()
        for rank in [me.rank] if me else range(size):
            uses_b = step not in (1, 2, 3) or (step, rank) == (3, size - 1)
            loss = sum((model[name] * (1 + rank)).sin().sum() for name in "ab"[: 1 + uses_b])
            (loss if me else loss / size).backward()
        optimizer.step()
    if me:
        assert optimizer.version == 4  # that of `b`
        optimizer.close()
    return model.state_dict()


@pytest.mark.parametrize("spec", OPTIMIZERS)
@pytest.mark.parametrize(("size", "staleness"), [(2, 0), (1, 2)])
def test_a_parameter_without_a_gradient_stays_as_in_pytorch(job, spec, size, staleness):
    with server() as variables:
        results = job(train, spec, size, staleness, ranks=size, backend=None, environment=variables)
    for result in results:
        torch.testing.assert_close(result, train(None, spec, size, staleness))


def one_step(_, first):
    model = nn.ParameterList([torch.full((9,), first, dtype=torch.bfloat16)])
    try:
        optimizer = tt.parameter_server(model, "sgd:lr=0.1")
    except tersum.Error as error:
        return str(error)
    model[0].sum().backward()
    optimizer.step()
    optimizer.close()
    return model[0][0].item()


@pytest.mark.ci
def test_a_finished_job_goes_on_only_from_its_last_weights(job, tmp_path):
    def run(first):
        with server("--state", tmp_path / "state") as variables:
            return job(one_step, first, backend=None, environment=variables, timeout=60)

    last, _ = run(1.0)
    for first in (5.0, 1.0):  # A seeded script has the same first weights again.
        assert all("a finished job" in one and "new state file" in one for one in run(first))
    assert run(last) == [pytest.approx(0.8, abs=0.004)] * 2


CRASHES = """
import array, sys, tersum
values = array.array("f", [float(sys.argv[1])])
client = tersum.ParameterClient({"w": values}, "add")
try:
    client.push("w", array.array("f", [1]))
    print(client.pull("w", values).wait()[0])
    raise KeyError
finally:
    if sys.argv[2] == "closes":
        client.close()
"""


@pytest.mark.parametrize("how", ["closes", "exits"])
def test_a_job_that_an_exception_has_ended_resumes_with_any_first_weights(tmp_path, how):
    def run(first):
        with server("--state", tmp_path / "state") as variables:
            command, variables = [sys.executable, "-c", CRASHES, first, how], os.environ | variables
            return subprocess.run(command, env=variables, capture_output=True, check=False).stdout

    assert [run("10"), run("50")] == [b"11.0\n", b"12.0\n"]
