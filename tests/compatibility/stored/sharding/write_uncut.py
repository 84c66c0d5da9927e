"""This writes uncut-8793d78.pt.xz, with the package of that commit and tests/harness on the path.

That release compressed all gradients of a module as one vector.
"""

import lzma
from pathlib import Path

import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import add_up, exact, sharded_sums
from rank_processes import run_ranks

JOBS = [("fsdp", "aabb"), ("hsdp", "abcd"), ("tensor parallel", "aabb")]


def save(rank, kind):
    model, place = sharded_sums(kind)
    tt.compress(model, "topk:ratio=0.25+ef")
    add_up(model, [exact(0, place)])
    weights = add_up(model, [exact(1, place)], with_b=False)
    everyone = [None] * 4
    dist.all_gather_object(everyone, weights)
    return {"state": tt.state_dict(model), "weights": sum(everyone) / 4}


if __name__ == "__main__":
    saved = {}
    for kind, hosts in JOBS:
        ranks = run_ranks(save, kind, hosts=hosts)
        saved[kind] = {"states": [one["state"] for one in ranks], "weights": ranks[0]["weights"]}
    with lzma.open(Path(__file__).with_name("uncut-8793d78.pt.xz"), "wb") as file:
        torch.save(saved, file)
