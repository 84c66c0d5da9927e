"""What the launcher notices of a program's optimizers, checkpoints, hooks and exit."""

import concurrent.futures
import contextlib
import copy
import dataclasses
import logging
import multiprocessing.util
import sys
from types import SimpleNamespace

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _launcher
from tersum.torch._attach import optimizer_state, policy, records
from tersum.torch._attach.driver import actions
from tersum.torch._attach.kinds import kind_of
from tersum.torch._frameworks.ddp import attach as ddp
from tersum.torch._resume import entry
from tersum.torch._resume.restorer import Restorer
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

LEAN, EF = "preset:lean", "topk:ratio=0.1+ef"


def launched(me, function, arguments):
    _launcher.install()
    warnings, handler = [], logging.Handler()
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("tersum.torch").addHandler(handler)
    function(me.rank, *arguments)
    dist.barrier()
    multiprocessing.util._run_finalizers(100)  # the launcher's end
    return warnings


def run(function, *arguments, ranks=2, **variables):
    """Returns the warnings of each rank."""
    environment = {f"TERSUM_{name.upper()}": value for name, value in variables.items()}
    options = {"ranks": ranks, "backend": "gloo", "environment": environment}
    return run_ranks(launched, function, arguments, **options)


def loss_of(model):
    return model(torch.arange(64.0).cos() * (dist.get_rank() + 1)).square().mean()


def step(optimizer, *wrapped):
    optimizer.zero_grad()
    for model in wrapped:
        loss_of(model).backward()
    optimizer.step()


def knows_optimizers(_):
    first, second = nn.Linear(3, 5), nn.Linear(5, 7)
    first.bias.requires_grad_(False)
    ours, other = (torch.optim.AdamW(one.parameters()) for one in (first, second))
    assert optimizer_state.of_model(second) == [other]
    assert optimizer_state.stateless_elements_on_cpu(nn.Linear(1, 1)) == 2 + 15 + 42
    second.weight.grad = torch.ones(7, 5)
    other.step()
    assert optimizer_state.stateless_elements_on_cpu(first) == 15 + 7
    assert optimizer_state.stateless_elements_on_cpu(nn.Linear(9, 9, device="meta")) == 22
    # Only an optimizer whose parameters are all frozen counts as frozen for the moment.
    first.requires_grad_(False)
    second.bias.requires_grad_(False)
    parameters = [*first.parameters(), *second.parameters()]
    with kind_of(first).thawed([ours, other]):
        assert [one.requires_grad for one in parameters] == [True, False, True, False]
    assert not first.weight.requires_grad

    third = nn.Tanh()
    for model, size in (first, 1), (second, 20), (third, 300):
        records.record_of(model).gpu_bytes = size
    records.record_of(first).is_trained = True
    assert actions._beside(first) == ([second, third], 320, False)
    assert actions._beside(third) == ([first, second], 21, True)


@pytest.mark.long
def test_it_knows_what_the_optimizers_train_and_what_other_models_hold():
    run(knows_optimizers, ranks=1)


def saves_two_models(rank):
    first, second = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)), nn.Linear(64, 32)
    first[0].weight.requires_grad_(False)
    wrapped = [DistributedDataParallel(one) for one in (first, second)]
    optimizer = torch.optim.SGD([*second.parameters(), *first.parameters()], 0.1, momentum=0.5)
    unrelated = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)

    def saved():
        dist.barrier()
        state = copy.deepcopy(optimizer.state_dict())
        dist.barrier()
        return state

    def origins(state):
        return {key: [one["rank"] for one in its] for key, its in state["tersum"].items()}

    step(optimizer, *wrapped)
    state = saved()
    whole = dict.fromkeys("03", [rank] if rank else [0, 1, 2])
    assert origins(state) == whole
    assert "tersum" not in unrelated.state_dict()
    lazy = optimizer.state_dict()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert origins(pool.submit(copy.deepcopy, lazy).result()) == whole
    losses = list(map(loss_of, wrapped))
    assert origins(saved()) == whole
    sum(losses).backward()
    optimizer.step()
    # Until a step takes the loaded residuals, a checkpoint passes them on.
    optimizer.load_state_dict(state)
    if rank == 0:
        old, new = (one["tersum"]["3"][2]["exchange"][""] for one in (state, saved()))
        assert torch.equal(old, new)
    else:
        saved()
    step(optimizer, *wrapped)
    assert not entry.loaded


@pytest.mark.long
def test_each_model_has_its_key_in_any_thread():
    assert run(saves_two_models, ranks=3, compressor=EF) == [[]] * 3


def test_ranks_resume_only_with_states_that_are_complete_and_of_one_moment():
    def chosen(states, other):
        """`other` says if rank 0 has loaded, has its own state or all states, and its step."""
        attachment = SimpleNamespace(
            rank=1, size=2, is_replicated=False, all_gather=lambda x: [[*other, False], x]
        )
        return Restorer._agree(SimpleNamespace(owner=attachment), states)

    def of(ranks, size, **more):
        return [{"rank": rank, "size": size, **more} for rank in ranks]

    has_own, has_none = [True, True, False, None], [False, False, False, None]
    for states in of([1], 2), of([0, 1, 2], 3), of([0], 4, step=5):
        assert chosen(states, has_own) == states
    for states in None, [], of([0], 2), of([1], 3), of([0, 1], 3):
        assert "does not include Tersum's state for all ranks" in chosen(states, has_own)
    assert "does not include" in chosen(of([1], 2), has_none)
    assert "does not include" in chosen([], has_none)
    assert chosen(None, has_none) == []
    assert "saved in different steps" in chosen(of([1], 2, step=4), [True, True, False, 3])


def has_hooks(rank):
    model, world = DistributedDataParallel(nn.Linear(64, 64)), dist.group.WORLD
    same, fewer = dist.new_group([0, 1]), [dist.new_group([one]) for one in (0, 1)][rank]
    half, low_rank = default_hooks.fp16_compress_hook, powerSGD_hook.powerSGD_hook
    cases = [(None, half), (same, half), (fewer, half), (world, default_hooks.allreduce_hook)]
    cases += [(SimpleNamespace(process_group=one), low_rank) for one in (None, fewer)]
    found = [ddp._is_superseded(model, *one, policy.launched) for one in cases]
    assert found == [True, True, False, True, True, False]
    model.register_comm_hook(None, half)
    assert kind_of(model).gradients().hook_factor == 0.5
    own = DistributedDataParallel(nn.Linear(64, 64))
    own.register_comm_hook(fewer, half)
    with pytest.raises(ValueError, match="hook fp16_compress_hook, and DDP allows only one"):
        loss_of(own)
    unasked = dataclasses.replace(policy.launched, chooses=True, may_leave_alone=True)
    assert not ddp._is_superseded(model, *cases[4], unasked)


@pytest.mark.long
def test_a_hook_of_pytorch_is_replaced_only_if_it_averages_over_the_models_ranks():
    run(has_hooks, compressor=LEAN)


def bypasses_ddp(rank):
    model = DistributedDataParallel(nn.Linear(64, 64))
    warned = []
    logging.getLogger("tersum.torch").addFilter(lambda _: warned.append(passes) or True)
    for passes in range(1, 9):
        if passes > 4:
            dist.all_reduce(torch.ones(1))
        torch.autograd.grad(loss_of(model.module), model.module.bias)
        loss_of(model.module).backward()
    assert warned == ([] if rank else [6])


@pytest.mark.long
def test_a_job_that_bypasses_ddp_is_warned_once_two_passes_have_followed_collectives():
    (warning,), _ = run(bypasses_ddp, compressor=LEAN)
    assert f"not compressed, despite {LEAN}" in warning
    assert warning.endswith("for the forward pass, not the module that it wraps")


def exits(_, status):
    model = DistributedDataParallel(nn.Linear(64, 64))
    step(torch.optim.SGD(model.parameters(), 0.1), model)
    assert tt.statistics(model)["steps"] == 1
    with contextlib.suppress(SystemExit):
        sys.exit(status)


@pytest.mark.long
def test_a_program_that_fails_gets_no_summary(capfd):
    for status in 0, 3:
        run(exits, status, compressor=LEAN)
        said = capfd.readouterr().err
        assert (said.count("takes over"), said.count("step time")) == (1, not status)
