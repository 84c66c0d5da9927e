"""The ways of bench/torch/llm.py train as they say, here on CPUs and Gloo."""

import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from rank_processes import preload, run_ranks
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule

pytest.importorskip("transformers")
sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("bench", "bench/torch")]

import gpu_quick
import llm

pytestmark = pytest.mark.long

preload("transformers.models.llama.modeling_llama")


def train(_, ways):
    """Returns each way's third loss, and the bytes that Python has all-reduced in that step."""
    options = llm.parse("ddp --size 0 --batch 1 --length 8 --rate 1e-3 --repeat".split())
    found = {}
    for way in ways:
        training = llm.Training(way, torch.device("cpu"), options)
        training.step()
        training.step()
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
            loss = training.step().loss
        found[way] = loss, sum(call.args[0].nbytes for call in all_reduce.call_args_list)
    return found


def test_hsdp_trains_as_fsdp_does_and_crosses_the_link_once_in_a_step():
    ways, variables = ["fsdp", "hsdp", "hsdp/2"], {"LOCAL_WORLD_SIZE": "2"}
    found = run_ranks(train, ways, hosts="aabb", backend="gloo", environment=variables)[0]
    losses, reduced = zip(*found.values())
    assert losses == pytest.approx([losses[0]] * 3, rel=0.01)
    assert reduced[0] == 0 < reduced[1] == reduced[2]


def test_powersgd_compresses_from_the_third_step_on():
    found = run_ranks(train, ["ddp/fp32", "ddp/fp32/powersgd"], backend="gloo")[0]
    (dense_loss, _), (loss, reduced) = found.values()
    assert loss == pytest.approx(dense_loss, rel=1e-3)
    assert 0 < reduced < 100_000  # of 1.7 MB


def leaves_and_offload(_):
    """Returns the third loss of each way, and the number of its leaves or offloaded modules."""
    options = llm.parse("fsdp --size 0 --batch 1 --length 8 --rate 1e-3 --repeat".split())
    found = {}
    for way in "fsdp/lora", "fsdp/lora/offload", "zero3/lora", "zero3/lora/leaf":
        training = llm.Training(way, torch.device("cpu"), options)
        modules = list(training.model.modules())
        states = [module._get_fsdp_state() for module in modules if isinstance(module, FSDPModule)]
        policies = [state._fsdp_param_group.offload_policy for state in states]
        count = sum(isinstance(policy, CPUOffloadPolicy) for policy in policies)
        count += sum(getattr(module, "_z3_leaf", False) for module in modules)
        found[way] = [training.step().loss for _ in range(3)][-1], count
    return found


def test_leaf_modules_and_offload_train_as_the_plain_ways_do():
    pytest.importorskip("deepspeed")
    pytest.importorskip("peft")
    variables = {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": "0"}
    found = run_ranks(leaves_and_offload, backend="gloo", environment=variables)[0]
    losses, counts = zip(*found.values())
    assert losses == pytest.approx([losses[0]] * 4, rel=0.01)
    assert counts == (0, 3, 0, 2)


@pytest.mark.parametrize(
    "way",
    ["hsdp/alone", "fsdp/powersgd", "ddp/bf16hook", "ddp/fp32/bf16", "zero2/leaf", "ddp/offload"],
)
def test_a_way_that_would_measure_something_else_is_refused(way):
    with pytest.raises(SystemExit):
        llm.parse([way])


def test_the_quick_run_times_lora_under_zero_3_beside_nccl_and_replicas(tmp_path):
    with mock.patch.object(gpu_quick, "fine_tune") as fine_tune:
        gpu_quick.on_cards(gpu_quick.Run(tmp_path, 600), ["lora", "replicas", "hooks", "llm"])
    jobs = [(call.args[2], llm.parse(call.args[3:]).ways) for call in fine_tune.call_args_list]
    assert jobs[:3] == [("preset:lean", ["zero3/lora"]), ("", ["zero3/lora"]), ("", ["ddp/lora"])]
