"""No lossy compressor touches the gradients that Opacus has clipped but not yet added noise to."""

import pytest
import rank_processes
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from unchanged import LEAN, LEFT, TAKEN, flat, run

opacus = pytest.importorskip("opacus")
rank_processes.preload("opacus")

SAMPLES = 32
PRIVACY = "differential privacy guarantee"


def network(mode):
    """Returns a model under FSDP2 or DDP, as Opacus's grad_sample_mode needs it."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 256), nn.Linear(256, 10))
    if mode != "ghost_fsdp":
        return nn.parallel.DistributedDataParallel(net)
    mesh = dist.init_device_mesh("cpu", (2,))
    for module in net[0], net[2], net[3], net:
        fully_shard(module, mesh=mesh)
    return net


def made_private(model, mode):
    """Returns the private model, its optimizer and its loss function."""
    made = opacus.PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        data_loader=torch.utils.data.DataLoader(range(100 * SAMPLES), batch_size=2 * SAMPLES),
        criterion=nn.CrossEntropyLoss(),
        noise_multiplier=0.01,
        max_grad_norm=1.0,
        poisson_sampling=False,
        grad_sample_mode=mode,
    )
    return made[0], made[1], made[2] if "ghost" in mode else nn.CrossEntropyLoss()


def train(model, optimizer, criterion):
    for step in range(2):
        torch.manual_seed(2 * step + dist.get_rank())
        inputs = torch.randn(SAMPLES, 64)
        optimizer.zero_grad()
        criterion(model(inputs), inputs[:, :10].argmax(1)).backward()
        optimizer.step()
    return flat(model)


def private_training(rank, mode, warms_up):
    model = network(mode)
    if warms_up:  # The weights stay the same, so that the private steps can be compared exactly.
        train(model, torch.optim.SGD(model.parameters(), 0), nn.CrossEntropyLoss())
    return train(*made_private(model, mode))


@pytest.mark.long(variants=True)
@pytest.mark.parametrize(
    ("mode", "warms_up", "is_skipped"),
    [("ghost_fsdp", False, True), ("ghost_fsdp", True, True), ("hooks", False, False)],
)
def test_private_training_has_its_uncompressed_result(mode, warms_up, is_skipped):
    ours = run(private_training, mode, warms_up, auto=LEAN)
    baseline = run(private_training, mode, warms_up)
    torch.testing.assert_close(ours.results, baseline.results, rtol=0, atol=0)
    assert (LEFT in ours.said and PRIVACY in ours.said) == is_skipped
    assert (TAKEN in ours.said) == (warms_up or not is_skipped)


def refusals(rank):
    from tersum.torch import compress

    for mode, spec in ("ghost_fsdp", LEAN), ("ghost", LEAN), ("hooks", "preset:small"):
        private = made_private(model := network(mode), mode)
        with pytest.raises(ValueError, match=PRIVACY):
            compress(model, spec)
        with pytest.raises(ValueError, match=PRIVACY):
            compress(model, "none", {"*.weight": spec})
        compress(model, "none")
        train(*private)
    for mode in "ghost", "ghost_fsdp":
        compress(model := network(mode), LEAN)
        with pytest.raises(ValueError, match=PRIVACY):
            train(*made_private(model, mode))


def test_compress_refuses_a_lossy_spec_before_and_after_make_private():
    run(refusals)


def with_lossy_sums(rank):
    import tersum.torch  # noqa: F401  It registers the backend.

    dist.init_process_group("tersum")
    for mode in "hooks", "ghost_fsdp":
        model = network(mode)
        before = train(model, torch.optim.SGD(model.parameters(), 0.1), nn.CrossEntropyLoss())
        with pytest.raises(ValueError, match=f"TERSUM_SUM_COMPRESSOR.*{PRIVACY}"):
            train(*made_private(model, mode))
        assert torch.equal(flat(model), before)


def test_a_compressor_for_all_sums_is_refused_before_the_first_private_update():
    run(with_lossy_sums, backend=None, environment={"TERSUM_SUM_COMPRESSOR": LEAN})
