"""The lines of whole jobs under TERSUM_AUTO: how many there are, and what they count."""

import importlib
import multiprocessing.util
import os
import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from tersum import _torch_private
from tersum.torch._attach.lines import rdma
from unchanged import LEAN, LEFT, TAKEN, Net, batch, run, train, wrapped

pytestmark = pytest.mark.long


def trains(rank, kind, steps=11):
    train(wrapped(kind), range(steps))
    multiprocessing.util._run_finalizers(100)


@pytest.mark.ci
def test_a_usual_job_has_a_start_message_and_two_summaries():
    said = run(trains, "fsdp2", auto=LEAN, hosts="aabb").said
    assert len(re.findall("^tersum:", said, re.M)) <= 16
    heading = r"tersum: (\d+) steps with preset:lean, FSDP2 on 2 hosts x 2 CPU ranks, link at "
    assert re.findall(heading, said) == ["10", "11"]
    assert "each host sends" in said and "To turn Tersum off, unset TERSUM_AUTO" in said


def test_the_estimate_that_decides_is_printed_for_those_who_ask():
    said = run(trains, "ddp", 1, auto=LEAN, environment={"TERSUM_LOG": "info"}).said
    assert re.search(r"\d m?s of communication per step, versus \d", said)


def prefers_weights_alone(rank):
    choices = importlib.import_module("tersum.torch._attach.estimates.choices")
    choices.best_of = lambda *_: choices.ONLY_WEIGHTS


@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_weights_alone_get_their_summary(kind):
    said = run(trains, kind, auto=LEAN, before=prefers_weights_alone).said
    assert "takes over only the weights" in said
    assert "tersum: 10 steps with uncompressed gradients" in said
    assert ("exclude the traffic of the gradients of" in said) == (kind == "fsdp1")


def trains_a_part(rank):
    net = Net().requires_grad_(False)
    net.layers[0].norm.requires_grad_()  # All of it lies in the first rank's shard.
    train(wrapped("fsdp1", net))


def test_fsdp1_counts_each_trained_parameter_once_and_compresses_no_tiny_part():
    said = run(trains_a_part, auto=LEAN).said
    assert "gradients of 192 parameters: uncompressed" in said and "lossy" not in said


def trains_in_bf16(rank):
    model = wrapped("ddp", Net().bfloat16())
    model(batch(0).bfloat16()).backward()


def with_a_slow_backend(rank):
    choices = importlib.import_module("tersum.torch._attach.estimates.choices")
    choices.plain_seconds = lambda _: 1000


def test_no_time_makes_it_cast_gradients_to_their_own_dtype():
    said = run(trains_in_bf16, auto="bf16", before=with_a_slow_backend).said
    assert f"{LEFT} bf16 would save no bytes" in said


def calls_compress_later(rank):
    tersum = importlib.import_module("tersum.torch")
    model = wrapped("fsdp2")
    with torch.no_grad():
        model(batch(0)), model(batch(1))
    assert model in tersum._budget.budgets
    tersum.compress(model)
    assert model not in tersum._budget.budgets


def test_the_programs_own_call_does_not_inherit_the_budget_of_the_weights():
    run(calls_compress_later, auto=LEAN)


def beside_ports(rank, states, interface):
    """The trial's bytes seem to cross `interface`, and each host has a port in its state."""
    link = importlib.import_module("tersum.torch._link")
    link._RDMA_DEVICES, link.busiest = Path(f"host{rank}").absolute(), lambda *_: interface
    (port := link._RDMA_DEVICES / "rxe0/ports/1").mkdir(parents=True)
    (port / "state").write_text(f"{states[rank]}\n")
    dist.barrier()
    train(wrapped("ddp"), range(1))


ACTIVE, DOWN = "4: ACTIVE", "1: DOWN"


@pytest.mark.parametrize(
    ("states", "interface", "count"),
    [([ACTIVE, ACTIVE], "eth0", 1), ([ACTIVE, DOWN], "eth0", 0), ([ACTIVE, ACTIVE], "", 0)],
)
def test_an_active_rdma_port_is_named_if_all_hosts_have_one_and_the_backend_ignores_it(
    states, interface, count
):
    said = run(beside_ports, states, interface, auto=LEAN).said
    line = "tersum: Gloo sends over eth0, although the RDMA port rxe0:1 is active: check"
    assert TAKEN in said and said.count(line) == said.count("RDMA") - count == count


def beside_ports_under_the_name(rank, name):
    type(_torch_private.backends_of(dist.group.WORLD)[0]).name = lambda _: name
    beside_ports(rank, [ACTIVE, ACTIVE], "eth0")


def test_a_job_on_nccl_is_not_advised_to_use_nccl():
    said = run(beside_ports_under_the_name, "nccl2", auto=LEAN).said
    assert "tersum: NCCL sends over eth0" in said
    assert "can use NCCL" not in said and "nccl2" not in said


def test_the_advice_on_rdma_follows_the_cause(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {"NCCL_IB_DISABLE": "1", "NCCL_NET": "Socket"})
    monkeypatch.setattr(rdma, "_DEVICE_FILES", tmp_path / "infiniband")
    for name in list(os.environ):
        assert name in rdma._remedy("NCCL", "mlx5_0:1")
        del os.environ[name]
    assert rdma._remedy("NCCL", "mlx5_0:1").endswith("infiniband is missing")


RULES = {"TERSUM_COMPRESSOR_RULES": "*.bias=none"}


def test_the_lines_name_only_the_variables_that_the_user_has_set():
    said = run(trains, "ddp", 1, auto=LEAN, environment=RULES).said
    assert re.findall("has kept your (.*)", said) == ["TERSUM_COMPRESSOR_RULES"]


def has_rules_on_rank_0(rank):
    os.environ.update({} if rank else RULES)


def is_refused(rank):
    with pytest.raises(ValueError, match="set it alike") as caught:
        trains(rank, "ddp", 1)
    return str(caught.value)


def test_ranks_of_which_only_one_has_rules_name_that_variable():
    for message in run(is_refused, auto=LEAN, before=has_rules_on_rank_0).results:
        assert 'rank 0 has TERSUM_COMPRESSOR_RULES="*.bias=none", and rank 1 ""' in message
