"""Rules name parameters in every kind of model, and residuals outlive the cuts that they bring."""

import logging
import lzma

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import Net, add_up, exact, loss_of, mesh_of, shard, sharded_sums
from places import STORED
from small_models import pickled
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long(on="gpus")

LEAN, TOPK = "preset:lean", "topk:ratio=0.25+ef"
WEIGHTS = {"extra.weight", "first.weight", "second.weight"}  # the others are too small to compress


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []
        logging.getLogger("tersum.torch").addHandler(self)

    def emit(self, record):
        self.lines.append(record.getMessage())


def gradients(rank, kind, *choice):
    net = Net().to(rank.device)
    net.last.bias.requires_grad_(False)
    named = {name: one for name, one in net.named_parameters() if name in WEIGHTS}
    net.second = checkpoint_wrapper(net.second)
    if kind == "ddp":
        model = DistributedDataParallel(net)
    elif kind == "fsdp1":
        options = {"device_id": rank.device, "use_orig_params": True}
        net.first = FullyShardedDataParallel(net.first, **options)
        model = FullyShardedDataParallel(net, **options)
    else:
        model = shard(net, mesh_of(rank.device.type, (2,) if kind == "fsdp" else (2, 1)))
        named = {name: net.get_parameter(name) for name in WEIGHTS}
    tt.compress(model, *choice)
    loss_of(model, 0).backward()
    found = {name: getattr(p.grad, "_local_tensor", p.grad) for name, p in named.items()}
    return {name: torch.zeros(0) if one is None else one.cpu() for name, one in found.items()}


def exact_ones(rank, kind, right, rules):
    found = gradients(rank, kind, LEAN, rules)
    are_equal = torch.tensor([torch.equal(found[name], right[name]) for name in sorted(WEIGHTS)])
    everyone = [None] * rank.size
    dist.all_gather_object(everyone, are_equal)
    return {name for name, flag in zip(sorted(WEIGHTS), torch.stack(everyone).all(0)) if flag}


def rules_by_name(rank):
    said = Lines().lines
    for kind in "ddp", "fsdp1", "fsdp", "hsdp":
        right = gradients(rank, kind, "none")
        cases = [
            ({"extra.weight": "none", "last.bias": "none"}, {"extra.weight"}),
            ({"second.weight": "none"}, {"second.weight"}),
            ({"first.*": LEAN, "*.weight": "none"}, WEIGHTS - {"first.weight"}),
        ]
        if kind in ("fsdp", "hsdp"):
            cases += [({one: "none"}, {"first.weight"}) for one in ("first", "first*", "first[?]")]
            cases += [({"root*": "none"}, {"extra.weight"})]
        for rules, expected in cases:
            assert exact_ones(rank, kind, right, rules) == expected, (kind, rules)
        assert not said, kind
        assert exact_ones(rank, kind, right, {"frist.weight": "none"}) == set()
        assert len(said) == (rank.rank == 0), kind
        assert all("'frist.weight=none' matches no parameter" in line for line in said)
        assert all("did you mean 'first.weight'" in line for line in said)
        said.clear()
        for rules, words in ({"first.weight": "nnoe"}, "nnoe"), ({"": "none"}, "name=compressor"):
            with pytest.raises(ValueError, match=words):
                gradients(rank, kind, LEAN, rules)


@pytest.mark.everyday
def test_rules_name_parameters_and_are_reported_once(job, capfd):
    job(rules_by_name, hosts="ab")
    assert "matches no gradient" not in capfd.readouterr().err


def uncut(rank):
    """A rule that holds for a whole module leaves it one vector for each shard."""
    results = []
    for choice in [TOPK], [LEAN, {"*.weight": TOPK, "*.bias": TOPK}], [LEAN, {"*": TOPK}]:
        model = shard(Net().to(rank.device), mesh_of(rank.device.type, (2,)))
        assert len(tt.compress(model, *choice)._source.exchanges()) == 3
        loss_of(model, 0).backward()
        results.append(torch.cat([p.grad.to_local().cpu().flatten() for p in model.parameters()]))
    assert all(torch.equal(one, results[0]) for one in results)


def test_a_module_is_cut_only_where_the_rule_changes(job):
    job(uncut)


def start(kind, rules=None):
    model, place = sharded_sums(kind)
    tt.compress(model, TOPK, rules)
    return model, place


def assert_delivers(model, kind, weights):
    """All that two steps had left over, which gave `weights`, arrives in the next ones."""
    ranks = range(2 if kind == "tensor parallel" else 4)
    first, second = (sum(exact(step, r) for r in ranks).flatten() / len(ranks) for step in (0, 1))
    owed = -torch.cat([first + second, 2 * first]) - weights
    assert owed.abs().mean() > 0.05
    arrived, everyone = add_up(model, [torch.zeros(1)] * 10), [None] * 4
    torch.testing.assert_close(arrived, owed, rtol=0, atol=1e-5)
    dist.all_gather_object(everyone, arrived)
    assert all(torch.equal(one, arrived) for one in everyone)


def other_cuts(rank, kind):
    with lzma.open(STORED / "sharding/uncut-8793d78.pt.xz") as file:
        old = torch.load(file)[kind]
    for rules in None, {"b": "none"}, {"b": "topk:ratio=0.5+ef"}, {"?": "none"}:
        for state in old["states"][rank.rank], old["states"]:
            model, _ = start(kind, rules)
            tt.load_state_dict(model, state)
            assert tt._compress.reducer_of(model).step > 0
            assert_delivers(model, kind, old["weights"])
    rules = {"b": "topk:ratio=0.3+ef"}
    model, place = start(kind, rules)
    add_up(model, [exact(0, place)])
    weights = add_up(model, [exact(1, place)], with_b=False)
    state, again = pickled(tt.state_dict(model)), start(kind, rules)[0]
    tt.load_state_dict(again, state)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.zero_()
    assert torch.equal(*(add_up(one, [exact(2, place)]) for one in (model, again)))
    model, _ = start(kind)
    tt.load_state_dict(model, state)
    assert_delivers(model, kind, weights)


@pytest.mark.long(but=["fsdp-aabb"])
@pytest.mark.parametrize(
    ("kind", "hosts"), [("fsdp", "aabb"), ("hsdp", "abcd"), ("tensor parallel", "aabb")]
)
def test_residuals_of_other_cuts_load_whole(job, kind, hosts):
    job(other_cuts, kind, hosts=hosts, device="cpu")
