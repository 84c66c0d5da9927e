"""The line about a layer whose noise exceeds its gradient, and the rule that it names."""

import os
import re
import tempfile

import pytest
import tersum.torch as tt
import torch
from small_models import Side
from tersum._exchange.noise import noise_by_parameter
from torch import nn

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]


class Three(nn.Module):
    """Every 64th column of each gradient is an outlier. `thin` has too few rows for scales."""

    def __init__(self):
        super().__init__()
        self.tall, self.thin = nn.Linear(256, 256, bias=False), nn.Linear(4096, 2, bias=False)
        self.turned = nn.Parameter(torch.zeros(256, 256).T)  # Its memory has the other order.

    def forward(self, x, y):
        is_outlier = torch.arange(256, device=x.device) % 64 == 5
        x, extreme = (x * torch.where(is_outlier, factor, 1.0) for factor in (3000.0, 3e5))
        outputs = self.tall(x) + x @ self.turned
        return (outputs * y).sum() + (self.thin(extreme.repeat(1, 16)) * y[:, :2]).sum()


def noise_after_steps(rank, kind, rules):
    side, net = Side(rank), Three()
    if kind == "fsdp2":
        net.turned = nn.Parameter(torch.zeros(256, 256), requires_grad=False)
    model = side.ddp(net) if kind == "ddp" else side.shard(net)
    tt.compress(model, "preset:lean", rules)
    with tempfile.TemporaryFile("w+") as lines:
        stderr = os.dup(2)
        os.dup2(lines.fileno(), 2)
        for step in range(12):  # two sweeps
            model.zero_grad()
            model(side.random(step, 64, 256), side.random(step + 99, 64, 256)).backward()
        os.dup2(stderr, 2)
        lines.seek(0)
        return noise_by_parameter(), re.findall(
            r"TERSUM_COMPRESSOR_RULES='(.*)=(.*)'", lines.read()
        )


@pytest.mark.ci(on="gpus")
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_one_line_names_the_harmed_layer_and_a_rule_that_mends_it(job, kind):
    (noise, rules), (_, of_other_rank) = job(noise_after_steps, kind, {}, hosts="ab")
    assert noise.pop("thin.weight") > 1
    assert sorted(noise) == ["tall.weight", "turned"][: 2 if kind == "ddp" else 1]
    assert max(noise.values()) < 0.15
    assert [name for name, _ in rules + of_other_rank] == ["thin.weight"]

    noise, rules = job(noise_after_steps, kind, dict(rules), hosts="ab")[0]
    assert noise["thin.weight"] < 0.05
    assert not rules
