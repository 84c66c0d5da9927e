"""No choice of TERSUM_AUTO rests on a guess, and it says when a run would get other choices."""

import collections
import gc
import importlib
import multiprocessing.util
import os
import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from rank_processes import collect_until
from torch import nn
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint import state_dict as states
from unchanged import LEAN, LEFT, TAKEN, Net, run, train, wrapped

pytestmark = pytest.mark.long

REPEAT = "add these to repeat this run: "
SIZE = 4 * sum(parameter.numel() for parameter in Net().parameters())


def holdings():
    """Returns the names of this process's threads, and the number of its descriptors."""
    names = [(path / "comm").read_text() for path in Path("/proc/self/task").iterdir()]
    return collections.Counter(names), len(os.listdir("/proc/self/fd"))


def tries_rates(rank, count, has_new_shapes):
    for number in range(count):
        net = Net()
        net.extra = nn.Parameter(torch.zeros(2 + 2 * number * has_new_shapes))
        model = wrapped("fsdp2", net)
        train(model, range(2), torch.optim.AdamW(model.parameters(), 0.5**number))
        del model, net
        gc.collect()
        dist.barrier()
        if number == 1:
            threads, descriptors = holdings()
    collect_until(lambda: not holdings()[0] - threads and holdings()[1] <= descriptors)
    return holdings()[0] - threads, max(0, holdings()[1] - descriptors)


@pytest.mark.parametrize(("count", "has_new_shapes"), [(3, True), (30, False), (8, True)])
def test_many_models_leave_no_thread_and_those_of_one_shape_share_a_trial(count, has_new_shapes):
    results, said = run(tries_rates, count, has_new_shapes, auto=LEAN, timeout=600)
    assert results == [({}, 0)] * 2
    assert said.count(f"{REPEAT}TERSUM_COMPRESSOR={LEAN} TERSUM_TORCH_WEIGHTS=delta ") == count
    assert said.count("measured with") == 1 or has_new_shapes


def trains_in_two_groups(rank):
    for _ in range(2):
        train(wrapped("ddp", process_group=dist.new_group()), range(1))


def test_a_new_process_group_of_the_same_ranks_needs_no_new_trial():
    said = run(trains_in_two_groups, auto=LEAN).said
    assert (said.count("measured with"), said.count("measured before")) == (1, 1)


def rewrites_its_weights(rank, has_random_bits):
    model = wrapped("fsdp2", reshard_after_forward=False)
    optimizer = torch.optim.SGD(model.parameters(), 1e-6)
    for number in range(11):
        train(model, [number], optimizer)
        for parameter in model.parameters() if has_random_bits else ():
            parameter.data.to_local().view(torch.int32).random_(-(2**31), 2**31)


@pytest.mark.parametrize("has_random_bits", [True, False])
def test_one_line_says_if_the_steps_show_that_delta_saves_nothing(has_random_bits):
    said = run(rewrites_its_weights, has_random_bits, auto=LEAN).said
    assert "tersum: 10 steps" in said and ("delta saves nothing" in said) == has_random_bits


RESIDUALS = "preset:small"  # Without state, an optimizer's checkpoint names no compressor.


def gains_nothing(rank):
    choices = importlib.import_module("tersum.torch._attach.estimates.choices")
    choices.best_of = lambda *_: choices.PLAIN


def saves_or_resumes(rank, kind, folder, resumes):
    model = wrapped(kind.removesuffix(" with dcp"))
    optimizer, path = torch.optim.AdamW(model.parameters()), folder / f"{rank}.pt"
    if resumes and kind.endswith("dcp"):
        dcp.load(state := states.get_optimizer_state_dict(model, optimizer), checkpoint_id=folder)
        states.set_optimizer_state_dict(model, optimizer, state)
    elif resumes:
        optimizer.load_state_dict(torch.load(path, weights_only=False))
    train(model, range(2), optimizer)
    if not resumes and kind.endswith("dcp"):
        dcp.save(states.get_optimizer_state_dict(model, optimizer), checkpoint_id=folder)
    elif not resumes:
        torch.save(optimizer.state_dict(), path)


@pytest.mark.ci(only=["ddp-None-gains_nothing-advised0"])
@pytest.mark.parametrize(
    ("kind", "first", "second", "advised"),
    [
        ("ddp", None, gains_nothing, [RESIDUALS]),
        ("ddp", None, None, []),
        ("ddp", gains_nothing, gains_nothing, []),
        ("fsdp2", None, gains_nothing, [RESIDUALS]),
        ("fsdp2 with dcp", None, gains_nothing, [RESIDUALS]),
    ],
)
def test_a_resume_with_another_compressor_names_the_variable_that_keeps_it(
    tmp_path, kind, first, second, advised
):
    run(saves_or_resumes, kind, tmp_path, False, auto=RESIDUALS, before=first)
    said = run(saves_or_resumes, kind, tmp_path, True, auto=RESIDUALS, before=second).said
    assert re.findall(r"resumes with .* add TERSUM_COMPRESSOR=(\S+) to keep", said) == advised


class Tiny(nn.Linear):
    def forward(self, x):
        return super().forward(x).square().mean()


def trains_two(rank, order):
    for name in order:
        train(wrapped("ddp", Tiny(32, 1) if name == "tiny" else Net()), range(1))


@pytest.mark.parametrize("order", [("tiny", "large"), ("large", "tiny")], ids="-".join)
def test_no_variables_repeat_a_run_whose_models_have_different_choices(order):
    said = run(trains_two, order, auto=LEAN).said
    assert TAKEN in said and LEFT in said
    is_withdrawn = "the variables printed above no longer repeat this run" in said
    assert (REPEAT in said) == is_withdrawn == (order[0] == "large")


def trains(rank):
    train(wrapped("fsdp2"), range(1))
    multiprocessing.util._run_finalizers(100)


def limits_one_host(rank):
    if rank == 0:
        os.environ["TERSUM_DELTA_BYTES"] = str(int(1.1 * SIZE))


def test_the_optimizer_of_one_host_takes_nothing_from_the_limit_of_another():
    said = run(trains, auto=LEAN, before=limits_one_host).said
    assert "weight all-gather: delta-encoded" in said and REPEAT in said


def test_no_variables_repeat_a_run_with_a_partial_copy():
    said = run(trains, auto=LEAN, environment={"TERSUM_DELTA_BYTES": str(SIZE // 2)}).said
    assert "% delta-encoded" in said and REPEAT not in said
