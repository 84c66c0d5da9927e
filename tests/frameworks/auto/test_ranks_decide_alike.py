"""The launcher's two rules, under all frameworks.

Whether a rank enters a collective depends only on what all ranks share, and a model that sends over
the link gets a true line.
"""

import contextlib
import gc
import multiprocessing.util
import re

import pytest
import torch
import torch.distributed as dist
from engines import deepspeed, engine_of
from linked_hosts import link_bytes, run_on_hosts
from tersum.torch._attach import records
from tersum.torch._attach.kinds import kind_of
from torch.distributed import fsdp
from transformers import GPT2Config, GPT2LMHeadModel
from transformers.models.gpt2.modeling_gpt2 import GPT2Block
from unchanged import LEAN, LEFT, TAKEN, Net, batch, flat, run, same, wrapped

ONLY_WEIGHTS = "takes over the weights of"
UNITS = {"kB": 1e3, "MB": 1e6}


def trained(kind, after_step=tuple, steps=2):
    """Returns this rank's weights of a model that it trains and then drops."""
    net = Net()
    if kind.startswith("zero"):
        model = engine_of(net, int(kind[4]), given=torch.optim.SGD(net.parameters(), 0.1))
    else:
        model = wrapped(kind, net)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(steps):
        loss = model(batch(number))
        if kind.startswith("zero"):
            model.backward(loss)
            model.step()
        else:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        after_step()
    weights = flat(model)
    getattr(model, "destroy", tuple)()
    return weights


def scorer(kind, net=None):
    net = net or Net()
    if kind != "zero3":
        return wrapped(kind, net)
    zero = {"stage": 3, "stage3_param_persistence_threshold": 0, "stage3_max_reuse_distance": 0}
    config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}
    return deepspeed().initialize(model=net, config=config)[0]


@torch.no_grad()
def scores(model, passes, after_pass=tuple):
    return [(model(batch(number)), after_pass())[0] for number in range(passes)]


def one_model_after_another(rank, kind):
    gc.disable()
    collect = gc.collect if rank else tuple
    first = trained(kind, collect)
    collect()
    scored = scores(scorer(kind if kind in ("fsdp1", "zero3") else "fsdp2"), 2, collect)
    collect()
    return first, scored, trained(kind, collect)


@pytest.mark.long(but=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp1", "fsdp2", "zero1", "zero2", "zero3"])
def test_ranks_decide_alike_whenever_each_collects_its_garbage(kind):
    said = same(one_model_after_another, kind, auto=LEAN, tolerance=0.01)
    assert said.count(f"with {LEAN} on 2 hosts") == 2 and said.count(ONLY_WEIGHTS) == 1
    assert LEFT not in said


def exports_on_one_rank(rank):
    net = Net()
    engine = engine_of(net, 2, given=torch.optim.SGD(net.parameters(), 0.1))
    for number in range(3):
        engine.save_checkpoint(".")
        if rank == 0:
            engine.load_checkpoint(".", load_module_only=True)
        dist.barrier()
        engine.backward(engine(batch(number)))
        engine.step()
    return flat(engine)


def test_one_rank_may_load_the_weights_of_an_engine_alone():
    assert TAKEN in same(exports_on_one_rank, auto=LEAN, tolerance=0.01)


def gpt(kind):
    torch.manual_seed(0)
    shape = {"vocab_size": 96, "n_positions": 32, "n_embd": 96, "n_layer": 2, "n_head": 2}
    net = GPT2LMHeadModel(GPT2Config(bos_token_id=0, eos_token_id=0, **shape)).eval()
    if kind == "zero3":
        return scorer(kind, net)
    if kind == "fsdp1":
        policy = fsdp.wrap.ModuleWrapPolicy([GPT2Block])
        return fsdp.FullyShardedDataParallel(
            net, auto_wrap_policy=policy, device_id=torch.device("cpu"), use_orig_params=True
        )
    mesh = dist.init_device_mesh("cpu", (2,))
    for block, reshards in zip(net.transformer.h, (True, False)):  # as Accelerate does for a head
        fsdp.fully_shard(block, mesh=mesh, reshard_after_forward=reshards)
    return fsdp.fully_shard(net, mesh=mesh)


def generates(rank, kind):
    model, view = gpt(kind), contextlib.nullcontext()
    if kind == "fsdp1":
        view = fsdp.FullyShardedDataParallel.summon_full_params(model, recurse=False)
    how = {"min_new_tokens": 8, "max_new_tokens": 8, "pad_token_id": 0, "synced_gpus": True}
    with view:
        return getattr(model, "module", model).generate(torch.tensor([[5, 7 + rank]]), **how)


@pytest.mark.long(but=["fsdp2"])
@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2", "zero3"])
def test_a_model_that_only_generates_gets_delta(kind):
    said = same(generates, kind, auto=LEAN, tolerance=0)
    assert said.count(ONLY_WEIGHTS) == 1
    assert float(re.search(r" sent .*\((\S+) %\)", said)[1]) < 20
    assert re.search("not counted: .* the weights that .* before Tersum attached", said)


def sizes_inside_a_summon(rank):
    model = wrapped("fsdp1")
    with fsdp.FullyShardedDataParallel.summon_full_params(model, recurse=False):
        return kind_of(model).weights().size


def test_a_root_that_shows_its_whole_weights_counts_them_once():
    whole = 4 * sum(one.numel() for one in Net().parameters())
    assert run(sizes_inside_a_summon).results == [whole] * 2


def named(name):
    return type(name, (Net,), {})()


def bypasses_its_root(model):
    with fsdp.FullyShardedDataParallel.summon_full_params(model, recurse=False):
        scores(model.module, 4)


def summons_all(model):
    for _ in range(2):
        with fsdp.FullyShardedDataParallel.summon_full_params(model):
            scores(model.module, 1)


def sends_in_many_ways(rank):
    """Returns the kernel's bytes for each model, and the bytes of all trials."""
    uses = {
        "Once": lambda net: scores(wrapped("fsdp2", net), 1),
        "Net": lambda _: trained("ddp", steps=12),
        "Replicated": lambda net: scores(wrapped("ddp", net), 1),
        "Inner": lambda net: bypasses_its_root(wrapped("fsdp1", net)),
        "Summoned": lambda net: summons_all(wrapped("fsdp1", net)),
        "Engine": lambda net: scores(scorer("zero3", net).module, 4),
    }
    sent = {}
    for name, use in uses.items():
        before = link_bytes()
        use(named(name))
        dist.barrier()
        sent[name] = link_bytes() - before
    multiprocessing.util._run_finalizers(100)
    results = [record.plan.findings.result for record in records.every if record.plan]
    return sent, sum(result.sent for result in results if result)


@pytest.mark.long
def test_what_a_model_sends_by_the_kernels_count_is_counted_or_named():
    verbose = {"TERSUM_LOG": "info"}  # It adds the totals.
    outcome = run(sends_in_many_ways, auto=LEAN, start=run_on_hosts, environment=verbose)
    (sent, trials), said = outcome.results[0], outcome.said
    announced = re.findall(rf"{TAKEN} (?:the weights of )?\w+ of (\w+)", said)
    left_out = said.partition(" not counted: ")[2]
    assert announced == ["Net", "Inner", "Engine"]
    assert "FSDPOnce (it all-gathered its weights only once)" in left_out
    assert "of Replicated (Tersum has not seen it train)" in left_out
    assert "of Summoned (the program does its own all-gathers)" in left_out
    for name in announced:
        assert f"{name} (" not in left_out

    def size(words):
        value, unit = re.search(rf"(\S+) (\w+) {words}", said).groups()
        return float(value) * UNITS[unit]

    # Beside the steps and the trials, the wrappers have broadcast or summoned some weights.
    whole = 4 * sum(one.numel() for one in Net().parameters())
    counted, by_kernel = size(r"instead of \S+ \w+ \("), sum(map(sent.get, announced)) - trials
    assert counted < by_kernel < counted + 2.1 * whole + 0.05 * sum(sent.values())
    assert min(sent.values()) > whole / 3
    # Both summaries use the trial of the trained model, and not those of the later models.
    links = re.findall(r"steps with preset:lean, DDP .* at (.*)", said)
    assert len(links) == 2 and links[0] == links[1]
