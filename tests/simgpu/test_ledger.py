"""What a sharded step may cost, by the counts of bench/torch/ledger.py."""

import functools
import importlib.util
import sys
from pathlib import Path
from unittest import mock

import pytest
import tersum.torch
import torch
from tersum._tensors import add_rounded
from tersum.torch._frameworks.zero.partitioned import Partitioned

sys.path.append(str(Path(__file__).parents[2] / "bench/torch"))
from ledger_rank import Setup, in_shares, measure, pcie  # noqa: E402

WIDTH = 256
# In shares: the least PCIe for an unchanged gather and for a changed one, beside the link's bytes.
# On two hosts, half of a pinned share is the rank's own, and is read only where it has changed.
FLOORS = {"delta": (0.5, 2.0), "delta-gpu": (0.0, 0.0)}
FSDP, ZERO = ["fsdp2", "fsdp1"], ["zero1", "zero2", "zero3"]


def run(job, function, gpus, *arguments, **variables):
    if set(ZERO) & set(arguments[0] if arguments else ()) and not importlib.util.find_spec(
        "deepspeed"
    ):
        pytest.skip("needs DeepSpeed")
    environment = {
        "SIMGPU_DEVICES": str(gpus),
        "SIMGPU_LAG_US": "0",
        "LOCAL_RANK": "0",
        **variables,
    }
    hosts = "a" * gpus + "b" * gpus
    return job(
        function, *arguments, hosts=hosts, backend="simnccl", environment=environment, timeout=600
    )


def known_amounts(rank):
    own = torch.ones(1000, dtype=torch.uint8)
    torch.zeros(1, device=rank.device).item()
    before = torch.simgpu.ledger(reset_peaks=True)
    there = own.to(rank.device)
    there[:300].cpu()
    torch.empty(1 << 20, dtype=torch.uint8, pin_memory=True)
    there[:70].to(torch.device("simgpu", 1 - rank.device.index))
    torch.simgpu.synchronize()
    after = torch.simgpu.ledger()
    assert after.to_device - before.to_device == 1000
    assert after.to_host - before.to_host == 300
    assert after.between_devices - before.between_devices == 70
    assert after.pinned_peak - before.pinned == 1 << 20
    assert after.device_peak - before.device >= 1000
    assert (before.contexts, after.contexts) == (1, 2)
    assert after.waits - before.waits >= 3
    there.neg_().neg_()
    torch.simgpu.synchronize()
    assert torch.simgpu.ledger().launches - after.launches == 2


def test_the_ledger_counts_known_amounts(job):
    job(known_amounts, ranks=1, backend=None, environment={"SIMGPU_DEVICES": "2"})


def weights_in_shares(rank, entries):
    gpus = rank.size // 2
    for entry in entries:
        setup = Setup(entry, "lean", 2, WIDTH * (2 if gpus == 4 else 1))
        dense = measure(setup, rank.device)
        share = setup.model_bytes / gpus
        for way, (unchanged, changed) in FLOORS.items():
            counts = measure(setup._replace(way=way), rank.device)
            found, step = in_shares(counts, dense, setup, gpus), counts["changed"]
            what = entry, way, found, step
            # The lower bounds show that the simulation sees what the kernels move.
            assert unchanged < found["unchanged"] <= unchanged + 0.01, what
            assert changed + 0.01 < found["changed"] <= changed + 0.05, what
            assert found["cpu"] == 0, what
            assert step["contexts"] == 1, what
            inside = step["between_devices"] - dense["changed"]["between_devices"]
            assert inside == pytest.approx(step["gathered"] * (gpus - 1) / gpus, abs=0.02 * share)
            assert step["waits"] <= dense["changed"]["waits"] + 1, what
        lora = setup._replace(way="delta", lora=True, width=512)
        step = measure(lora, rank.device, is_short=True)["changed"]
        assert step["cpu_bytes"] == 0, entry
        if entry not in ("zero1", "zero2"):  # These gather only the adapters.
            assert 0.5 < pcie(step) / (step["gathered"] / gpus) <= 0.6, (entry, step)


@pytest.mark.long(only=["*-2x1", "*-2x4"])
@pytest.mark.parametrize("gpus", [1, 2, 4], ids=["2x1", "2x2", "2x4"])
@pytest.mark.parametrize("entries", [FSDP, ZERO], ids=["fsdp", "zero"])
def test_weights_cross_pcie_and_the_cpu_as_little_as_promised(job, entries, gpus):
    run(job, weights_in_shares, gpus, entries)


def memory_beside_the_share(rank, entries):
    gpus = rank.size // 2
    # ZeRO 2's waiting payloads do grow with the model. test_zero_window.py holds their bound.
    Partitioned._lets_payloads_wait = lambda _: False
    measure(Setup(entries[0], "delta", 1, WIDTH), rank.device, is_short=True)  # makes the outboxes
    # On eight ranks, ZeRO needs more than 4 layers to bring the pools for gradients to their bound.
    small, large = (12, 36) if gpus == 4 and entries == ZERO else (4, 28)
    for entry in entries:
        extra = {}
        for layers in small, large:
            setup = Setup(entry, "plain", layers, 2 * WIDTH)
            plain = measure(setup, rank.device, is_short=True)["changed"]
            for way, place in ("delta", "pinned"), ("delta-gpu", "gpu"):
                ours = measure(setup._replace(way=way), rank.device, is_short=True)["changed"]
                ours[place] -= setup.model_bytes / gpus
                extra[way, layers] = [ours[name] - plain[name] for name in ("pinned", "gpu")]
        for way in FLOORS:
            grown = [more - less for less, more in zip(extra[way, small], extra[way, large])]
            # The model has grown by 12 MiB. Timing decides about a page or two of 2 MiB in a pool.
            # The noise monitor pins a sample of 4,096 elements for each gradient of any size.
            samples = (large - small) * 4096 * 4
            assert max(grown) <= (4 << 20) + (64 << 10) + samples, (entry, way, extra)


@pytest.mark.long
@pytest.mark.parametrize("gpus", [1, 2, 4], ids=["2x1", "2x2", "2x4"])
@pytest.mark.parametrize("entries", [FSDP, ZERO], ids=["fsdp", "zero"])
def test_memory_beside_the_share_does_not_grow_with_the_layers(job, entries, gpus):
    # With little credit the pools for gradients reach their bound in a small model, too.
    limits = {"TERSUM_DEVICE_SLICE_BYTES": "256K", "TERSUM_DEVICE_CREDIT_BYTES": "512K"}
    run(job, memory_beside_the_share, gpus, entries, **limits)


def micro_batches(rank, entries):
    gpus = rank.size // 2

    def growth(setup):
        """Returns what each byte of the model adds to the counts."""
        small, large = (setup._replace(layers=layers) for layers in (10, 14))
        less, more = (measure(one, rank.device, is_short=True)["changed"] for one in (small, large))
        slopes = {name: (more[name] - less[name]) / (4 * 2 * setup.width**2) for name in less}
        return {**slopes, "PCIe": pcie(slopes)}

    for entry in entries:
        setup = Setup(entry, "lean", 1, 2 * WIDTH, micro_batches=3, accumulation="local")
        measure(setup, rank.device, is_short=True)  # makes the pools
        once = growth(setup._replace(micro_batches=1, accumulation="none"))
        pinned, on_gpu = growth(setup), growth(setup._replace(accumulation="local:share=gpu"))
        what = entry, once, pinned, on_gpu
        for ours, name in (pinned, "pinned_at_start"), (on_gpu, "tensors_at_start"):
            assert ours[name] - once[name] == pytest.approx(1 / gpus, abs=0.01), what
        # The GPU writes the sum twice and reads it twice. Nothing else comes near the CPU.
        assert pinned["PCIe"] - once["PCIe"] == pytest.approx(4 / gpus, abs=0.01), what
        assert on_gpu["PCIe"] == pytest.approx(once["PCIe"], abs=0.01), what
        if entry in FSDP:
            weights = 1 / rank.size
            plain = growth(setup._replace(way="plain"))["tensors"] - weights
            found = [(one["tensors"] - weights) / plain for one in (pinned, on_gpu)]
            print(entry, "against no_sync():", found, file=sys.stderr)
            assert found[0] <= 1.05 / rank.size and found[1] <= 3.15 / rank.size, (found, what)


@pytest.mark.long
@pytest.mark.parametrize("gpus", [2, 4], ids=["2x2", "2x4"])
@pytest.mark.parametrize("entries", [FSDP, ZERO[1:]], ids=["fsdp", "zero"])
def test_memory_and_pcie_of_the_sums_of_micro_batches(job, entries, gpus):
    run(job, micro_batches, gpus, entries)


def added_by_offloading(rank, entries):
    for entry in entries:
        added = {}
        for way in "plain", "delta":
            setups = [Setup(entry, way, 3, WIDTH, offload=one) for one in (False, True)]
            on_gpu, offloaded = (
                pcie(measure(one, rank.device, is_short=True)["changed"]) for one in setups
            )
            added[way] = offloaded - on_gpu
        assert 0 < added["delta"] <= 1.5 * added["plain"], (entry, added)


@pytest.mark.long
@pytest.mark.parametrize("gpus", [1, 2, 4], ids=["2x1", "2x2", "2x4"])
@pytest.mark.parametrize("entries", [FSDP, ZERO], ids=["fsdp", "zero"])
def test_offloading_adds_little_more_than_without_tersum(job, entries, gpus):
    run(job, added_by_offloading, gpus, entries)


def fine_tuning(rank):
    import llm

    options = llm.parse("fsdp --size 0 --batch 1 --length 16 --rate 1e-3 --repeat".split())
    losses = {}
    for weights in "none", "delta", "delta:share=gpu":
        training = llm.Training("fsdp", rank.device, options)
        reducer = tersum.torch.compress(training.model, "preset:lean", weights=weights)
        losses[weights] = [training.step().loss for _ in range(4)]
        reducer.close()
    assert losses["delta"] == losses["delta:share=gpu"] == losses["none"]
    assert losses["delta"][-1] < losses["delta"][0] - 1


@pytest.mark.long
def test_a_llama_fine_tunes_on_two_hosts_of_two_gpus(job):
    pytest.importorskip("transformers")
    run(job, fine_tuning, 2)


def launches_of(work):
    torch.simgpu.synchronize()
    before = torch.simgpu.ledger().launches
    work()
    torch.simgpu.synchronize()
    return torch.simgpu.ledger().launches - before


def launches_for_a_layer(rank, widths, weights, limit):
    import llm

    options, counts = llm.parse("fsdp --size 0 --batch 1 --length 8 --rate 1e-5".split()), {}
    for is_ours in False, True:
        for layers in 1, 2:
            with mock.patch.dict(llm.SIZES, {"0": (*widths, layers, 500)}):
                training = llm.Training("fsdp", rank.device, options)
            if is_ours:
                reducer = tersum.torch.compress(training.model, "preset:lean", weights=weights)
                training.step()
            training.step()
            counts[is_ours, layers] = launches_of(training.step)
            if is_ours:
                reducer.close()
    ours, plain = (counts[one, 2] - counts[one, 1] for one in (True, False))
    print(f"launches for a layer: {ours}, and {plain} without Tersum", file=sys.stderr)
    assert 4 < ours - plain <= limit, counts


def test_we_launch_at_most_120_kernels_for_a_layer_of_a_llama(job):
    pytest.importorskip("transformers")
    # A layer's gradients then take as many slices as those of a model of 1.1 B take by default.
    run(job, launches_for_a_layer, 1, (128, 256), "delta", 120, TERSUM_DEVICE_SLICE_BYTES="64K")


def test_the_gradients_of_a_layer_of_8_b_take_at_most_60_launches_on_2_hosts_of_8_gpus(job):
    pytest.importorskip("transformers")
    # The widths are a sixteenth of the real ones, so slices have 1/256 of their default size. Each
    # matrix of each shard has column scales.
    run(job, launches_for_a_layer, 8, (256, 896), None, 60, TERSUM_DEVICE_SLICE_BYTES="64K")


def rounded_sums(rank):
    for kept, added, most in (torch.float32, torch.bfloat16, 1), (torch.bfloat16, torch.float32, 4):
        total, values = torch.randn(2100, 2048).to(kept), torch.randn(2100, 2048).to(added)
        there, more = total.to(rank.device), values.to(rank.device)
        assert 0 < launches_of(functools.partial(add_rounded, there, more)) <= most
        assert torch.equal(there.cpu(), total + values.to(kept))


def test_a_large_gradient_is_rounded_and_added_by_a_few_kernels(job):
    job(rounded_sums, ranks=1, backend=None)
