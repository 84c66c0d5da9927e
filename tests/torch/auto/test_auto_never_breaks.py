"""A program that runs without TERSUM_AUTO runs with it, and gets nothing lossy beyond the spec."""

import copy
import os
import pickle
import re
import sys
import types

import pytest
import torch
import torch.distributed as dist
from linked_hosts import FIRST_HOST, linked_hosts
from rank_processes import run_ranks
from torch.distributed import fsdp
from torch.distributed.algorithms._comm_hooks import default_hooks as fsdp1_hooks
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from unchanged import (
    LEAN,
    LEFT,
    TAKEN,
    Net,
    batch,
    flat,
    is_pickled_without_tersum,
    run,
    same,
    traces_of_tersum,
    train,
    wrapped,
)

pytestmark = pytest.mark.long

NEEDS_FSDP2 = pytest.mark.skipif(
    not hasattr(fsdp.FSDPModule, "set_custom_reduce_scatter"), reason="no custom collectives"
)

LOSSY = 0.01  # Three steps with 4 bits move no weight further from the plain one.


def usual(rank, kind):
    model = wrapped(kind)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with torch.no_grad():  # It leaves FSDP's root unsharded.
        model(batch(9))
    return train(model, optimizer=optimizer)


def untouched(rank, kind):
    model = wrapped(kind, **{"find_unused_parameters": True} if kind == "ddp" else {})
    optimizer = torch.optim.AdamW(model.parameters())
    weights = train(model, optimizer=optimizer)
    assert traces_of_tersum([model, optimizer]) == []
    assert kind != "ddp" or is_pickled_without_tersum((model, optimizer.state_dict()))
    return weights


@pytest.mark.everyday(only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp1", pytest.param("fsdp2", marks=NEEDS_FSDP2)])
def test_a_model_that_is_left_alone_is_untouched(kind):
    assert same(untouched, kind, auto=LEAN, hosts="aa", tolerance=0).count(LEFT) == 1
    with pytest.raises(AssertionError, match="traces_of_tersum"):
        run(untouched, kind, auto=LEAN)


class WithOddState(torch.optim.SGD):
    """Keeps a count for all parameters, as MADGRAD does, and states that are no dicts."""

    def __init__(self, parameters):
        super().__init__(parameters, 0.1)
        first, second = self.param_groups[0]["params"][:2]
        self.state.update({"k": 0, "sums": torch.zeros(3), first: {"step": torch.zeros(2)}})
        self.state["none"], self.state[second] = None, {"step": None}


def reloads_its_optimizer(rank, kind):
    model = wrapped(kind)
    optimizer = WithOddState(model.parameters())
    train(model, range(1), optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    return train(model, range(1, 3), optimizer)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_an_optimizer_may_keep_anything_in_its_state(kind):
    assert TAKEN in same(reloads_its_optimizer, kind, auto=LEAN, tolerance=LOSSY)


def pickles_its_module(rank):
    model = wrapped("ddp")
    for steps in range(1), range(1, 3):  # The first step has further hooks.
        train(model, steps)
        assert is_pickled_without_tersum(model.module)
        loaded = pickle.loads(pickle.dumps(model.module))
        loaded.load_state_dict(model.module.state_dict())
        assert torch.equal(loaded(batch(9)), model.module(batch(9)))


def test_the_module_of_a_compressed_model_is_pickled_without_tersum():
    assert TAKEN in run(pickles_its_module, auto=LEAN).said


def averaged(calls, bucket):
    calls.append(1)
    return default_hooks.allreduce_hook(None, bucket)


def with_hook(rank, kind, when):
    model, calls = wrapped("fsdp1" if kind == "fsdp1" else "ddp"), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    train(model, range(when), optimizer)
    if kind == "fsdp1":
        state = fsdp1_hooks.DefaultState(dist.group.WORLD)
        model.register_comm_hook(state, fsdp1_hooks.reduce_scatter_hook)
    elif kind == "bf16":
        model.register_comm_hook(None, default_hooks.bf16_compress_hook)
    elif kind == "in C++":
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    elif kind == "own" or rank == 1:
        model.register_comm_hook(calls, averaged)
    weights = train(model, range(when, 4), optimizer)
    copy.deepcopy(optimizer.state_dict())
    return weights, len(calls)


@pytest.mark.ci(only=["own-0-ab"])
@pytest.mark.parametrize(
    ("kind", "when", "hosts"),
    [
        ("own", 0, "ab"),
        ("own", 2, "aa"),
        ("on one rank", 0, "ab"),
        ("in C++", 0, "ab"),
        ("bf16", 0, "aa"),
        ("bf16", 2, "aa"),
        ("fsdp1", 0, "ab"),
    ],
)
def test_the_programs_hook_works_as_without_the_variable(kind, when, hosts):
    said = same(with_hook, kind, when, auto=LEAN, hosts=hosts, tolerance=0)
    assert said.count(LEFT) == 1 and TAKEN not in said


@pytest.mark.ci(only=["own-preset:lean"])
@pytest.mark.parametrize(("kind", "spec"), [("own", LEAN), ("own", "qint+ef"), ("fsdp1", "none")])
def test_a_model_that_was_taken_over_gives_way_to_a_late_hook(kind, spec):
    said = same(with_hook, kind, 2, auto=spec, tolerance=LOSSY)
    assert said.index(TAKEN) < said.index("has now registered its own communication hook")


def with_own_collective(rank):
    model = wrapped("fsdp2")

    class Doubling:
        def allocate(self, size, **keywords):
            return torch.empty(size, **keywords)

        def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
            dist.all_reduce(input_tensor, group=group)
            output_tensor.copy_(input_tensor.view(2, -1)[rank])

    model.set_custom_reduce_scatter(Doubling())
    return train(model)


@NEEDS_FSDP2
def test_a_collective_of_the_program_is_not_replaced():
    assert "its own collective Doubling" in same(with_own_collective, tolerance=0)


def compiled(rank, reducer, fullgraph):
    torch._dynamo.config.optimize_ddp = reducer
    return train(torch.compile(wrapped("ddp"), backend="eager", fullgraph=fullgraph))


@pytest.mark.parametrize(
    ("reducer", "fullgraph", "words"),
    [(True, False, TAKEN), ("python_reducer", True, "DDP's buckets")],
)
def test_a_compiled_ddp_model_runs(reducer, fullgraph, words):
    assert words in same(compiled, reducer, fullgraph, auto=LEAN, tolerance=LOSSY)


def some_run_first(rank, kind, with_gradients):
    """Those ranks that have all weights between them run a pass, while the others wait."""
    model = wrapped("fsdp2" if kind == "unsharded" else kind)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if kind == "unsharded":
        for module in [*model.layers, model]:
            module.set_reshard_after_forward(False, recurse=False)
            module.unshard()
    if rank < dist.get_world_size() // 2:
        with torch.set_grad_enabled(with_gradients):
            model(batch(9))
        if kind == "ddp":
            torch.ones(1, requires_grad=True).sum().backward()
    dist.barrier()
    return train(model, optimizer=optimizer)


@pytest.mark.parametrize("with_gradients", [False, True])
@pytest.mark.parametrize("kind", ["ddp", "NO_SHARD", "hsdp", "unsharded"])
def test_some_ranks_may_run_a_pass_before_the_first_step(kind, with_gradients):
    hosts = "aabb" if kind == "hsdp" else "ab"
    said = same(some_run_first, kind, with_gradients, auto=LEAN, hosts=hosts, tolerance=LOSSY)
    assert TAKEN in said


def with_hidden_parameters(rank, resumes):
    """This strategy shows views in place of its parameters when the backward pass begins."""
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicas", "shards"))
    saved = None
    for steps in [range(2), range(2, 4)] if resumes else [range(4)]:
        model = wrapped("_HYBRID_SHARD_ZERO2", device_mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters())
        if saved is not None:
            for parameter, values in zip(model.parameters(), saved[0]):
                parameter.data.copy_(values)
            optimizer.load_state_dict(saved[1])
        weights = train(model, steps, optimizer)
        saved = [one.detach() for one in model.parameters()], copy.deepcopy(optimizer.state_dict())
    return weights


def test_a_decision_between_the_passes_finds_the_optimizer_and_its_residuals():
    options = {"auto": "qint:bits=4+ef", "hosts": "aabb"}
    whole, resumed = (run(with_hidden_parameters, one, **options) for one in (False, True))
    torch.testing.assert_close(resumed.results, whole.results, rtol=0, atol=0)
    assert resumed.said.count(TAKEN) == 2


def with_head_outside(rank):
    """As with a fused loss, the root's weights are used after its forward pass."""
    net = Net()
    net.forward = lambda x: net.layers(net.first(x))
    model = wrapped("hsdp", net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(3):
        optimizer.zero_grad()
        model.last(model(batch(number))).square().mean().backward()
        optimizer.step()
    return flat(model)


def test_a_decision_between_the_passes_keeps_what_fsdp_has_unsharded():
    assert "WEIGHTS=delta" in same(with_head_outside, hosts="abab")


def in_a_group_without_rank_0(rank, kind):
    group = dist.new_group([1, 2])
    if rank == 0:
        weights = train(Net())
        dist.barrier()
        return weights
    dist.barrier()  # Rank 0 has made all its steps by now.
    if kind == "ddp":
        return train(wrapped(kind, process_group=group))
    return train(wrapped(kind, mesh=dist.DeviceMesh.from_group(group, "cpu")))


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_the_first_rank_of_a_group_speaks_for_its_model(kind):
    said = same(in_a_group_without_rank_0, kind, auto=LEAN, hosts="abc", tolerance=LOSSY)
    assert said.count(f"with {LEAN} on 2 hosts") == 1 and "this job is not compressed" not in said


def in_a_group_of_another_library(rank):
    """As torchft does, it gives DDP a group that only poses as one, and averages in a hook."""
    group = dist.ProcessGroup(0, 1)
    model = wrapped("ddp", process_group=group, init_sync=False)
    model.register_comm_hook([], averaged)
    model(batch(0)).backward()
    return [one.grad for one in model.parameters()]


def test_a_group_that_pytorch_does_not_know_is_left_alone():
    assert "not made by torch.distributed" in same(in_a_group_of_another_library, tolerance=0)


def like_megatron(rank):
    sys.modules["megatron.core"] = types.ModuleType("megatron.core")
    model = Net()
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda one: dist.all_reduce(one.grad))
    return train(model)


def test_megatrons_wrapper_is_named():
    assert "Megatron's DistributedDataParallel is not PyTorch's" in same(like_megatron, tolerance=0)


def old_everywhere(rank):
    torch.__version__ = "2.7.1"


def old_on_the_last_host(rank):
    if rank == int(os.environ["WORLD_SIZE"]) - 1:
        old_everywhere(rank)


def renamed_on_the_first_host(rank):
    if rank == 0:
        del torch.amp.GradScaler._maybe_opt_step


@pytest.mark.ci(only=["old_everywhere-ddp-ab-this is PyTorch 2.7.1"])
@pytest.mark.parametrize(
    ("before", "kind", "hosts", "words"),
    [
        (old_everywhere, "ddp", "ab", "this is PyTorch 2.7.1"),
        (old_on_the_last_host, "ddp", "ab", "rank 1 has not loaded Tersum: this is PyTorch 2.7.1"),
        (old_on_the_last_host, "hsdp", "abcd", "rank 3 has not loaded Tersum"),
        (renamed_on_the_first_host, "fsdp2", "abc", "lacks GradScaler._maybe_opt_step"),
    ],
)
def test_a_job_with_an_unsupported_pytorch_is_left_alone(before, kind, hosts, words):
    said = same(usual, kind, auto=LEAN, hosts=hosts, before=before, tolerance=0)
    (line,) = re.findall("tersum:.*", said)
    assert LEFT in line and words in line and "Tersum supports PyTorch 2.8 to" in line


@pytest.mark.parametrize(
    ("function", "arguments", "before", "words"),
    [
        (with_hook, ("fsdp1", 0), None, "already has a communication hook"),
        (usual, ("fsdp1",), old_everywhere, "this is PyTorch 2.7.1"),
    ],
)
def test_a_choice_that_the_user_has_set_keeps_its_refusal(function, arguments, before, words):
    variables = {"TERSUM_TORCH_WEIGHTS": "delta"}
    with pytest.raises(AssertionError, match=f"Error: .*{words}"):
        run(function, *arguments, auto=LEAN, before=before, environment=variables)


def with_adam(rank, kind):
    model = wrapped(kind)
    weights = train(model, optimizer=torch.optim.AdamW(model.parameters()))
    assert traces_of_tersum(model) == []
    return weights


@pytest.mark.ci(only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp1", "fsdp2"])
def test_a_spec_that_does_not_suit_the_model_leaves_it_alone(kind):
    said = same(with_adam, kind, auto="topk:ratio=0.01+ef+momentum=0.9", tolerance=0)
    assert LEFT in said and "applies momentum" in said


def only_rdma_on_the_first_host(rank):
    if rank == 0:
        os.environ["UCX_TLS"] = "rc"


def test_transports_that_were_named_for_mpi_do_not_count():
    options = {"before": only_rdma_on_the_first_host, "hosts": "aabb"}
    assert TAKEN in run(usual, "ddp", auto=LEAN, **options).said


@pytest.mark.ci
def test_a_transport_that_cannot_start_ends_no_job():
    variables = {"TERSUM_JOIN_TIMEOUT_MS": "2000", "TERSUM_TRANSPORT": "ucx", "UCX_TLS": "rc"}
    said = same(usual, "ddp", auto=LEAN, tolerance=0, environment=variables)
    assert "cannot connect its ranks" in said


def behind_firewalls(walled):
    def start(*call, hosts, environment, **options):
        with linked_hosts(len(hosts)) as nodes:
            for index in walled:
                nodes[index].filter_input("tcp dport { 29500, 32768-60999 } accept")
            networks = {name: f"/proc/{node.pid}/ns/net" for name, node in zip(hosts, nodes)}
            variables = {"MASTER_ADDR": FIRST_HOST, "MASTER_PORT": "29500", **environment}
            variables.update(TERSUM_INTERFACE="eth0", GLOO_SOCKET_IFNAME="eth0")
            variables["TERSUM_JOIN_TIMEOUT_MS"] = "2000"
            return run_ranks(
                *call, hosts=hosts, networks=networks, environment=variables, **options
            )

    return start


@pytest.mark.parametrize(
    ("kind", "spec", "hosts", "walled", "words"),
    [
        ("ddp", LEAN, "ab", [0, 1], "set TERSUM_PORT_RANGE"),
        ("fsdp2", "none", "abc", [0], "set TERSUM_PORT_RANGE"),
        ("ddp", "none", "ab", [0, 1], "only a compressor would save time"),
    ],
)
def test_a_firewall_that_opens_only_the_backends_ports_ends_no_job(
    kind, spec, hosts, walled, words
):
    said = same(usual, kind, auto=spec, hosts=hosts, start=behind_firewalls(walled), tolerance=0)
    assert LEFT in said and words in said


def with_little_host_memory(rank):
    from tersum.torch._attach.driver import survey

    half = int(os.environ["HALF_OF_WHAT_IS_FREE"])
    survey.get = lambda *arguments: max(0, half - arguments[-1] // 2)


def offloaded(rank, has_state):
    model = wrapped("fsdp2", offload_policy=fsdp.CPUOffloadPolicy(pin_memory=False))
    optimizer = torch.optim.AdamW(model.parameters(), 0)
    for parameter in model.parameters() if has_state else ():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    return train(model, optimizer=optimizer)


@pytest.mark.everyday(only=["False"])
@pytest.mark.parametrize("has_state", [False, True])
def test_a_host_keeps_room_for_the_state_that_its_optimizer_will_make(has_state):
    size = 4 * sum(one.numel() for one in Net().parameters())
    options = {"before": with_little_host_memory}
    options["environment"] = {"HALF_OF_WHAT_IS_FREE": str(int(1.5 * size))}  # and 0.75 for Adam
    said = run(offloaded, has_state, auto="none", **options).said
    assert ("a larger cache does not fit" in said) != has_state and TAKEN in said
