"""A model that an adapter has set up is trained again, with a new optimizer."""

import pytest
import torch
from tersum.torch._attach import attach, attachment_of
from tersum.torch._attach.policy import Options
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long


def train_twice(rank):
    for options in Options.of(sync="local:steps=2"), Options.of("none", overlap=True):
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        nn.init.zeros_(model.module.weight)
        attachments = []
        for rate in 1, 10:
            optimizer = torch.optim.SGD(model.parameters(), lr=rate)
            attachments.append(attach(model, [optimizer], options))
            assert hasattr(optimizer, "overlap") == options.overlap
            for _ in range(2):
                optimizer.zero_grad()
                model(torch.tensor([1.0 + rank.rank])).backward()
                optimizer.step()
            assert model.module.weight.item() == (-3 if rate == 1 else -33)
        assert attachments == [attachment_of(model)] * 2
        with pytest.raises(ValueError, match="the model already uses"):
            attach(model, [optimizer], Options.of("fp16"))
        attachments[0].close()
        assert attachment_of(model) is None


def test_the_new_optimizer_is_synchronised_or_overlapped_as_the_first_was(job):
    job(train_twice, backend="gloo")
