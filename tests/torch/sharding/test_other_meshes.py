"""The state of a sharded model: the same bits on the same mesh, and nothing lost on another."""

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from meshes import Net, Sums, add_up, exact, mesh_of, shard, train
from places import STORED
from small_models import pickled, sgd
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long(variants=True)]

TOPK = "topk:ratio=0.25+ef"
ZEROS = [torch.zeros(1)] * 10


def same_mesh(rank, folder):
    def start():
        model = shard(Net().to(rank.device), mesh_of(rank.device.type, (2, 2)))
        model.with_extra = False
        tt.compress(model, "preset:small")
        return model

    old = start()
    train(old, sgd(old), range(2))
    weights = {name: one.clone() for name, one in old.state_dict().items()}
    own, everything = pickled(tt.state_dict(old)), pickled(tt.state_dict(old, all_ranks=True))
    dcp.save({"tersum": own}, checkpoint_id=folder)
    right = train(old, sgd(old), range(2, 4))
    for state in own, everything, "dcp", None:
        new = start()
        new.load_state_dict(weights)
        if state == "dcp":
            offered = {"tersum": tt.state_dict(new)}
            dcp.load(offered, checkpoint_id=folder)
            tt.load_state_dict(new, offered["tersum"])
        elif state is not None:
            tt.load_state_dict(new, state)
        assert torch.equal(train(new, sgd(new), range(2, 4)), right) == (state is not None)


@pytest.mark.parametrize("hosts", ["aabb", "abcd"])
def test_hsdp_goes_on_with_the_same_bits(job, hosts, tmp_path):
    job(same_mesh, str(tmp_path), hosts=hosts)


def start(rank, shape, habit="", spec=TOPK):
    options = {}
    if habit == "columns":
        options["shard_placement_fn"] = lambda _: Shard(1)
    if habit == "float16":
        options["mp_policy"] = MixedPrecisionPolicy(reduce_dtype=torch.float16)
    if habit == "computes in float16":  # From PyTorch 2.15 on, FSDP reduces this in float32.
        options["mp_policy"] = MixedPrecisionPolicy(torch.float16)
    model = fully_shard(Sums().to(rank.device), mesh=mesh_of(rank.device.type, shape), **options)
    if habit == "sums":
        model.set_force_sum_reduction_for_comms(True)
    model.b.requires_grad_(habit != "unfrozen")
    tt.compress(model, "sign+ef" if habit == "signs" else spec)
    model.b.requires_grad_(True)
    return model


def still_owed(ranks, weights):
    """After the steps of save()."""
    first, second = (sum(exact(step, r) for r in range(ranks)).flatten() / ranks for step in (0, 1))
    return -torch.cat([first + second, 2 * first]) - weights


def save(rank, shape, habits):
    saved = []
    for habit in habits:
        model = start(rank, shape, habit)
        add_up(model, [exact(0, rank.rank)])
        weights = add_up(model, [exact(1, rank.rank)], with_b=False)
        saved.append((tt.state_dict(model, all_ranks=True), still_owed(rank.size, weights)))
    return saved


def resume(rank, shape, habits, saved):
    for habit, (state, owed) in zip(habits, saved):
        assert owed.abs().mean() > 0.05
        model = start(rank, shape, habit.replace("signs", ""))
        add_up(model, [exact(5, rank.rank)])  # leaves residuals, which the state replaces
        tt.load_state_dict(model, state)
        model(torch.tensor(float("nan"), device=rank.device)).backward()  # a skipped step
        again, model = pickled(tt.state_dict(model)), start(rank, shape, habit.replace("signs", ""))
        tt.load_state_dict(model, again)
        add_up(model, ZEROS[:1], with_b=False)
        limit = 5e-3 if "float16" in habit else 1e-5
        torch.testing.assert_close(add_up(model, ZEROS), owed, rtol=0, atol=limit, msg=habit)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "old_hosts", "new", "new_hosts"),
    [
        ((3,), "abc", (2,), "ab"),
        ((2,), "ab", (2, 2), "aabb"),
        ((2, 2), "abcd", (3, 1), "abc"),
        ((2, 2), "aabb", (1,), "a"),
    ],
)
def test_another_mesh_delivers_all_that_was_owed(job, old, old_hosts, new, new_hosts):
    habits = ["", "columns", "float16", "computes in float16", "sums", "unfrozen", "signs"]
    saved = job(save, old, habits, hosts=old_hosts)[0]
    job(resume, new, habits, saved, hosts=new_hosts)


def of_last_release(rank, folder):
    """Its reduce-scatter had the residuals, which now go into the all-reduce."""
    saved = torch.load(STORED / "sharding/hsdp-4c092c3.pt")
    states, owed = saved["states"], still_owed(4, saved["weights"])
    dcp.save({"tersum": states[rank.rank]}, checkpoint_id=folder)
    entries = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata
    everything = {
        key: torch.empty(entry.size, dtype=entry.properties.dtype)
        for key, entry in entries.items()
        if key.startswith("tersum.")
    }
    dcp.load(everything, checkpoint_id=folder)
    for shape in (2, 2), (4,):
        for state in states[rank.rank], states[::-1], everything:
            model = start(rank, shape)
            tt.load_state_dict(model, state)
            torch.testing.assert_close(add_up(model, ZEROS), owed)


def test_hsdp_states_of_the_last_release_load(job, tmp_path):
    job(of_last_release, str(tmp_path), hosts="aabb")


def wrong_states(rank):
    model = start(rank, (2, 2))
    add_up(model, [exact(0, rank.rank)])
    states = [None] * 4
    dist.all_gather_object(states, tt.state_dict(model))
    with pytest.raises(ValueError, match="each rank loads its own"):
        tt.load_state_dict(model, states[rank.rank ^ 1])
    other = start(rank, (4,))
    for state in states[:2], states[:3], states[0]:
        with pytest.raises(ValueError, match="all_ranks=True"):
            tt.load_state_dict(other, state)
    states[2]["exchange"]["rank 2 of 4"][":replicas"][200] ^= 1
    with pytest.raises(dist.DistBackendError, match="damaged"):
        tt.load_state_dict(other, states)


def test_states_that_lack_a_rank_or_are_damaged_are_refused(job):
    job(wrong_states, hosts="aabb")
