"""The private state of FSDP, DDP and process groups follows PyTorch's public calls."""

import datetime
import warnings
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from meshes import mesh_of, named_mesh
from tersum import _beside, _torch_private
from tersum.torch._frameworks.ddp import private as ddp_private
from tersum.torch._frameworks.fsdp1 import private as fsdp1_private
from tersum.torch._frameworks.fsdp2 import private as fsdp2_private
from tersum.torch._frameworks.fsdp2 import units as fsdp2_units
from tersum.torch._frameworks.fsdp2.private import PostBackward, Unsharding, sharded_units
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.nn.parallel import DistributedDataParallel


def sharded(shape=(3,), **options):
    """Returns a layer of five rows, so that the last of three shards is padded, and its unit."""
    model = fsdp.fully_shard(nn.Linear(4, 5), mesh=mesh_of("cpu", shape), **options)
    return model, *sharded_units(model)


def settings_of_a_unit(rank):
    model, unit = sharded(mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
    assert (unit.shard, unit.shards, unit.replicas, unit.gathered_bytes()) == (rank, 3, 1, 60)
    post = PostBackward(unit)
    for setter, flags in (
        (lambda _: None, (True, True, True)),
        (model.set_requires_all_reduce, (True, False, True)),
        (model.set_reshard_after_backward, (True, False, False)),
        (model.set_requires_gradient_sync, (False, False, False)),
    ):
        setter(False)
        assert (post.reduces, post.reaches_all_ranks, post.reshards) == flags
    handle = model.bias.register_post_accumulate_grad_hook(print)
    assert unit.reads_gradients_at_once()
    handle.remove()
    unit.all_reduce_hook = print
    assert unit.reads_gradients_at_once() and unit.all_reduce_hook is print
    assert sharded(offload_policy=fsdp.CPUOffloadPolicy(False))[1].reads_gradients_at_once()

    # Only Tersum's collectives are taken back.
    ours = type("Collective", (), {"__module__": "tersum.torch"})()
    for given, right in (
        ((ours, "theirs"), (unit.all_gather, "theirs")),
        (("theirs", ours), ("theirs", unit.reduce_scatter)),
    ):
        fsdp2_units.set_collectives(unit, *given)
        Unsharding(unit).wrap_pre_forward(print)
        unit.restore_collectives()
        (now,) = sharded_units(model)
        assert (now.all_gather, now.reduce_scatter) == right
        assert "pre_forward" not in vars(unit._unit)


def hidden_gradients(rank):
    model, unit = sharded()
    post, weight, bias = PostBackward(unit), model.weight, model.bias
    model.set_requires_gradient_sync(False)

    def reduce(hides):
        model(torch.full((4,), rank + 1.0)).sum().backward()  # The weight's mean gradient is 2.
        post.reduce_anyway(unit._unit.post_backward, hides)
        assert not post.reduces and not unit._unit.all_reduce_grads

    for before, after in (None, 4), (4, 8):
        for _ in range(2):
            reduce(hides=True)
        assert weight.grad is None if before is None else weight.grad.to_local().eq(before).all()
        post.reveal()
        assert weight.grad.to_local().eq(after).all() and not unit.hidden
    reduce(hides=False)
    assert weight.grad.to_local().eq(10).all() and not unit.hidden
    reduce(hides=True)
    unit.add_to_gradient(1, torch.tensor([10.0, 20.0]))
    assert bias.grad.to_local().eq(5).all()
    assert unit.hidden[1].to_local().tolist() == ([11] if rank == 2 else [11, 21])

    model, unit = sharded()
    model.unshard()
    model.weight.grad = torch.ones(5, 4)
    PostBackward(unit).fill_gradients([0, 1])
    assert (model.weight.grad.sum(), model.bias.grad.tolist()) == (20, [0] * 5)
    before = set(vars(unit._unit))
    PostBackward(unit).wrap(print, print)
    PostBackward(unit).unwrap()
    assert set(vars(unit._unit)) == before


def replicas_of_a_unit():
    (model, unit), (other, _), seen = sharded((3, 1)), sharded((3, 1)), []
    assert (unit.shards, unit.replicas) == (1, 3)
    ours = unit.all_reduce = lambda tensor, group, **_: seen.append((len(tensor), group))
    for one in model, other:
        one(torch.ones(4)).sum().backward()
    assert seen == [(25, unit.replica_group)] and unit.all_reduce is ours
    assert sharded_units(model)[0].replica_group is unit.replica_group


def roots_and_checkpoints():
    inner, _ = sharded()
    outer, seen = fsdp.fully_shard(nn.Sequential(inner), mesh=mesh_of("cpu", (3,))), []

    def roots(*_):
        seen.append([fsdp2_private.root_about_to_run(m._get_fsdp_state()) for m in (outer, inner)])

    inner.register_forward_hook(roots)
    roots()
    outer(torch.ones(4)).sum().backward()
    roots()
    assert seen == [[outer, inner], [None, None], [outer, None]]

    model, seen = nn.Linear(1, 1), []
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.register_step_pre_hook(
        lambda *_: seen.append(_torch_private.is_initialising_optimizer())
    )
    get_optimizer_state_dict(model, optimizer)
    optimizer.step()
    assert seen == [True, False]


def units(me):
    fsdp2_private.require_collectives()
    settings_of_a_unit(me.rank)
    hidden_gradients(me.rank)
    replicas_of_a_unit()
    roots_and_checkpoints()


@pytest.mark.long
def test_a_unit_of_fully_shard_shows_its_settings_and_hides_gradients(job):
    job(units, ranks=3, device="cpu", backend="gloo")


def flat_parameters(me):
    def wrap(net, strategy):
        options = {"sharding_strategy": fsdp.ShardingStrategy[strategy], "use_orig_params": True}
        return fsdp.FullyShardedDataParallel(net, device_id=me.device, **options)

    warnings.simplefilter("ignore", FutureWarning)  # of its deprecation
    layer = nn.Linear(4, 4)
    layer.tied = layer.bias
    inner, whole = wrap(layer, "SHARD_GRAD_OP"), wrap(nn.Linear(4, 4), "NO_SHARD")
    model = wrap(nn.Sequential(inner, whole), "FULL_SHARD")
    assert fsdp1_private.flat_wrappers_with_shards(model) == [inner]
    assert fsdp1_private.is_flattened(layer.weight)
    with model.no_sync():
        assert not fsdp1_private.reduces_gradients(model)
    assert fsdp1_private.reduces_gradients(model)

    def shown():
        return {name: id(one) for name, one in layer.named_parameters(remove_duplicate=False)}

    originals, loss = shown(), model(torch.ones(4)).sum()
    views = shown()
    with fsdp1_private.showing_originals(model):
        assert shown() == originals
    assert shown() == views != originals
    loss.backward()
    assert fsdp1_private.flat_root_about_to_run(inner) is None

    if torch.__version__ >= "2.11":
        mesh = named_mesh("cpu", "gloo", dp=2, tp=1)  # With a backend, "dp" gets its own group.
        assert _torch_private.unflattened_dimensions(mesh) == [("dp", {0, 1})]


@pytest.mark.long
def test_fsdp1_shows_its_original_parameters_between_the_passes(job):
    job(flat_parameters, device="cpu", backend="gloo")


def joins_and_hooks(_):
    model, other = (DistributedDataParallel(nn.Linear(2, 2)) for _ in range(2))
    assert ddp_private.may_copy_early(model) and not ddp_private.may_run_out_of_inputs(model)
    for name in "find_unused_parameters", "static_graph", "skip_all_reduce_unused_params":
        special = DistributedDataParallel(nn.Linear(2, 2), **{name: True})
        assert not ddp_private.may_copy_early(special), name
    with Join([model, other], divide_by_initial_world_size=False):
        assert ddp_private.may_run_out_of_inputs(model)
        assert not ddp_private.may_copy_early(model)
        assert not ddp_private.divides_by_active_ranks(other)
    assert not ddp_private.may_run_out_of_inputs(model)
    join = Join([model])
    ddp_private.begin_join(model, Join([other]))
    assert not ddp_private.may_run_out_of_inputs(model)
    ddp_private.begin_join(model, join)
    assert ddp_private.may_run_out_of_inputs(model)
    Join([model], throw_on_early_termination=True)
    assert not ddp_private.may_run_out_of_inputs(model)

    assert ddp_private.name_of_communication_hook(model) == ""
    model.register_comm_hook("state", allreduce_hook)
    assert ddp_private.name_of_communication_hook(model) == "allreduce_hook"
    ddp_private.list_as_communication_hook(model, print)
    assert model._comm_hooks == [(print, "state")]
    other._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    assert "FP16_COMPRESS" in ddp_private.name_of_communication_hook(other)

    alone = dist.new_group([dist.get_rank()], use_local_synchronization=True)
    if (before := _torch_private.count_collectives()) is not None:
        for group in None, alone, None:
            dist.all_reduce(torch.ones(1), group=group)
        assert _torch_private.count_collectives() == before + 2


@pytest.mark.long
def test_ddp_tells_of_joins_and_hooks(job):
    job(joins_and_hooks, device="cpu", backend="gloo")


class Group:
    """Stands in for a process group with a backend for each type of device."""

    def __init__(self, bound_device_id=None, **backends):
        self._backends, self.bound_device_id, self.hooks = backends, bound_device_id, {}
        self._device_types = [torch.device(kind) for kind in backends]
        self.register_pre_hook, self.unregister_pre_hook = self.hooks.__setitem__, self.hooks.pop

    def _get_backend(self, device):
        return self._backends[device.type]

    def get_group_store(self):
        return SimpleNamespace(timeout=datetime.timedelta(seconds=9))


def backend(name, calls=0, is_initialized=False, seconds=None):
    return SimpleNamespace(
        name=lambda: name,
        _get_sequence_number_for_group=lambda: calls,
        _is_initialized=lambda: is_initialized,
        options=seconds and SimpleNamespace(_timeout=datetime.timedelta(seconds=seconds)),
    )


@pytest.mark.parametrize(
    ("group", "is_lazy", "has_met", "is_foreign"),
    [
        (Group(cuda=backend("tersum")), "1", True, False),
        (Group(cuda=backend("gloo")), "0", True, False),
        (Group(cuda=backend("gloo")), "True", False, False),
        (Group(cuda=backend("FAKE", calls=1)), "0", False, False),
        (Group(cpu=backend("mpi")), "0", False, False),
        (Group(cuda=backend("nccl"), cpu=backend("gloo")), "0", True, True),
        (Group(cuda=backend("nccl", calls=1)), "0", True, True),
        (Group(cuda=backend("nccl2", calls=1)), "0", True, True),
        (Group(cuda=backend("nccl", is_initialized=True)), "0", False, True),
        (Group("cuda:0", cuda=backend("nccl")), "0", False, True),
        (Group("cuda:0", cuda=backend("nccl", is_initialized=True)), "0", True, True),
    ],
)
def test_backends_tell_whether_ranks_have_connected_and_kernels_may_wait(
    monkeypatch, group, is_lazy, has_met, is_foreign
):
    monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", is_lazy)
    assert _torch_private.has_met(group) == has_met
    assert _beside.is_of_other_library(group) == is_foreign


@pytest.mark.parametrize("name", ["nccl", "nccl2", "nccl-lazy", "nccl-legacy"])
def test_every_backend_for_nccl_has_one_name(name):
    assert _torch_private.common_name(name) == "nccl"
    names = _torch_private.backend_names(Group(cpu=backend("gloo"), cuda=backend(name)))
    assert list(names.values()) == ["gloo", "nccl"]


def test_a_group_has_the_longest_timeout_of_its_backends_or_that_of_its_store():
    both = Group(cpu=backend("gloo", seconds=3), cuda=backend("nccl", seconds=5))
    assert [*map(_torch_private.timeout_of, (both, Group(cpu=backend("mpi"))))] == [5, 9]


@pytest.mark.parametrize(
    ("new", "old", "writes"), [(None, "", 1), (None, "False", 0), ("0", "1", 0), ("1", "0", 1)]
)
def test_the_newer_variable_decides_whether_calls_are_dumped(monkeypatch, new, old, writes):
    ranks = []
    dump = SimpleNamespace(_dump_fr_trace_file=lambda rank, **_: ranks.append(rank))
    monkeypatch.setattr(_torch_private, "_C10D", dump)
    monkeypatch.setenv("TORCH_NCCL_DUMP_ON_TIMEOUT", old)
    monkeypatch.setenv("TORCH_FR_DUMP_ON_TIMEOUT", new or "")
    if new is None:
        monkeypatch.delenv("TORCH_FR_DUMP_ON_TIMEOUT")
    _torch_private.write_recorded_calls(3)
    assert ranks == [3] * writes


class Waiter:
    count = 0

    def wait(self):
        self.count += 1


def beside_nccl(_):
    gloo, nccl = Group(cuda=backend("gloo")), Group(cuda=backend("nccl"))
    for group in gloo, nccl:
        assert not _beside.has_other_library()
        dist.distributed_c10d._world.pg_map[group] = None
    assert _beside.has_other_library()
    if _beside.can_precede_calls():
        waiters = [Waiter() for _ in range(3)]
        for index in range(3):
            _beside.before_calls(waiters[index].wait)
        del waiters[1]
        (hook,), cpu, gpu = nccl.hooks.values(), torch.ones(1), torch.ones(1, device="meta")
        for inputs, outputs, count in ([cpu], [cpu], 0), ([], [], 1), ([cpu], [gpu], 2):
            hook(SimpleNamespace(input_tensors=inputs, output_tensors=outputs))
            assert [one.count for one in waiters] == [count, count] and not gloo.hooks
        _beside._unhook()
        assert not nccl.hooks


@pytest.mark.long
def test_living_exchanges_end_before_barriers_and_gpu_calls_of_nccl(job):
    job(beside_nccl, ranks=1, backend=None)
