"""TERSUM_AUTO follows programs that reload, wrap again, unfreeze or replace things in mid-run."""

import copy
import gc
import importlib
import re
import weakref

import pytest
import torch
import torch.distributed as dist
from launching import step_bytes
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.utils.checkpoint import checkpoint
from unchanged import LEAN, LEFT, TAKEN, Net, batch, flat, run, same, train, wrapped

pytestmark = pytest.mark.long

RESIDUALS = "qint:bits=4+ef"


def with_momentum(model):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def reloads(rank, kind):
    """Returns the weights of a run for each way to load the present state, and of one without."""
    found = {}
    for way in "never", "all", "first", "last", "broadcast":
        model = wrapped(kind)
        optimizer = with_momentum(model)
        train(model, range(2), optimizer)
        is_loading = {"all": True, "first": rank == 0, "last": rank == dist.get_world_size() - 1}
        state = copy.deepcopy(optimizer.state_dict()) if is_loading.get(way) else None
        if way == "broadcast" and kind == "ddp":
            dist.broadcast_object_list(states := [optimizer.state_dict() if rank == 0 else None])
            (state,) = states
        if state is not None and kind != "fsdp1":  # Its model cannot be loaded on one rank.
            model.load_state_dict(copy.deepcopy(model.state_dict()))
        if state is not None:
            optimizer.load_state_dict(state)
        dist.barrier()
        found[way] = train(model, range(2, 4), optimizer)
    return found


@pytest.mark.parametrize("spec", [LEAN, RESIDUALS])
@pytest.mark.parametrize("kind", ["ddp", "fsdp1", "fsdp2", "hsdp"])
def test_loading_the_present_state_on_any_ranks_changes_no_bit(kind, spec):
    results, said = run(reloads, kind, auto=spec, hosts="aabb" if kind == "hsdp" else "ab")
    assert said.count(f"with {spec} on 2 hosts") == 5 and "residuals" not in said
    for found in results:
        assert [way for way, weights in found.items() if not weights.equal(found["never"])] == []


def rolls_back(rank, kind):
    """Before the step after the load, one rank runs a forward pass by itself."""
    model = wrapped(kind)
    optimizer = with_momentum(model)
    train(model, range(2), optimizer)
    states = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    first = train(model, range(2, 4), optimizer)
    model.load_state_dict(states[0])
    optimizer.load_state_dict(states[1])
    for module in model.modules():
        getattr(module, "unshard", tuple)()
    if rank == 0:
        model(batch(9))
    dist.barrier()
    flat(model)
    return first, train(model, range(2, 4), optimizer)


@pytest.mark.ci(only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_state_that_all_ranks_load_restores_the_residuals(kind):
    results, said = run(rolls_back, kind, auto=RESIDUALS)
    assert TAKEN in said and all(first.equal(again) for first, again in results)


def wraps_again(rank, has_residuals):
    gc.disable()
    net = nn.Linear(96, 96)
    for width in 96, 128:
        net.weight.data, net.bias.data = torch.ones(width, 96), torch.zeros(width)
        net.zero_grad()
        model = wrapped("ddp", net)
        optimizer = with_momentum(model)
        for _ in range(4):
            model(torch.ones(96)).sum().backward()
            optimizer.step()
        reducer = weakref.ref(importlib.import_module("tersum.torch._compress").reducer_of(model))
        state = optimizer.state_dict() if has_residuals else None  # It refers to Tersum's state.
        del model
        assert state or reducer() is None


@pytest.mark.parametrize("spec", [LEAN, RESIDUALS])
def test_a_dropped_ddp_takes_its_autograd_nodes_along_without_the_collector(spec):
    assert run(wraps_again, spec == RESIDUALS, auto=spec).said.count(TAKEN) == 2


def unfreezes(rank, kind):
    net = Net().requires_grad_(False)
    net.last.bias.requires_grad_(True)
    model = wrapped(kind, net)
    train(model, range(2))
    model.requires_grad_(True)
    return train(model, range(2, 5))


@pytest.mark.ci(only=["fsdp1-ab"])
@pytest.mark.parametrize(("kind", "hosts"), [("fsdp1", "ab"), ("fsdp2", "ab"), ("hsdp", "aabb")])
def test_a_model_gets_the_compressor_once_enough_of_it_is_unfrozen(kind, hosts):
    said = same(unfreezes, kind, auto=LEAN, hosts=hosts, tolerance=0.01)
    before, _, after = said.partition(f"with {LEAN} on 2 hosts")
    count = sum(one.numel() for one in Net().parameters())
    assert "tersum: " in before and f"gradients of {count:,} parameters: 4." in after
    assert before.count("re-evaluates") == 1 and "re-evaluates" not in after
    assert "skipped it" not in after
    assert "measured before" not in after  # The trial of the head alone says nothing of the rest.


def waits_and_is_dropped(rank):
    """The second model's parameters are all hidden in a reentrant checkpoint."""
    gc.disable()
    wrapped("hsdp")(batch(0))
    if rank == 0:
        gc.collect()
        nn.Linear(1, 1)(torch.ones(1)).sum().backward()
    net = Net().requires_grad_(False)
    net.layers.requires_grad_(True)
    inner = net.layers.forward
    net.layers.forward = lambda x: checkpoint(inner, x.requires_grad_(), use_reentrant=True)
    return train(wrapped("hsdp", net))


def test_a_backward_pass_decides_only_on_the_models_in_its_graph():
    said = same(waits_and_is_dropped, auto=LEAN, hosts="aabb", tolerance=0.01)
    assert said.count(TAKEN) == 1


class Averaging:
    def allocate(self, size, **keywords):
        return torch.empty(size, **keywords)

    def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
        dist.all_reduce(input_tensor, op, group=group)
        output_tensor.copy_(input_tensor.view(2, -1)[group.rank()])


def replaces_a_collective(rank):
    model = wrapped("fsdp2")
    train(model, range(1))
    for module in model.layers:
        module.set_custom_reduce_scatter(Averaging())
    return train(model, range(1, 3))


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({}, f"{LEFT} the program has now replaced a collective"),
        ({"TERSUM_TORCH_WEIGHTS": "delta"}, "Warning: FSDPNet now bypasses Tersum"),
    ],
)
def test_a_late_collective_of_the_programs_own_gets_a_line(variables, words):
    said = same(replaces_a_collective, auto="none", environment=variables)
    assert said.count(TAKEN) == said.count(words) == said.count(" not counted: ") == 1


def own_hook(state, bucket):
    return default_hooks.allreduce_hook(state, bucket)


def gives_way(rank, kind, ending):
    """The gradients do not depend on the weights, so all that is delivered gives the plain sum."""
    model = wrapped(kind, nn.Linear(96, 192))
    optimizer = torch.optim.SGD(model.parameters(), 1)
    for number in range(5):
        is_false = number == 3 and ending == "cleared"
        optimizer.zero_grad()
        values = batch(number).repeat(1, 6)
        (model(values[:, :96]) * values * (9 if is_false else 1)).sum().backward()
        if number == 3 and ending != "inside a step":
            (optimizer.zero_grad if is_false else optimizer.step)()
        if number == 3 and kind == "ddp":
            model.register_comm_hook(None, own_hook)
        elif number == 3:
            model.set_custom_reduce_scatter(Averaging())
        if number != 3 or ending == "inside a step":
            optimizer.step()
    return flat(model)


def gives_way_at_any_time(rank, kind):
    found = []
    for ending in "applied", "cleared", "inside a step":
        torch.manual_seed(0)
        found.append(gives_way(rank, kind, ending))
    return found


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_model_that_is_handed_back_gets_its_residuals(kind):
    ours = run(gives_way_at_any_time, kind, auto="topk:ratio=0.05+ef")
    assert ours.said.count(TAKEN) == ours.said.count(f"{LEFT} the program has now") == 3
    plain = run(gives_way_at_any_time, kind).results
    torch.testing.assert_close(ours.results, plain, atol=1e-3, rtol=0)


def resumes_after_giving_way(rank):
    """The steps after the resume have no gradients, so they deliver only what the file owes."""
    saved = None
    for scale in 1, 0:
        torch.manual_seed(0)
        net = nn.Linear(96, 192)
        model, optimizer = wrapped("ddp", net), torch.optim.SGD(net.parameters(), 1)
        for part, state in zip((net, optimizer), saved or ()):
            part.load_state_dict(state)
        for number in range(3):
            optimizer.zero_grad()
            values = batch(number).repeat(1, 6)
            (model(values[:, :96]) * values * scale).sum().backward()
            optimizer.step()
        if scale:
            model.register_comm_hook(None, own_hook)
            saved = copy.deepcopy([net.state_dict(), optimizer.state_dict()])
    return flat(model)


def test_a_save_right_after_giving_way_has_the_residuals():
    ours = run(resumes_after_giving_way, auto="topk:ratio=0.05+ef")
    assert ours.said.count(TAKEN) == 2
    plain = run(resumes_after_giving_way).results
    torch.testing.assert_close(ours.results, plain, atol=1e-3, rtol=0)


def unfreezes_inside_a_step(rank):
    net = Net().requires_grad_(False)
    net.last.bias.requires_grad_(True)
    model = wrapped("fsdp2", net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(5):
        model.set_requires_gradient_sync(number % 2 == 1)
        if number == 3:
            model.layers.requires_grad_(True)
        model(batch(number)).backward()
        if number % 2:
            optimizer.step()
            optimizer.zero_grad()
    return flat(model)


def test_a_new_decision_waits_for_the_last_micro_batch():
    local = {"TERSUM_TORCH_ACCUMULATION": "local"}
    said = same(unfreezes_inside_a_step, auto=LEAN, environment=local)
    assert said.count("re-evaluates") == 1


def trains_ddp(rank):
    train(wrapped("ddp"), range(4))


def test_the_figures_are_those_of_a_whole_host_whichever_has_rank_0():
    size = 4 * sum(one.numel() for one in Net().parameters())
    for hosts in "abb", "aab":
        said = run(trains_ddp, auto=LEAN, hosts=hosts).said
        sent, ring = step_bytes(said)
        assert float(re.search(r"(\S+) bits each", said)[1]) == pytest.approx(4.3, abs=0.15)
        assert sent == pytest.approx(size * 4.5 / 32, rel=0.1)
        assert ring == pytest.approx(size * 4 / 3, rel=0.01)
