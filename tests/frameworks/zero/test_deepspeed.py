"""compress() for DeepSpeed's engines. Importing DeepSpeed is slow, so a job runs many cases."""

import functools
import gc
import importlib.util
import re
import shutil
import warnings
import weakref
from pathlib import Path

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import (
    BF16,
    ENVIRONMENT,
    FP16,
    IS_OLD,
    OFFLOAD,
    SIZE,
    WIDE_SUMS,
    Net,
    Vectors,
    deepspeed,
    engine_of,
    failures_of,
    noise,
    train,
    weights,
)
from launching import launch
from linked_hosts import link_bytes, run_on_hosts
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]


def has_the_bits_of_gloo(stage, zero, config):
    config = {"gradient_accumulation_steps": 2, "gradient_clipping": 0.3, **config}
    recomputes = config.pop("recomputes", False)
    width = config.pop("width", 97 if stage == 3 else 48)  # its parts are uneven, and not small
    plain, ours = (
        engine_of(Net(width, recomputes), stage, spec, zero, **config) for spec in (None, "none")
    )
    start = weights(plain)
    assert torch.equal(train(ours, range(12)), train(plain, range(12)))
    assert not torch.equal(weights(plain), start)
    assert ours.skipped_steps == plain.skipped_steps
    assert (plain.skipped_steps > 0) == ("fp16" in config and stage > 0)
    assert tersum.torch.statistics(ours)["steps"] >= (12 if stage >= 2 else 6)


def resumes_with_the_same_bits(folder, stage, config):
    config = {"gradient_accumulation_steps": 2, "gradient_clipping": 0.1, **config}
    width = 97 if stage == 3 else 48
    first, second, third = (
        engine_of(Net(width), stage, "preset:small", **config) for _ in range(3)
    )
    train(first, range(8))
    first.save_checkpoint(folder, client_state={"mine": 7})
    state = tersum.torch.state_dict(first, all_ranks=True)
    right = train(first, range(8, 16))
    _, client_state = second.load_checkpoint(folder)
    assert client_state["mine"] == 7 and not any("tersum" in key for key in client_state)
    assert torch.equal(train(second, range(8, 16)), right)

    dist.barrier()
    if dist.get_rank() == 0:
        next(Path(folder).glob("*/tersum_residuals_rank_1.pt")).unlink()
    dist.barrier()
    with pytest.warns(UserWarning, match="has no residuals.*need the files"):
        third.load_checkpoint(folder)
    assert not torch.equal(train(third, range(8, 16)), right)
    with pytest.warns(UserWarning, match="has no residuals"):
        third.load_checkpoint(folder)
    tersum.torch.load_state_dict(third, state)
    assert torch.equal(train(third, range(8, 16)), right)


def residuals_outlive_wrappers(stage):
    nets = [Net(97) for _ in range(4)]
    for net in nets[0], nets[2]:
        net.middle = checkpoint_wrapper(net.middle)
    nets[3].other, nets[3].middle = nets[3].middle, nn.Identity()
    old, plain, wrapped, other = (engine_of(net, stage, "topk:ratio=0.1+ef") for net in nets)
    train(old, range(3))
    for engine in plain, wrapped:
        tersum.torch.load_state_dict(engine, tersum.torch.state_dict(old))
        train(engine, range(3, 5))
    assert torch.equal(weights(plain), weights(wrapped))
    fresh = engine_of(Net(97), stage, "topk:ratio=0.1+ef")
    assert not torch.equal(train(fresh, range(3, 5)), weights(plain))
    with pytest.warns(UserWarning, match="saved residuals of middle.* are dropped"):
        tersum.torch.load_state_dict(other, tersum.torch.state_dict(plain, all_ranks=True))


def checkpoints_go_both_ways(folder):
    plain, ours = engine_of(Vectors(), 1), engine_of(Vectors(), 1, "topk:ratio=0.01+ef")
    assert ours.load_checkpoint(folder) == (None, None)
    saved = train(ours, [noise(0)])
    ours.save_checkpoint(folder, "ours")
    plain.load_checkpoint(folder, "ours")
    plain.save_checkpoint(folder, "plain")
    with pytest.warns(UserWarning, match="has no residuals"):
        ours.load_checkpoint(folder, "plain")
    assert torch.equal(train(ours, [0 * noise(0)]), saved)  # its own residuals are gone, too
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "tersum")
        ours.load_checkpoint(folder, "ours", load_module_only=True)
    assert torch.equal(train(ours, [0 * noise(0)]), saved)


def saves_the_step_that_a_load_has_set(folder):
    """A stateless compressor takes over a checkpoint with residuals, or only its weights."""
    earlier = engine_of(Vectors(), 1, "preset:small")
    train(earlier, map(noise, range(3)))
    earlier.save_checkpoint(folder, "residuals")
    first, second = (engine_of(Vectors(), 1, "preset:lean") for _ in range(2))
    for only_weights in False, True:
        first.load_checkpoint(folder, "residuals", load_module_only=only_weights)
        train(first, [noise(3)])
        first.save_checkpoint(folder, "lean")
        second.load_checkpoint(folder, "lean")
        assert torch.equal(train(second, [noise(4)]), train(first, [noise(4)])), only_weights


def clipping_loses_nothing(stage, length):
    """Top-k delivers a steady gradient in bursts that are several times as long."""
    engine = engine_of(Vectors(), stage, "topk:ratio=0.1+ef", gradient_clipping=1.0)
    direction = noise(0).sign() / 128
    way = -train(engine, [length * direction] * 80) @ direction
    assert 0.88 < way / (80 * min(length, 1)) < 1.05
    assert engine.gradient_clipping() == getattr(engine.optimizer, "clip_grad", 1.0) == 1.0


def a_clipped_spike_leaves_no_tail(stage, spikes, error):
    inputs = [noise(10 * step + dist.get_rank()) / 2 for step in range(20)]
    inputs[6 : 6 + spikes] = [1e4 * one for one in inputs[6 : 6 + spikes]]
    plain, ours = (
        train(engine_of(Vectors(), stage, spec, gradient_clipping=1.0), inputs)
        for spec in (None, "preset:small")
    )
    assert (ours - plain).norm() < error * plain.norm()


def long_gradients_of_earlier_steps_stay_clipped():
    inputs = [noise(step) * max(1000 / 1.5**step, 0.1) for step in range(60)]
    plain, ours = (
        train(engine_of(Vectors(), 1, spec, gradient_clipping=1.0), inputs)
        for spec in (None, "topk:ratio=0.02+ef")
    )
    assert (ours - plain).norm() < plain.norm()


def residuals_follow_the_loss_scale(stage):
    scale = {"enabled": True, "initial_scale_power": 6, "hysteresis": 1}
    engine = engine_of(Vectors(), stage, "topk:ratio=0.25+ef", fp16=scale)
    overflow = noise(1) / (dist.get_rank() == 0)
    arrived = -train(engine, [noise(0), overflow] + [0 * noise(0)] * 6)
    assert engine.skipped_steps == 1 and engine.optimizer.loss_scale == 32
    torch.testing.assert_close(arrived, noise(0), rtol=3e-3, atol=1e-6)


def rules_name_parameters(stage):
    engine = engine_of(Vectors(), stage, "topk:ratio=0.01", rules={"a": "none"})
    arrived = -train(engine, [noise(0)])
    assert torch.equal(arrived[: 3 * SIZE], noise(0)[: 3 * SIZE])
    assert 0 < arrived[3 * SIZE :].count_nonzero() < 50


def takes_sparse_and_unfrozen_parameters():
    class Table(Net):
        def __init__(self):
            super().__init__()
            self.table = nn.Embedding(9, 4, sparse=True)

        def forward(self, step):
            return super().forward(step) * self.table(torch.tensor(dist.get_rank())).square().sum()

    results = []
    for spec in None, "none":
        net = Table()
        config = {"train_micro_batch_size_per_gpu": 8, "gradient_clipping": 0.0}
        optimizer = torch.optim.SGD(net.parameters(), 0.01)
        engine, *_ = deepspeed().initialize(model=net, optimizer=optimizer, config=config)
        if spec:
            tersum.torch.compress(engine, spec)
        train(engine, range(2))
        net.frozen.requires_grad_(True)
        results.append(train(engine, range(2, 4)))
    assert torch.equal(*results)
    assert tersum.torch.statistics(engine)["bypassed_bytes"] == 4 * (8 + 16)


def refuses_and_changes_nothing():
    engine = engine_of(Net(), 2)
    before = set(vars(engine)), set(vars(engine.optimizer))
    for options in {"clip": 1.0}, {"scaler": object()}, {"check_every": 2}:
        with pytest.raises(ValueError, match="leave it out"):
            tersum.torch.compress(engine, "none", **options)
    with pytest.raises(ValueError, match="applies momentum"):
        tersum.torch.compress(engine, "topk:ratio=0.01+ef+momentum=0.9")
    with pytest.raises(dist.DistBackendError, match="nonsense"):
        tersum.torch.compress(engine, "nonsense")
    assert (set(vars(engine)), set(vars(engine.optimizer))) == before
    tersum.torch.compress(nn.Sequential(engine), "none")
    with pytest.raises(ValueError, match="has been called"):
        tersum.torch.compress(engine)
    pipeline = deepspeed().PipelineModule([nn.Linear(4, 4)], num_stages=1, loss_fn=nn.MSELoss())
    with pytest.raises(ValueError, match="a pipeline engine"):
        tersum.torch.compress(engine_of(pipeline, 0))
    deepspeed().utils.groups.mpu = None


def lets_the_engine_go():
    def is_freed(spec):
        engine = engine_of(Net(), 0, spec)
        train(engine, range(1))
        gone = weakref.ref(engine)
        del engine
        gc.collect()
        return gone() is None

    assert is_freed("preset:small") or (IS_OLD and not is_freed(None))


def the_manual_runs(folder):
    deepspeed()
    for name, heading in (
        ("docs/guide/fsdp.md", "Your own loop with DeepSpeed"),
        ("docs/reference/sharding.md", "FullyShardedDataParallel"),
    ):
        page = (Path(__file__).parents[3] / name).read_text()
        code = re.search(rf"## {heading}\n.*?```python\n(.*?)```", page, re.DOTALL)[1]
        net = Net()
        names = {"model": net, "batches": range(4), "folder": folder, "device": torch.device("cpu")}
        exec(code, names)
        counters = tersum.torch.statistics(names.get("engine", names["model"]))
        assert counters["steps"] == 4 and counters["sent_bytes"] < counters["dense_bytes"]


def leaves_residuals(folder, stage):
    engine = engine_of(Vectors(), stage, "topk:ratio=0.25+ef", {"elastic_checkpoint": True})
    train(engine, [noise(dist.get_rank())])
    engine.save_checkpoint(folder)


def delivers_what_two_ranks_left(folder, stage):
    engine = engine_of(Vectors(), stage, "topk:ratio=0.25+ef", {"elastic_checkpoint": True})
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "tersum")
        engine.load_checkpoint(folder, load_optimizer_states=stage == 0)
    right = (noise(0) + noise(1)) / 2
    assert (weights(engine) + right).norm() > 0.3
    torch.testing.assert_close(-train(engine, [0 * right] * 8), right, rtol=0, atol=1e-7)


LIKE_GLOO = {
    **{
        f"{stage} {name}": (stage, {}, config)
        for stage in range(4)
        for name, config in {"fp32": {}, "bf16": BF16, "fp16": FP16}.items()
    },
    "0 predivided": (0, {}, {"gradient_predivide_factor": 3.0}),
    "0 prescaled": (0, {}, {"prescale_gradients": True, "communication_data_type": "fp16"}),
    "1 overlapped": (1, {"overlap_comm": True, "reduce_bucket_size": 1000}, {}),
    "1 scattered": (1, {"contiguous_gradients": False}, FP16),
    "1 wide sums": (1, {}, WIDE_SUMS),
    "1 offloaded": (1, OFFLOAD, {}),
    "2 overlapped": (2, {"overlap_comm": True, "contiguous_gradients": False}, BF16),
    "2 all-reduce": (2, {"reduce_scatter": False, "reduce_bucket_size": 3000}, FP16),
    "2 reduce": (2, {"use_multi_rank_bucket_allreduce": False, "round_robin_gradients": True}, {}),
    "2 wide sums": (2, {}, WIDE_SUMS),
    "2 wide messages": (2, {}, {**WIDE_SUMS, "communication_data_type": "fp32"}),
    "2 offloaded": (2, OFFLOAD, FP16),
    "2 recomputed": (2, {}, {"recomputes": True}),
    "2 autocast": (2, {}, {"torch_autocast": {"enabled": True, "dtype": "bfloat16"}}),
    "3 small buckets": (3, {"reduce_bucket_size": 1000}, BF16),
    "3 all-reduce": (3, {"reduce_scatter": False}, {"gradient_predivide_factor": 3.0, **BF16}),
    "3 wide messages": (3, {}, {**WIDE_SUMS, "communication_data_type": "fp32"}),
    "3 offloaded": (3, {**OFFLOAD, "offload_param": {"device": "cpu"}}, FP16),
    "3 recomputed": (3, {"reduce_bucket_size": 1000}, {"recomputes": True}),
    "3 autocast": (3, {}, {"torch_autocast": {"enabled": True, "dtype": "bfloat16"}}),
}


def cases_of_two_ranks(folder):
    return {
        **{f"bits of Gloo: {name}": (has_the_bits_of_gloo, *of) for name, of in LIKE_GLOO.items()},
        "resumes 0": (resumes_with_the_same_bits, f"{folder}/0", 0, {}),
        "resumes 1": (resumes_with_the_same_bits, f"{folder}/1", 1, BF16),
        "resumes 2": (resumes_with_the_same_bits, f"{folder}/2", 2, FP16),
        "resumes 3": (resumes_with_the_same_bits, f"{folder}/3", 3, FP16),
        "wrappers 2": (residuals_outlive_wrappers, 2),
        # ZeRO 3 of DeepSpeed 0.18 cannot train a module inside checkpoint_wrapper().
        **({} if IS_OLD else {"wrappers 3": (residuals_outlive_wrappers, 3)}),
        "both ways": (checkpoints_go_both_ways, f"{folder}/both"),
        "step after a load": (saves_the_step_that_a_load_has_set, f"{folder}/step"),
        "bursts 0": (clipping_loses_nothing, 0, 0.9),
        "bursts 2": (clipping_loses_nothing, 2, 0.9),
        "bursts 3": (clipping_loses_nothing, 3, 0.9),
        "steady clipping": (clipping_loses_nothing, 1, 20),
        "one spike 0": (a_clipped_spike_leaves_no_tail, 0, 1, 0.15),
        "one spike 2": (a_clipped_spike_leaves_no_tail, 2, 1, 0.15),
        "one spike 3": (a_clipped_spike_leaves_no_tail, 3, 1, 0.15),
        "many spikes": (a_clipped_spike_leaves_no_tail, 1, 6, 0.3),
        "shrinking gradients": (long_gradients_of_earlier_steps_stay_clipped,),
        **{f"loss scale {stage}": (residuals_follow_the_loss_scale, stage) for stage in (2, 3)},
        **{f"rules {stage}": (rules_name_parameters, stage) for stage in (2, 3)},
        "sparse and unfrozen": (takes_sparse_and_unfrozen_parameters,),
        "lifetime": (lets_the_engine_go,),
        "manual": (the_manual_runs, f"{folder}/manual"),
        "saves 0": (leaves_residuals, f"{folder}/left 0", 0),
        "saves 2": (leaves_residuals, f"{folder}/left 2", 2),
        "refusals": (refuses_and_changes_nothing,),
    }


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints")
    yield folder, failures_of(cases_of_two_ranks(folder), backend="gloo")
    shutil.rmtree(folder)


@pytest.mark.long
@pytest.mark.parametrize("name", cases_of_two_ranks(""))
def test_two_ranks(two_ranks, name):
    _, failures = two_ranks
    assert name not in failures, failures[name]


@pytest.mark.long
def test_three_ranks_take_over_the_residuals_of_two(two_ranks):
    folder, _ = two_ranks
    cases = {n: (delivers_what_two_ranks_left, f"{folder}/left {n}", n) for n in (0, 2)}
    failures = failures_of(cases, ranks=3, backend="tersum")
    assert not failures, "\n".join(failures.values())


def test_an_unchanged_program_resumes_under_the_launcher(tmp_path):
    run = functools.partial(
        launch, Path(__file__).parents[1] / "programs/with_deepspeed.py", tmp_path
    )
    whole = run("--save", compressor="preset:small")
    assert "takes over DeepSpeedEngine" in whole.output
    assert run("--resume", compressor="preset:small").hashes == whole.hashes
    assert "no model uses it" not in whole.output


def lean_gradients(_, folder):
    """Returns the link's bytes in a backward pass, and the size of the gradients."""
    engine = engine_of(Net(640), 2, "preset:lean", gradient_clipping=1.0, **BF16)
    train(engine, [1])
    loss = engine(2)
    dist.barrier()
    before = link_bytes()
    dist.barrier()
    engine.backward(loss)
    dist.barrier()
    link = link_bytes() - before
    dist.barrier()
    engine.step()
    engine.save_checkpoint(folder)
    train(engine, [4])
    resumed = engine_of(Net(640), 2, "preset:lean", gradient_clipping=1.0, **BF16)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "tersum")
        resumed.load_checkpoint(folder)
    train(resumed, [4])
    assert torch.equal(weights(resumed), weights(engine))
    return link, sum(one.nbytes for one in engine.module.parameters() if one.requires_grad)


@pytest.mark.parametrize("hosts", ["aaaabbbb", "aabbccdd"])
def test_lean_puts_a_third_of_a_ring_on_a_link_and_no_file_into_a_checkpoint(hosts, tmp_path):
    options = {"hosts": hosts, "backend": "gloo", "environment": ENVIRONMENT, "timeout": 600}
    links, sizes = zip(*run_on_hosts(lean_gradients, str(tmp_path), **options))
    assert max(links) < sizes[0] * (len(hosts) - 1) / len(hosts) / 3
    assert not list(tmp_path.rglob("*tersum*"))


def is_added_up_by_the_other_hosts(stage):
    """The others then send a sum of zeros, to which the owner adds its gradient as it is."""
    gradient = noise(0)
    engine = engine_of(Vectors(), stage, "preset:lean", {"reduce_bucket_size": SIZE})
    got = train(engine, [3 * gradient * (dist.get_rank() == 0)])
    errors = (got + gradient).abs()
    assert errors[:SIZE].max() < 1e-7 and 1e-4 < errors[-SIZE:].mean() < 2e-3


def test_zero_1_and_2_send_an_owner_one_sum_from_three_hosts_on():
    cases = {stage: (is_added_up_by_the_other_hosts, stage) for stage in (1, 2)}
    failures = failures_of(cases, backend="gloo", hosts="abc")
    assert not failures, "\n".join(failures.values())


def traffic(_):
    results = {}
    for name, stage, config in ("0", 0, {}), ("1", 1, {}), ("2", 2, {}), ("2 bf16", 2, BF16):
        for spec in None, "none", "preset:small":
            engine = engine_of(Net(320), stage, spec, gradient_clipping=1.0, **config)
            dist.barrier()
            before = link_bytes()
            train(engine, range(6))
            dist.barrier()
            results[name, spec] = link_bytes() - before, spec and tersum.torch.statistics(engine)
    return results


def test_the_link_carries_a_sixth_of_the_gradients_and_the_counters_say_so():
    hosts = run_on_hosts(traffic, backend="gloo", environment=ENVIRONMENT, timeout=600)
    for (name, spec), (link, counters) in (item for host in hosts for item in host.items()):
        if spec is not None:
            assert counters["sent_bytes"] == pytest.approx(link, rel=0.05), (name, spec)
    for name in "0", "1", "2", "2 bf16":
        dense = sum(host[name, None][0] for host in hosts)
        links, counters = zip(*(host[name, "preset:small"] for host in hosts))
        gathered = sum(one["bypassed_bytes"] for one in counters)
        assert sum(one["dense_bytes"] for one in counters) == pytest.approx(dense, rel=0.05)
        assert (gathered > 0) == (name != "0")
        assert sum(links) - gathered < (dense - gathered) / 6, name
