"""ZeRO 3 with zero_hpz_partition_size, which keeps a second copy of the weights in each host."""

import pytest
import tersum.torch
import torch
from engines import BF16, ENVIRONMENT, Net, engine_of, train
from rank_processes import run_ranks

WIDTH, STEPS, PASSES = 256, 3, 2


def trained(rank, secondary_ranks):
    """Returns the weights and the counters of several ways. DeepSpeed has one hpZ group a job."""
    found = {}
    for spec, weights in (None, ""), ("none", "delta"), ("preset:lean", ""):
        zero = {"zero_hpz_partition_size": secondary_ranks}
        more = {"gradient_accumulation_steps": PASSES, **(BF16 if spec == "preset:lean" else {})}
        engine = engine_of(Net(WIDTH), 3, spec, zero, weights=weights, **more)
        for step in range(STEPS * PASSES):
            engine.backward(engine(1 + 3 * step))  # It uses every layer.
            engine.step()
        counters = {}
        if spec is not None:
            own = tersum.torch._compress.reducer_of(engine)._counters
            counters = {**tersum.torch.statistics(engine), "weights": own.link_dense_weight_bytes}
        found[spec] = train(engine, []), counters
    return found


@pytest.mark.long(but=["aabb-2"])
@pytest.mark.parametrize(("hosts", "secondary_ranks"), [("aabb", 2), ("abab", 2)])
def test_it_gives_the_plain_weights_and_compresses_what_crosses_hosts(hosts, secondary_ranks):
    options = {"hosts": hosts, "backend": "gloo", "environment": ENVIRONMENT}
    ranks = run_ranks(trained, secondary_ranks, **options)
    for found in ranks:
        torch.testing.assert_close(found["none"][0], found[None][0], rtol=0, atol=1e-4)

    def total(spec, name):
        return sum(found[spec][1][name] for found in ranks)

    weights = total("preset:lean", "weights")
    gradients = total("preset:lean", "link_sent_bytes") - weights
    assert gradients <= (total("preset:lean", "link_dense_bytes") - weights) / 5
    # Two hosts send so many bytes in a ring over four ranks for each all-gather of all weights.
    ring = 2 * 3 / 4 * 2 * sum(one.numel() for one in Net(WIDTH).parameters())
    assert (weights < 1.1 * (STEPS + 1) * ring) == (hosts == "aabb")
