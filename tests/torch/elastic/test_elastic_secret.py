"""An elastic job that others can join needs TERSUM_SECRET."""

import pytest
import tersum
import tersum.torch as tt
import torch
from ports import free_port
from tersum._elastic import ElasticJob
from torch import nn
from torch.nn.parallel import DistributedDataParallel

REMEDY = r"needs TERSUM_SECRET.*export TERSUM_SECRET=\$\(openssl rand"
WITHOUT = {"TERSUM_SECRET": ""}


def elastic(model, **where):
    optimizer = torch.optim.SGD(model.parameters(), 1)
    return tt.elastic(model, optimizer, **where), optimizer


def refused(_, address):
    for where in {"listen": address}, {"join": address}:
        for model in nn.Linear(2, 2), DistributedDataParallel(nn.Linear(2, 2)):
            with pytest.raises(ValueError, match=REMEDY):
                elastic(model, **where)
    with pytest.raises(ValueError, match=REMEDY):  # the launcher's other rank would have to join
        elastic(nn.Linear(2, 2))


def test_no_rank_listens_or_joins_without_a_secret(job):
    job(refused, f"127.0.0.1:{free_port()}", backend="gloo", environment=WITHOUT)


def closed(_):
    model = DistributedDataParallel(nn.Linear(2, 2))
    member, optimizer = elastic(model)
    for _step in member.steps(2):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    for guess in "default", "a guess":  # the first is the key of a job without a secret
        other = ElasticJob(None, None, join=member.address, secret=guess)
        other.add_exchange({"(one)": ((1,), 0)})
        with pytest.raises(tersum.Error, match="wrong secret"):
            other.begin_step()
    torch.distributed.barrier()
    member.close()


def test_a_single_process_group_needs_no_secret_and_admits_nobody(job):
    job(closed, backend="gloo", environment=WITHOUT)
