"""weights="delta" with DeepSpeed: every layer sees the bits that it sees without Tersum."""

import importlib.util
import os

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import (
    BF16,
    ENVIRONMENT,
    FP16,
    IS_OLD,
    WIDE_SUMS,
    Net,
    deepspeed,
    each,
    engine_of,
    train,
)
from linked_hosts import link_bytes, run_on_hosts
from rank_processes import run_ranks

pytestmark = [
    pytest.mark.long(variants=True),
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]

AUTOCAST = {"torch_autocast": {"enabled": True, "dtype": "bfloat16"}}


def bits(tensor):
    return tensor.detach().flatten().view(torch.uint8).clone()


def watched():
    """A network with uneven shards, and the weights that its layers compute with."""
    net, seen = Net(47), []
    for layer in net.children():
        layer.register_forward_hook(lambda one, *_: seen.extend(map(bits, one.parameters())))
    return net, seen


def lead_a_life(engine, folder):
    net, gathered = engine.module, deepspeed().zero.GatheredParameters
    train(engine, range(4))
    engine.save_checkpoint(folder)
    with gathered(list(net.frozen.parameters()), modifier_rank=0):  # as LoRA is merged
        net.frozen.weight.data += torch.outer(*[torch.linspace(0, 0.1, 47)] * 2)
    with gathered(list(net.last.parameters()), modifier_rank=1):
        net.last.bias.data += dist.get_rank()
    engine.eval()
    with torch.no_grad():
        for step in 1, 1, 3:  # passes in a row, with different layers, as in generation
            engine(step)
    engine.train()
    if dist.get_rank() == 1:  # behind DeepSpeed's back
        getattr(net.middle.weight, "ds_tensor", net.middle.weight).data.mul_(0.5)
    train(engine, range(4, 6))
    engine.load_checkpoint(folder)
    train(engine, range(6, 8))
    for value in 0.0, -0.0, float("nan"), -float("nan"):
        if hasattr(net.rare.weight, "ds_tensor"):
            net.rare.weight.ds_tensor[::23] = value
        else:
            full = torch.full(net.rare.weight.shape, value)
            deepspeed().utils.safe_set_full_fp32_param(net.rare.weight, full)
            engine.optimizer.update_lp_params()
        with torch.no_grad():
            engine(1)


def sees_the_same_bits(folder, stage, zero, config, reference=None):
    lives = []
    for spec, weights in (reference, ""), ("none", "delta"):
        net, seen = watched()
        engine = engine_of(net, stage, spec, zero, weights=weights, **config)
        lead_a_life(engine, f"{folder}{weights}")
        lives.append(seen)
    assert len(lives[0]) == len(lives[1]) and all(map(torch.equal, *lives))
    assert (engine.skipped_steps > 0) == ("fp16" in config)
    broadcast = (47 + 1) * 5 * next(net.parameters()).element_size()  # of the last layer
    is_sent = stage == 3 and dist.get_rank() != 0
    assert tersum.torch.statistics(engine)["bypassed_bytes"] == broadcast * is_sent


def on_link(work):
    dist.barrier()
    before = link_bytes()
    dist.barrier()
    work()
    dist.barrier()
    sent = link_bytes() - before
    dist.barrier()
    return sent


def sends_little_and_counts_it(stage):
    def measure(weights):
        engine = engine_of(Net(512), stage, "preset:lean", weights=weights, **BF16)
        for group in engine.optimizer.param_groups:
            group["lr"] = 1e-6
        train(engine, [1, 2])  # now ZeRO 3 fetches ahead, in other sets than at first
        before = tersum.torch.statistics(engine)
        link = on_link(lambda: [(engine.backward(engine(4)), engine.step()) for _ in range(3)])
        after = tersum.torch.statistics(engine)
        counted = {name: after[name] - before[name] for name in after}
        assert counted["link_sent_bytes"] == pytest.approx(link, rel=0.1)
        return counted

    dense, delta = measure(""), measure("delta")
    gradients = dense["sent_bytes"] - dense["bypassed_bytes"]
    assert delta["dense_bytes"] == dense["dense_bytes"]
    assert gradients < (dense["dense_bytes"] - dense["bypassed_bytes"]) / 3
    assert 0 < delta["sent_bytes"] - gradients < dense["bypassed_bytes"] / 8


def zero0_takes_it_without_effect():
    plain, ours = engine_of(Net(), 0), engine_of(Net(), 0, "none", weights="delta")
    assert torch.equal(train(ours, range(2)), train(plain, range(2)))


def serves_a_teacher_beside_another_model():
    """It has no optimizer, and one list has the parameters of both."""
    config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": {"stage": 3}}
    teacher, *_ = deepspeed().initialize(model=Net(400), config=config)
    other = engine_of(Net(), 3)
    reducer = tersum.torch.compress(teacher, "preset:lean", weights="delta")
    with torch.no_grad():
        assert teacher(1) == Net(400)(1)
        assert on_link(lambda: teacher(1)) < 400 * 400 / 4
    assert on_link(teacher._zero3_consolidated_16bit_state_dict) < 400 * 400 / 4
    parameters = [*teacher.parameters(), *other.parameters()]
    with deepspeed().zero.GatheredParameters(parameters):
        assert all(map(torch.equal, parameters, [*Net(400).parameters(), *Net().parameters()]))
    reducer.close()
    with torch.no_grad():
        assert teacher(1) == Net(400)(1)


def takes_the_variable_and_no_lossy_weights():
    engine = engine_of(Net(), 2)
    with pytest.raises(ValueError, match="delta"):
        tersum.torch.compress(engine, "none", weights="qint:bits=8")
    with pytest.raises(ValueError, match="set TERSUM_TORCH_WEIGHTS on all hosts"):
        tersum.torch.compress(engine, "none", weights="delta" if dist.get_rank() else "")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(os.environ, "TERSUM_TORCH_WEIGHTS", "delta")
        reducer = tersum.torch.compress(engine, "none")
    train(engine, [1])
    assert reducer.statistics()["bypassed_bytes"] == 0


LIVES = {
    "1": (1, {}, {}),
    "1 wide sums": (1, {}, WIDE_SUMS),
    "2 with skipped steps": (2, {}, FP16),
    "3": (3, {}, BF16),
    "3 with skipped steps": (3, {"stage3_prefetch_bucket_size": 3000}, FP16),
    "3 autocast": (3, {}, AUTOCAST),
    "3 offloaded": (3, {"offload_param": {"device": "cpu"}}, BF16),
}
if IS_OLD:
    del LIVES["1 wide sums"]  # It cannot load its own checkpoint.


def cases(folder):
    return {
        **{f"bits {n}": (sees_the_same_bits, f"{folder}/{n}", *of) for n, of in LIVES.items()},
        **{f"bytes {stage}": (sends_little_and_counts_it, stage) for stage in (2, 3)},
        "stage 0": (zero0_takes_it_without_effect,),
        "teacher": (serves_a_teacher_beside_another_model,),
        "settings": (takes_the_variable_and_no_lossy_weights,),
    }


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    options = {"backend": "gloo", "environment": ENVIRONMENT, "timeout": 600}
    ranks = run_on_hosts(each, cases(tmp_path_factory.mktemp("checkpoints")), **options)
    return {name: text for of_rank in ranks for name, text in of_rank.items()}


@pytest.mark.parametrize("name", cases(""))
def test_two_hosts(failures, name):
    assert name not in failures, failures[name]


def test_ranks_of_a_host_share_its_copy(tmp_path):
    """Three ranks add up in another order than Gloo, so the other life has Tersum's gradients."""
    lives = {n: (sees_the_same_bits, f"{tmp_path}/{n}", n, {}, BF16, "none") for n in (2, 3)}
    options = {"backend": "gloo", "environment": ENVIRONMENT}
    assert run_ranks(each, lives, hosts="aab", **options) == [{}] * 3
