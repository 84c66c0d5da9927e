"""Which models an adapter or the launcher sets up, when it does so, and with which options."""

import dataclasses
import gc
import logging.handlers
from types import SimpleNamespace
from unittest import mock

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch._attach import Options, Policy, attach, attachment_of, driver, first_pass, policy
from tersum.torch._attach.kinds import is_first_rank, kind_of
from tersum.torch._attach.optimizer_state import optimizers_of
from tersum.torch._attach.parts import Parts, Watcher
from tersum.torch._attach.records import name_of, record_of
from tersum.torch._attach.states import Event
from tersum.torch._frameworks.ddp.attach import start_in_backward
from tersum.torch._weights.untrained import gatherer_of
from torch import nn
from torch.distributed import init_device_mesh
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

with_fully_shard = pytest.mark.skipif(torch.__version__ < "2.9", reason="needs PyTorch 2.9")


def ddp(width=4096, **options):
    model = nn.Linear(width, 1, bias=False)
    nn.init.zeros_(model.weight)
    return DistributedDataParallel(model, **options)


def sharded(shape=(2,), names=None):
    return fully_shard(nn.Linear(64, 64), mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 1)


def loss_of(model, value=1.0):
    return model(torch.full([getattr(model, "module", model).in_features], value)).sum()


def test_the_options_keep_each_argument_and_ignore_how_they_came_about(monkeypatch):
    options = Options.of("fp16", {"a": "none"}, "", True, "delta", accumulation="local")
    named = {"weights": "delta", "accumulation": "local", "overlap": True, "sync": ""}
    assert options == Options("fp16", {"a": "none"}, problem="p", **named)
    monkeypatch.setenv("TERSUM_COMPRESSOR_RULES", "a=bf16")
    assert str(Options.of("fp16")) == "fp16 and rules"
    monkeypatch.setenv("TERSUM_TORCH_OVERLAP", "maybe")
    assert not Options.of(overlap=False).overlap
    monkeypatch.setenv("TERSUM_TORCH_SYNC", " local ")
    assert Options.of().sync == "local"
    for name in "overlap", "weights", "accumulation":
        with pytest.raises(ValueError, match="^TERSUM_TORCH_SYNC=local replaces"):
            Options.of(**{name: "given"})
    for word in "1", " True", "YES", "on", "0", "Off", "false", "no", "":
        monkeypatch.setenv("SWITCH", word)
        assert Options.of(switches=("SWITCH",)).problem == ""
        assert policy.is_on("SWITCH") == (word in ("1", " True", "YES", "on"))
    monkeypatch.setenv("SWITCH", "2")
    with pytest.raises(ValueError, match="SWITCH=2 is not a boolean"):
        Options.of(switches=("SWITCH",))


@pytest.mark.parametrize(
    ("variables", "others_wait"),
    [
        ({"SLURM_NTASKS": "2"}, True),
        ({"SLURM_NTASKS": "2", "WORLD_SIZE": "1"}, False),
        ({"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}, True),
        ({"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "x"}, False),
        ({"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "x"}, True),
    ],
)
def test_a_problem_waits_for_the_ranks_that_nothing_would_end(monkeypatch, variables, others_wait):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    if others_wait:
        assert Options.of(problem="it is wrong").problem == "it is wrong"
    else:
        with pytest.raises(ValueError, match="it is wrong"):
            Options.of(problem="it is wrong")


def train_parts(me):
    handler = logging.handlers.BufferingHandler(100)
    logging.getLogger("tersum.torch").addHandler(handler)
    parent = nn.ModuleDict({"net": ddp(), "net2": ddp(8192), "teacher": ddp()})
    nets, frozen = [parent["net"], parent["net2"]], sharded().requires_grad_(False)
    optimizers = list(map(sgd, nets))
    wrapper = SimpleNamespace(param_groups=optimizers[1].param_groups, inner=optimizers[1])
    assert optimizers_of(nets[1].parameters(), [*optimizers, wrapper]) == [wrapper]
    options = Options.of("fp16", {"net2.*": "bf16", "*.typo": "none"}, overlap=True)
    parts = Parts(parent, [*optimizers, wrapper], Policy(options))
    made = list(map(attachment_of, nets))
    assert parts.attachments == made
    assert [one.optimizers for one in made] == [[one] for one in optimizers]
    unmatched = [one.args[0] for one in handler.buffer if "matches no parameter" in one.msg]
    assert unmatched == ["*.typo"] * (me.rank == 0)

    for _ in range(2):
        loss_of(frozen)
        for net, optimizer in zip(nets, optimizers):
            optimizer.zero_grad()
            loss_of(net, 0.1).backward()
            optimizer.step()
    parts.finish()
    rounded = [-2 * torch.tensor(0.1).to(dtype).item() for dtype in (torch.half, torch.bfloat16)]
    assert [net.module.weight[0, -1].item() for net in nets] == rounded
    weights, counters = gatherer_of(frozen).statistics()["dense_bytes"], parts.statistics()
    assert weights > 0 and counters["steps"] == 2
    assert counters["dense_bytes"] == 2 * 4 * (4096 + 8192) + weights
    del frozen
    gc.collect()
    assert parts.statistics() == counters

    parts.stop_watching()
    loss_of(late := sharded().requires_grad_(False))
    assert gatherer_of(late) is None
    made[0].close()
    assert parts.attachments == made[1:] and not nets[0]._forward_pre_hooks
    made[1].close()
    with pytest.raises(ValueError, match="the program called compress"):
        parts.statistics()


@pytest.mark.long
@with_fully_shard
def test_trained_parts_get_their_own_optimizers_and_rules_and_only_bytes_add_up():
    run_ranks(train_parts, backend="gloo")


def refuse(me):
    options, plain = Options.of("fp16"), nn.Linear(2, 2)
    plain.bias.requires_grad_(False)
    for model, words in (
        (nn.ModuleDict({"teacher": ddp(), "head": plain}), "no optimizer updates 'teacher'"),
        (nn.Linear(2, 2).requires_grad_(False), "no parameter of Linear requires a gradient"),
        (plain, "Linear is not wrapped in DDP"),
    ):
        with pytest.raises(ValueError, match=words):
            Parts(model, [sgd(plain)], Policy(options))
        lenient = Policy(options, may_leave_alone=True)
        assert Parts(model, [sgd(plain)], lenient).attachments == []
    tt.compress(own := ddp(), "bf16")
    assert Parts(own, [], Policy(options, is_launcher=True)).attachments == []
    assert len(Parts(nn.Sequential(ddp()), [], Policy(options)).attachments) == 1
    with pytest.raises(ValueError, match="needs an optimizer, but none has the parameters of Lin"):
        attach(ddp(), [], Options.of(sync="local"))
    with pytest.raises(ValueError, match="^rank 1: it is wrong$"):
        attach(ddp(), [], dataclasses.replace(options, problem="it is wrong" * me.rank))

    alone = dist.new_subgroups(1)[0]
    for group, place in (None, (me.rank, 2, me.rank == 0)), (alone, (0, 1, True)):
        attachment = attach(model := ddp(process_group=group), [], options)
        assert (attachment.rank, attachment.size, attachment.is_first) == place
        kind_of(model).require_no_own_hook()
    assert is_first_rank([alone, dist.group.WORLD]) == (me.rank == 0)
    (model := ddp()).register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(ValueError, match="has the communication hook fp16_compress_hook"):
        kind_of(model).require_no_own_hook()
    model.is_multi_device_module = True
    with pytest.raises(ValueError, match="a model on one device"):
        kind_of(model).refuse_unsupported()
    assert [name_of(one) for one in (model, plain)] == [
        "DistributedDataParallel of Linear",
        "Linear",
    ]


@pytest.mark.long
def test_a_model_that_cannot_be_set_up_is_refused_with_its_reason():
    run_ranks(refuse, backend="gloo")


def take_weights(model, spec):
    """Returns the Gatherer that an adapter's policy gives the model, or None."""
    before = gatherer_of(model)
    driver.tell(Policy(Options.of(weights=spec)), model, Event.GATHERS, 0)
    return None if gatherer_of(model) is before else gatherer_of(model)


def take_over(me):
    model = sharded().requires_grad_(False)
    model.unshard()
    assert not kind_of(model).must_start_in_forward()
    model.reshard()
    assert kind_of(model).must_start_in_forward()
    assert not kind_of(ddp()).must_start_in_forward()
    made = [take_weights(model, spec) for spec in ("", "", "qint:bits=8", "fp16", "")]
    assert [one and one.weights for one in made] == ["", None, "qint:bits=8", None, None]
    assert gatherer_of(model) is made[2]
    assert [dist.get_process_group_ranks(one) for one in kind_of(model).shard_groups()] == [[0, 1]]

    refused, compressed, replicated = sharded(), sharded(), sharded((2, 1), ("copies", "shards"))
    tt.compress(compressed, "fp16").close()
    assert take_weights(refused, f"qint:bits={4 + me.rank}") is None
    for one in refused, compressed, replicated:
        assert take_weights(one, "") is None
    reasons = [record_of(one).reason for one in (refused, compressed, replicated)]
    assert reasons == ["Tersum does not support its options", "", ""]
    assert kind_of(replicated).shard_groups() == []

    Watcher(Policy(Options.of(weights="fp16")))
    Watcher(Policy(Options.of(weights="qint:bits=8")))
    loss_of(model := sharded().requires_grad_(False))
    assert gatherer_of(model).weights == "qint:bits=8"


@pytest.mark.long
@with_fully_shard
def test_the_weights_of_another_model_are_taken_over_once():
    run_ranks(take_over, backend="gloo")


def start_late(me):
    models, started = [ddp(4) for _ in range(5)], []
    for model in *models[:4], models[0]:
        first_pass.wait_for_backward(model)
    first_pass.stop_waiting(models[3])
    with models[4].no_sync():
        first_pass.wait_for_backward(models[4])
    roots = (sum(loss_of(models[index]) for index in (0, 1, 3, 4)),)
    first_pass.start_waiting(started.append, roots, (models[2].module.weight,))
    assert started == []
    for _ in range(2):
        first_pass.start_waiting(started.append, roots, ())
        assert started == [models[1], models[0]]
    first_pass.stop_waiting(models[2])

    model, started = sharded(), []
    first_pass.wait_for_backward(model)
    loss = loss_of(model)
    first_pass.start_waiting(lambda one: (started.append(one), one.reshard()), (loss,), ())
    assert started == [model] and not hasattr(model.weight, "to_local")

    model, calls = ddp(), []
    declines, compresses = calls.append, lambda one: tt.compress(one, "bf16")
    for starts, dtype in ([declines, compresses], torch.float32), ([compresses], torch.bfloat16):
        for start in starts:
            start_in_backward(model, start)
        model.zero_grad()
        loss_of(model, 0.1).backward()
        assert model.module.weight.grad[0, 0] == torch.tensor(0.1).to(dtype).float()
    assert calls == [model]


@pytest.mark.long
def test_a_model_starts_once_in_the_backward_pass_that_reduces_its_gradients():
    run_ranks(start_late, backend="gloo")


def warn_of_rules(_):
    for rule, is_applied in ("b.weight", True), ("b.module.weight", False):
        parent = nn.ModuleDict({name: ddp(8192) for name in "ab"})
        optimizers = [torch.optim.SGD(parent.parameters())]
        with mock.patch.object(logging.getLogger("tersum.torch"), "log") as warning:
            Parts(parent, optimizers, Policy(Options.of("none", {rule: "bf16"})))
        parent["b"](torch.ones(8192)).backward()
        counters = tt.statistics(parent["b"])
        assert (counters["sent_bytes"] < counters["dense_bytes"]) == is_applied
        if dist.get_rank() == 0:
            assert warning.call_count == (not is_applied), warning.call_args_list


@pytest.mark.long
def test_a_rule_for_a_part_is_either_applied_or_warned_of():
    run_ranks(warn_of_rules, backend="gloo")
