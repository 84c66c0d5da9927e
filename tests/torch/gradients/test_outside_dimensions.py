"""The dimensions of a mesh beside data parallelism decide which parameters have replicas."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tersum.torch import _groups, _replicas
from tersum.torch._gradients.parallel import Outside, dimensions_of
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Partial, Replicate, Shard


def on_a_mesh(rank):
    row, column = {rank.rank, rank.rank ^ 1}, {rank.rank, rank.rank ^ 2}
    for name in "PP", "pipeline", "stage", "dp_replicate", "ddp", "data", "ppo", "tp":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("shard", name))
        for by_root_alone in False, True:
            outside = Outside(column, 2, mesh["shard"], [], by_root_alone)
            assert outside.may_have_replicas == outside.is_opaque == (name in ("ppo", "tp")), name
    assert not Outside(range(4), 4, mesh, [], True).may_have_replicas

    layouts = [
        SimpleNamespace(mesh=mesh, placements=(Shard(0), one))
        for one in (Shard(1), Replicate(), Partial())
    ]
    dimensions = dimensions_of([None, *layouts])
    assert [one.ranks for one in dimensions] == [column, row]
    outside = Outside(column, 2, mesh["shard"], dimensions, True)
    assert outside.may_have_replicas and not outside.is_opaque
    assert [outside.splits(one) for one in (*layouts, None)] == [(row,), (), (), ()]
    along = [[one.ranks for one in outside.replicated_along(its)] for its in (*layouts, None)]
    assert along == [[], [row], [row], [row]]
    assert outside.agree_on(rank.rank // 2) and not outside.agree_on(rank.rank)

    # Rank 0 has run out of inputs, and only rank 3 differs from the others.
    named = {"same": torch.ones(2) * (rank.rank > 0), "odd": torch.ones(2) * (rank.rank == 3)}
    communicator = _groups.backend_of().communicator
    _replicas.require_equal(communicator, {"same": named["same"]}, rank.rank > 0)
    with pytest.raises(RuntimeError, match="odd is not the same on rank 1 and rank 3"):
        _replicas.require_equal(communicator, named, rank.rank > 0)
    dist.barrier()


@pytest.mark.long
def test_replicas_lie_along_dimensions_that_split_neither_data_nor_layers(job):
    job(on_a_mesh, ranks=4, backend="gloo")
