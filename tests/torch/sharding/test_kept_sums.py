"""The parts of accumulation="local": its option, the frameworks' signs, and the sums of a host."""

import math
import sys
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from micro_batches import Program
from tersum.torch._counters import Counters, Hosts
from tersum.torch._gradients import local
from tersum.torch._gradients.local import signs
from tersum.torch._gradients.local.steps import Steps
from tersum.torch._gradients.local.sums import HostSums, Limits, _Layout
from tersum.torch._gradients.pieces import Piece
from tersum.torch._groups import backend_of
from torch import nn

pytestmark = pytest.mark.long


def test_the_option_has_one_spelling_and_overrides_its_variable(monkeypatch):
    monkeypatch.setenv("TERSUM_TORCH_ACCUMULATION", "local: share=gpu")
    assert local.spec_of(None) == local.spec_of("") == "local:share=gpu"
    for spec, right in [
        ("none", ""),
        (" local", "local"),
        ("local:share = pinned", "local"),
        ("local:share=gpu", "local:share=gpu"),
    ]:
        assert local.spec_of(spec) == local.meaning_of(spec) == right
    assert (local.meaning_of(""), local.meaning_of("lo cale")) == ("", "lo cale")
    monkeypatch.setenv("TERSUM_TORCH_ACCUMULATION", "host")
    with pytest.raises(ValueError, match='^TERSUM_TORCH_ACCUMULATION="host"'):
        local.spec_of(None)


def test_accelerate_speaks_only_for_the_models_that_it_has_prepared(monkeypatch):
    shared, prepared = {}, SimpleNamespace(_is_accelerate_prepared=True)
    module = SimpleNamespace(GradientState=SimpleNamespace(_shared_state=shared))
    monkeypatch.setitem(sys.modules, "accelerate.state", module)
    monkeypatch.delitem(sys.modules, "transformers.trainer", raising=False)
    assert not signs.framework_accumulates(prepared)
    for syncs in True, False:
        shared["sync_gradients"] = syncs
        assert signs.framework_accumulates(prepared) != syncs
        assert not signs.framework_accumulates(object())
    for has_trainer, plugin, passes in [
        (False, {"num_steps": 4}, 1),
        (False, {"sync_each_batch": True}, 1),
        (False, {"sync_each_batch": True, "num_steps": 4}, 4),
        (True, {"sync_each_batch": True, "num_steps": 1}, 2),
        (True, {"sync_each_batch": True, "num_steps": 3}, 3),
    ]:
        if has_trainer:
            monkeypatch.setitem(sys.modules, "transformers.trainer", SimpleNamespace())
        shared["plugin_kwargs"] = plugin
        assert (signs.undeferred_passes(prepared), signs.undeferred_passes(object())) == (passes, 1)


class Loop:
    """Stands for the loops of Lightning's Trainer."""

    def __init__(self, is_early):
        fit_loop = SimpleNamespace(_should_accumulate=lambda: is_early)
        self.trainer = SimpleNamespace(accumulate_grad_batches=5, fit_loop=fit_loop)

    def run(self, function, model):
        return function(model)


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_lightning_speaks_only_while_its_loop_runs(monkeypatch, package):
    for name, kind in (
        ("fit_loop", "_FitLoop"),
        ("optimization.automatic", "_AutomaticOptimization"),
    ):
        monkeypatch.setitem(sys.modules, f"{package}.loops.{name}", SimpleNamespace(**{kind: Loop}))
    model = object()
    for is_early in True, False:
        assert Loop(is_early).run(signs.framework_accumulates, model) == is_early
    assert Loop(True).run(signs.undeferred_passes, model) == 5
    assert Loop(True).run(signs.undeferred_passes, SimpleNamespace(no_sync=None)) == 1
    assert (signs.framework_accumulates(model), signs.undeferred_passes(model)) == (False, 1)


def pieces(name, *sizes):
    """Rank r owns a piece of sizes[r] elements."""
    starts = [sum(sizes[:rank]) for rank in range(len(sizes))]
    return [Piece(name, starts[r], (size,), torch.float32, r) for r, size in enumerate(sizes)]


def test_the_rank_in_the_owners_place_keeps_a_sum_on_each_other_host():
    layout = _Layout([0, 1, 0, 0, 1, 5])  # The hosts have the ranks 0 2 3, 1 4, and 5.
    kept = layout.bytes_kept(pieces("w", 1, 2, 4, 8, 16, 32))
    elements = {0: 2 + 32, 2: 16, 1: 1 + 8 + 32, 4: 4, 5: 31}
    assert kept == {rank: 4 * count for rank, count in elements.items()}
    assert (layout.per_host(kept), layout.per_host({})) == (3 * 4 * 34, 0)


def sums_inside_hosts(me):
    """Rank 0 keeps 7 + 50 floats of `w` and `v`, which is exactly its half of the budget."""
    modules = [pieces("w", 10, 20, 7), pieces("large", 99, 99, 99), pieces("v", 1, 1, 50)]
    modules += [pieces("late", 1, 1, 1), [Piece("everyone's", 0, (1,), torch.float32)]]
    hosts, counters, cpu = Hosts(), Counters(), torch.device("cpu")
    sums = HostSums(dist.group.WORLD, hosts, counters, modules, cpu, "local", Limits())
    assert [one[0].parameter for one in modules if sums.takes([one[0].parameter])] == ["w", "v"]
    assert not sums.takes(["w", "large"]) and sum(hosts.kept_bytes.values()) == 456
    base, own = torch.arange(1.0, 38), [slice(0, 10), slice(10, 30), slice(30, 37)][me.rank]
    of_host, delivered, sent = base * (100 if me.rank == 2 else 11), [], []
    for factor, discards in (1, False), (5, True), (2, False):
        values = base * factor * 10**me.rank
        sums.start("key", {"w": values}, values, lambda one=values: delivered.append(one[own]))
        sums.finish(discards)
        sent.append(counters.read(0, []))
    assert torch.equal(torch.stack(delivered), torch.stack([of_host[own], 2 * of_host[own]]))
    assert sent[2]["sent_bytes"] == 3 * sent[0]["sent_bytes"] and not sent[2]["link_sent_bytes"]
    assert (sent[0]["sent_bytes"] > 0) == (me.rank < 2)
    sums.clear_columns("w", 2, 3)
    right, last = torch.ones(37), torch.ones(37)
    for start, stop in [[(30, 37)], [], [(0, 10), (10, 30)]][me.rank]:
        right[start:stop] += 3 * of_host[start:stop]
        right[start + 2 : start + 5] = 1
    for _ in range(2):  # The second call finds nothing.
        sums.add_to({"w": last})
        assert torch.equal(last, right)
    sums.close()


def test_a_host_keeps_the_sums_of_the_modules_that_fit_its_budget(job, capfd):
    job(sums_inside_hosts, hosts="aab", device="cpu", environment={"TERSUM_DELTA_BYTES": "456"})
    said = capfd.readouterr().err
    assert said.count("needs 1.3 kB per host, but only 0.5 kB is available. So 2 of 4 modules") == 1
    assert "Free host memory" in said and "unfrozen" not in said and "was closed" not in said


def watching(*gradients, is_visible=True):
    """Returns Steps after an early pass, its parameters, and the indices of dropped sums."""
    steps, dropped = Steps([backend_of(dist.group.WORLD)], ""), []
    parameters = [nn.Parameter(torch.zeros(len(one))) for one in gradients]
    indices = {one: index for index, one in enumerate(parameters)}
    for parameter, gradient in zip(parameters, gradients):
        parameter.grad = torch.tensor(gradient)
    steps.owe(parameters, lambda some: dropped.extend(map(indices.get, some)), is_visible)
    steps.end_pass()
    return steps, parameters, dropped


def votes(me):
    uneven = [1.0] * me.rank  # Rank 0 has an empty shard.
    for gradients, cleared, right in [
        (([1.0], [-2.0]), [1], [1]),
        (([1.0], [0.0]), [0], [0, 1]),
        (([1.0], [0.0]), [], []),
        (([math.nan], [math.inf]), [], []),
        ((uneven, [2.0]), [0], [0]),
        (([1.0], uneven), [0], [0]),
    ]:
        steps, parameters, dropped = watching(*gradients)
        for index in cleared:
            parameters[index].grad = None
        steps.begin_pass(True, [])
        assert dropped == right, gradients
        steps.close()

    steps, parameters, _ = watching([1.0])
    if me.rank == 1:
        parameters[0].grad.zero_()
    with pytest.raises(RuntimeError, match=r"zero_grad\(\) on all ranks"):
        steps.begin_pass(True, [])
    steps.close()

    steps, parameters, dropped = watching([1.0], is_visible=False)
    parameters[0].grad = None
    assert steps.is_unfinished()
    torch.optim.SGD([nn.Parameter(torch.zeros(1))]).step()  # Another model may make its step.
    calls = []
    with pytest.raises(RuntimeError, match=r"optimizer.step\(\) was called"):
        torch.optim.SGD(parameters).step(closure=lambda: calls.append("early"))
    assert calls == ["early"] and not dropped
    steps.close()


def test_the_ranks_agree_on_which_gradients_were_thrown_away(job):
    job(votes, device="cpu")


def closes(me):
    for kind, sign in ("fsdp2", "accelerate"), ("fsdp2", "fsdp"), ("fsdp1", "fsdp"):
        program = Program(me, kind, sign).run("early")
        with pytest.raises(RuntimeError, match="Run the last micro-batch before you close"):
            program.reducer.close()
        right = Program(me, kind, sign, spec=None).run("early last step")
        torch.testing.assert_close(program.run("last step").weights(), right.weights())
        program.run("early drop" * (sign == "accelerate" or kind == "fsdp1")).reducer.close()
        assert "zero_grad" not in vars(program.model)


def test_close_is_refused_while_it_would_lose_sums(job):
    job(closes, hosts="ab")
