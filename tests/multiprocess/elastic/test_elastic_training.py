"""Training on two hosts with a tersum-run --elastic each, whose rank 0 is killed."""

import re
from pathlib import Path

import pytest
from linked_hosts import linked_hosts
from namespaces import PYTHON
from tersum._paths import program

pytestmark = pytest.mark.long

ADDRESSES = ["10.9.0.1:29500", "10.9.0.2:29500"]


@pytest.mark.parametrize("interface", ["horovod", "elastic"])
def test_rank_0_is_replaced_and_gets_the_state_from_the_other_host(interface):
    run = [program("tersum-run"), "-n1", "--elastic", "--restart-delay=0"]
    run += ["--join", ",".join(ADDRESSES), *["--horovod"] * (interface == "horovod")]
    rank = *PYTHON, Path(__file__).with_name("training_rank.py"), interface
    with linked_hosts(2) as hosts:
        jobs = [
            host.start(*run, "--listen", address, "--", *rank, TERSUM_SECRET="of this test")
            for host, address in zip(hosts, ADDRESSES)
        ]
        first, second = (job.end() for job in jobs)
    assert first.count("tersum-run: rank 0") == first.count("was killed by signal 9") == 1, first
    assert "tersum-run:" not in second
    assert re.findall("rank 1 has (.*)", first) == re.findall("rank 0 has (.*)", second) != []
