"""All ranks hear of the failure that is the cause, and not of its consequences."""

import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch._votes import Objection, Voters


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
