"""All ranks hear of the failure that is the cause, and not of its consequences."""

import os

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _marks, _votes
from tersum.torch._votes import Objection, Voters, Withdrawal


def outcome(rank, codes):
    def fail():
        error = ValueError(codes[rank.rank])
        error.code = codes[rank.rank]
        raise error

    try:
        Voters([dist.group.WORLD]).attempt(fail, fatal=["Mismatch"])
    except (Objection, ValueError) as error:
        return isinstance(error, Objection), str(error)


def outcomes(rank):
    cases = ["PeerLost", "Timeout", "Aborted"], ["Timeout", "Mismatch", "PeerLost"]
    return [outcome(rank, codes) for codes in cases]


def test_a_cause_goes_before_a_consequence_and_a_wrong_setting_before_both():
    expected = [(True, "on rank 1, Timeout"), (False, "on rank 1, Mismatch")]
    assert run_ranks(outcomes, ranks=3, backend="gloo") == [expected] * 3


def after_restarts(me):
    """The store outlives three attempts, of which rank 1's agent has counted none as a restart."""
    store, found = dist.group.WORLD.get_group_store(), []
    for attempt, fails in enumerate([True, False, True]):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(0 if me.rank else attempt)
        for state in _votes._withdrawal, _votes._closed, _votes._counts:
            state.clear()
        _marks.note_start(store, me.rank)
        if fails and me.rank == 1:
            _votes.withdraw(f"attempt {attempt}")
        dist.barrier()
        try:
            found.append(Voters([dist.group.WORLD]).gather(me.rank))
        except Withdrawal as withdrawal:
            found.append(str(withdrawal))
        dist.barrier()
    return found


def test_each_attempt_of_a_job_has_its_own_votes():
    assert run_ranks(after_restarts, backend="gloo") == [["attempt 0", [0, 1], "attempt 2"]] * 2


def votes_beside_a_checkpoint(me):
    """Rank 0's thread for checkpoints has begun a call on Gloo, and that of rank 1 is late."""
    total = torch.ones(3)
    work = dist.all_reduce(total, async_op=True) if me.rank == 0 else None
    ranks = Voters([dist.group.WORLD], me.device).gather(me.rank)
    (work or dist.all_reduce(total, async_op=True)).wait()
    return ranks, total.tolist()


@pytest.mark.ci(on="gpus")
def test_the_vote_on_a_model_on_gpus_leaves_the_groups_gloo_alone(job, device):
    if device != "simgpu":
        pytest.skip("it needs a group with two backends, and a GPU for each rank")
    found = job(votes_beside_a_checkpoint, backend="cpu:gloo,simgpu:simnccl")
    assert found == [([0, 1], [2.0] * 3)] * 2
