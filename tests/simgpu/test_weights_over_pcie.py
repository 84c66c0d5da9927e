"""How all-gathers of weights="delta" cross PCIe, and what the check of an early one launches."""

import sys
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from tersum.torch._counters import Counters, Hosts
from tersum.torch._weights.ahead import Ahead
from tersum.torch._weights.delta import Deltas
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

TILE = 2048  # weights
SCATTERED = slice(0, None, 2 * TILE)  # a weight of every second tile


def counted(work):
    torch.simgpu.synchronize()
    before = torch.simgpu.ledger()
    work()
    torch.simgpu.synchronize()
    return type(before)(*(new - old for new, old in zip(torch.simgpu.ledger(), before)))


class Weights:
    """The bf16 parts of all ranks, which every rank can compute."""

    def __init__(self, rank, count, spec="delta"):
        self.rank, self.draws = rank, torch.Generator().manual_seed(0)
        self.values = 0.02 * torch.randn(rank.size, count, generator=self.draws)
        self.deltas = Deltas(dist.group.WORLD, Hosts(), Counters(), {}, rank.device, spec)

    def gather(self, update=0.0, part=slice(None)):
        """Moves this part of each rank's weights, checks an all-gather, and returns its counts."""
        moved = self.values[:, part]
        moved += update * torch.randn(moved.shape, generator=self.draws)
        right = self.values.bfloat16()
        own = right[self.rank.rank].to(self.rank.device)
        output = own.new_empty(right.shape)
        counts = counted(lambda: self.deltas.all_gather("w", output, own).wait())
        assert torch.equal(output.cpu().view(torch.int16), right.view(torch.int16))
        return counts


def pinned_share(rank):
    count = 300 * TILE
    weights, share = Weights(rank, count), 2 * 2 * count
    # The least that crosses PCIe beside the link's bytes, in shares.
    for update, part, least in (
        (0.0, slice(None), 1.0),  # The first call writes the share.
        (0.0, slice(None), 0.5),
        (1e-5, slice(None), 2.0),
        (1e-3, slice(None), 2.0),
        (1e-4, slice(30 * TILE, 60 * TILE), 0.5 + 1.5 / 10),  # as the adapters of LoRA do
        (1.0, SCATTERED, 0.5 + 1.5 / 2),
    ):
        before = weights.deltas.statistics()["link_sent_bytes"]
        counts = weights.gather(update, part)
        link = 2 * (weights.deltas.statistics()["link_sent_bytes"] - before)
        total = counts.to_device + counts.to_host
        found = (total - link) / share, counts.kernels_from_host / total
        print(f"update {update}: %.4f shares, of which kernels read %.4f" % found, file=sys.stderr)
        assert least - 0.002 < found[0] <= least + 0.01, (update, counts)
        # Kernels read the own part's scattered tiles, which are a quarter of the share.
        assert found[1] <= 0.01 + (part is SCATTERED) * 0.25 / least, (update, counts)
        # Each part's old weights come and its new ones go back, and one copy brings all codes.
        assert counts.copies <= 5, (update, counts)
        assert counts.narrow_stores_to_host == 0, (update, counts)
    weights.deltas.close()


def test_copy_engines_move_a_pinned_share_and_only_its_changed_tiles(job):
    job(pinned_share, hosts="ab", backend="simnccl", environment={"SIMGPU_LAG_US": "0"})


def model_with_an_embedding(rank):
    embedding, layers = Weights(rank, 256 * TILE), Weights(rank, 4 * 256 * TILE)
    embedding.gather(), layers.gather()
    step = embedding.gather(1.0, SCATTERED), layers.gather(1e-5)
    total = sum(counts.to_device + counts.to_host for counts in step)
    assert sum(counts.kernels_from_host for counts in step) <= 0.05 * total, step
    embedding.deltas.close(), layers.deltas.close()


def test_kernels_read_a_twentieth_at_most_if_a_fifth_of_the_model_has_scattered_changes(job):
    environment = {"SIMGPU_LAG_US": "0"}
    job(model_with_an_embedding, hosts="ab", backend="simnccl", environment=environment)


def misaligned_parts(rank):
    for spec in "delta", "delta:share=gpu":
        weights = Weights(rank, 40 * TILE + 1, spec)
        for update, part in (0.0, slice(0)), (1e-4, slice(None)), (0.0, slice(0)), (9.0, slice(9)):
            counts = weights.gather(update, part)
            assert counts.between_devices == 0 and counts.to_device > 0
            assert counts.narrow_stores_to_host == 0, (spec, update, counts)
            if spec == "delta":
                assert counts.kernels_from_host <= 0.01 * (counts.to_device + counts.to_host)
        # Kernels write scattered tiles into the share themselves. Its last one has a single weight.
        counts = weights.gather(1.0, SCATTERED)
        assert counts.narrow_stores_to_host <= 2 * rank.size, (spec, counts)
        assert weights.deltas.statistics()["mended_pieces"] == 0
        weights.deltas.close()


@pytest.mark.long(only=["aab-0"])
@pytest.mark.parametrize(("hosts", "ipc"), [("aab", 1), ("aab", 0), ("aaaabbbbcccc", 1)])
def test_misaligned_parts_cross_pcie_in_whole_rows_without_peer_access(job, hosts, ipc):
    environment = {"SIMGPU_DEVICES": "4", "SIMGPU_PEER_ACCESS": "0", "SIMGPU_LAG_US": "0"}
    environment["SIMGPU_IPC"] = str(ipc)
    job(misaligned_parts, hosts=hosts, backend="simnccl", environment=environment, timeout=300)


class Layer(nn.Module):
    def __init__(self, matrices, width):
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(8, width) for _ in range(matrices))

    def forward(self, x):
        return x + self.weights[0].sum()


def sharded(rank, kind, layers):
    model = nn.Sequential(*layers).to(rank.device)
    if kind == "fsdp1":
        return fsdp.FullyShardedDataParallel(
            model,
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([Layer]),
            mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
            device_id=rank.device,
        )
    mesh = init_device_mesh(rank.device.type, (rank.size,))
    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16 if kind == "fsdp2" else None)
    for module in *layers, model:
        fsdp.fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def checks_of_layers(rank, kind):
    model = sharded(rank, kind, [Layer(*one) for one in ((1, 8), (1, 8), (70, 9), (2, 70_000))])
    reducer = tersum.torch.compress(model, "none", weights="delta")
    decide, found = Ahead._decide, []

    def counted_check(ahead, weights, verdict, meanwhile=None):
        for guess in ahead._guesses:  # Their own kernels do not count.
            guess.work.wait()
        works = []
        with mock.patch.object(ahead, "_following", return_value=None):
            found.append(counted(lambda: works.append(decide(ahead, weights, verdict))))
        assert works[0] is not None
        if meanwhile is not None:
            meanwhile()
        return works[0]

    with torch.no_grad(), mock.patch.object(Ahead, "_decide", counted_check):
        for _ in range(2):
            model(torch.ones(1, device=rank.device))
    assert [(one.launches, one.copies) for one in found] == 3 * [(1, 0)], kind
    assert all(one.waits == 1 for one in found), found  # That is the wait of counted().
    reducer.close()


def checks_of_all_kinds(rank):
    for kind in "fsdp2", "fsdp2 without a cast", "fsdp1":
        checks_of_layers(rank, kind)


@pytest.mark.filterwarnings("ignore:::torch")
def test_one_kernel_checks_a_layer_of_any_size(job):
    job(checks_of_all_kinds, hosts="ab", backend="simnccl", environment={"SIMGPU_LAG_US": "0"})
