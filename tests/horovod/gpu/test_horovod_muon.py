"""What presets stand for in a DistributedOptimizer of Muon."""

import torch
from horovod_support import Given, distributed, run, train


class OthersMuon(torch.optim.SGD):
    """Stands for a third party's class."""


def presets_follow_muon(rank):
    def trained(spec, make):
        model = Given(rank.device)
        return train(model, distributed(model, spec, make), rank.rank, range(2))

    wide, narrow = (trained(spec, OthersMuon) for spec in ("preset:muon", "lean:bits=4"))
    assert torch.equal(trained("preset:lean", OthersMuon), wide)
    assert torch.equal(trained("preset:lean", torch.optim.SGD), narrow)
    assert not torch.equal(wide, narrow)


def test_a_preset_sends_8_bits_for_muon_and_a_spec_stays(job):
    run(job, presets_follow_muon)
