"""Each private name of PyTorch in _torch_private.py still means what Tersum takes it for."""

import warnings

import pytest
import torch
import torch.distributed as dist
from small_models import Branch, Side, mlp, sgd
from tersum import _torch_private
from tersum.torch._backend import extension
from tersum.torch._frameworks.ddp import private as ddp_private
from tersum.torch._frameworks.fsdp1 import private as fsdp1_private
from tersum.torch._frameworks.fsdp2 import private as fsdp2_private
from tersum.torch._frameworks.fsdp2 import units as fsdp2_units
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.flop_counter import FlopCounterMode

pytestmark = pytest.mark.long(on="gpus")


def test_untested_releases_get_a_warning():
    major, minor = _torch_private.NEWEST_TESTED
    with pytest.warns(UserWarning, match=f"this is {major}.{minor + 1}"):
        _torch_private.warn_if_untested((major, minor + 1))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        _torch_private.warn_if_untested((major, minor))


def groups(_):
    dist.set_debug_level(dist.DebugLevel.DETAIL)
    assert isinstance(_torch_private.backends_of(dist.new_group())[0], extension.Backend)
    timeout = dist.distributed_c10d.timedelta(seconds=77)
    assert _torch_private.timeout_of(dist.new_group(backend="gloo", timeout=timeout)) == 77


def test_backends_and_timeouts_of_groups(job):
    job(groups)


def ddp(rank):
    side, net = Side(rank), Branch()
    model = side.ddp(net)
    assert not ddp_private.uses_python_reducer(model)
    assert not ddp_private.is_under_join(model)
    assert ddp_private.first_bucket_count(model) == 1
    assert not ddp_private.has_rebuilt_buckets(model)
    assert not ddp_private.divides_by_active_ranks(model)
    for by_initial in True, False:
        with model.join(divide_by_initial_world_size=by_initial):
            assert ddp_private.is_under_join(model)
            assert ddp_private.divides_by_active_ranks(model) != by_initial
    assert ddp_private.unreduced_parameters(model) == []
    net.with_extra = False
    side.loss(model, 0).backward()
    assert ddp_private.unreduced_parameters(model) == [6, 7]
    net = mlp()
    late = side.ddp(
        net,
        delay_all_reduce_named_params=[("0.bias", net[0].bias)],
        param_to_hook_all_reduce=net[0].weight,
        bucket_cap_mb=25,
    )
    assert [id(one) for one in ddp_private.delayed_parameters(late)] == [id(net[0].bias)]
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        assert ddp_private.uses_python_reducer(side.ddp(mlp()))


def test_ddp(job):
    job(ddp, device="cpu")


def sharded(rank):
    side, seen = Side(rank), []
    model = side.shard(Branch())
    model.with_extra = False
    model.body[2].requires_grad_(False)
    model.set_gradient_divide_factor(2.0)
    (unit,) = fsdp2_private.sharded_units(model)

    class Watching(type(unit.reduce_scatter)):
        def __call__(self, **arguments):
            seen.append(unit.being_reduced())
            return unit.reduce_scatter(**arguments)

    model.set_custom_reduce_scatter(Watching())
    side.loss(model, 0).backward()
    assert seen == [[0, 1, 4, 5]]
    with pytest.raises(RuntimeError, match="release of PyTorch"):
        unit.being_reduced()
    assert unit.sizes == [1152, 24, 1152, 24, 96, 2, 1152, 24]
    assert unit.trainable() == [0, 1, 4, 5, 6, 7]
    assert (unit.reduced_dtype(), unit.divide_factor()) == (torch.float32, 2.0)
    assert (unit.shard_group.size(), unit.replica_group, unit.all_reduce_hook) == (2, None, None)
    assert callable(unit.all_gather.allocate)
    assert (unit.shapes[4], unit.dimensions[4], unit.offloads) == ((4, 48), 0, False)
    assert unit.divisors(torch.float32, 4, 2) == (2, 1, 1)
    model.set_gradient_divide_factor(None)
    assert unit.divisors(torch.float32, 4, 2) == (4, 2, 1)
    assert unit.divisors(torch.float16, 4, 2) == (1, 1, 2)  # and by 4 before the collectives
    with pytest.raises(RuntimeError, match="release of PyTorch"):
        unit.being_gathered()
    assert not unit.reads_gradients_at_once()
    bias = model.body[4].bias
    before = bias.grad.to_local().clone()
    unit.add_to_gradient(5, torch.ones_like(before))
    assert torch.equal(bias.grad.to_local(), before + 1)
    model.unshard()
    assert unit.sharded_parameters()[model.body[4].bias] is bias


def test_fully_shard(job):
    job(sharded)


def reduced_dtypes(rank):
    """Each case has the parameters' dtype, param_dtype, reduce_dtype and a bias's grad_dtype."""
    bf16, fp16, fp32 = torch.bfloat16, torch.float16, torch.float32
    cases = [(fp32, bf16, None, None), (fp32, fp16, bf16, None), (bf16, fp32, None, None)]
    if torch.__version__ >= "2.15":
        cases.append((bf16, None, None, fp32))
    for own, computed, reduced, of_bias in cases:
        model, seen = torch.nn.Linear(4, 4).to(own), []
        if of_bias:
            model.bias.grad_dtype = of_bias
        policy = MixedPrecisionPolicy(computed, reduced)
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)), mp_policy=policy)
        model.set_all_reduce_hook(lambda values, seen=seen: seen.append(values.dtype))
        (unit,) = fsdp2_private.sharded_units(model)
        before = unit.reduced_dtype()
        model(torch.ones(4, dtype=computed or own)).sum().backward()
        assert seen == [before] == [unit.reduced_dtype()], (own, computed, reduced, of_bias)


def test_the_dtype_of_a_reduction_is_known_before_the_first_pass(job):
    job(reduced_dtypes, device="cpu")


def parameters(rank):
    grid = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("dp", "tp"))
    assert _torch_private.root_of(grid["dp"]) == grid
    nets = [parallelize_module(mlp(), grid["tp"], {"0": ColwiseParallel()}) for _ in range(2)]
    nets[0][2].tied = nets[0][2].bias
    (unit,) = fsdp2_private.sharded_units(fully_shard(nets[0], mesh=grid["dp"]))
    split, _, plain, tied, *_ = fsdp2_units.parameters_in(unit)
    assert split.layout.placements[0].is_shard(0) and split.layout.mesh == grid["tp"]
    assert (plain.layout, plain.packs_itself) == (None, False)
    assert tied.places == [(nets[0][2], "bias"), (nets[0][2], "tied")]
    assert fsdp2_units.mesh_of(unit) == grid["dp"]
    assert not fsdp2_units.is_gathered(unit)
    nets[0].unshard()
    assert fsdp2_units.is_gathered(unit)
    fsdp2_units.set_collectives(unit, "gather", "scatter")
    (unit,) = fsdp2_private.sharded_units(nets[0])
    assert (unit.all_gather, unit.reduce_scatter) == ("gather", "scatter")

    DistributedDataParallel(nets[1], device_mesh=grid["dp"])
    assert ddp_private.layout_under_ddp(nets[1][0].weight).mesh == grid["tp"]
    assert ddp_private.layout_under_ddp(nets[1][2].weight) is None

    flat = FullyShardedDataParallel(mlp(), device_id=rank.device)
    assert fsdp1_private.names_inside(*flat.parameters())[:2] == ["0.weight", "0.bias"]
    assert fsdp1_private.flat_root_about_to_run(flat) is flat
    assert fsdp1_private.flat_wrappers_with_shards(flat) == [flat]
    assert not fsdp1_private.is_summoned(flat)
    with flat.summon_full_params(flat):
        assert fsdp1_private.is_summoned(flat)


def test_names_and_holders_of_parameters(job):
    job(parameters, device="cpu", backend="gloo")


def test_steps_of_optimizers():
    optimizer, calls = sgd(mlp()), []
    optimizer.register_step_post_hook(lambda *_: calls.append("hook"))
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert _torch_private.takes_step_hooks(optimizer)
    assert not _torch_private.takes_step_hooks(object.__new__(torch.optim.SGD))
    _torch_private.step_without_hooks(torch.optim.SGD)(optimizer)
    _torch_private.remove_step_of_scheduler(optimizer)
    step = _torch_private.step_with_hooks(lambda *_: calls.append("step"))
    optimizer.__class__ = type("Other", (torch.optim.SGD,), {"step": step})
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.step()
    assert calls == ["step", "hook"]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        schedule.step()


def test_callbacks_of_the_backward_pass():
    x, calls = torch.ones(1, requires_grad=True), []

    def hook(_):
        calls.append(_torch_private.is_in_backward())
        _torch_private.after_backward(
            lambda: _torch_private.after_backward(lambda: calls.append("last"))
        )
        _torch_private.after_backward(lambda: calls.append(x.grad.item()))

    x.register_hook(hook)
    (x * 2).sum().backward()
    assert calls == [True, 2, "last"]
    assert not _torch_private.is_in_backward()


def test_views_and_versions():
    x = torch.nn.Parameter(torch.ones(4))
    assert not _torch_private.has_aliases(x)
    assert not _torch_private.has_aliases(x)
    view = x.detach()[:2]
    assert _torch_private.has_aliases(x)
    assert (_torch_private.is_view(view), _torch_private.is_view(view.data)) == (True, False)
    version = _torch_private.version_of(view)
    view.zero_()
    assert _torch_private.version_of(view) > version
    assert _torch_private.leaves(([1, (2,)], {"a": 3})) == [1, 2, 3]


def test_contexts():
    class Subclass(torch.Tensor):
        pass

    x = torch.ones(2, 2)
    with _torch_private.without_subclasses():
        assert type(x.as_subclass(Subclass) + 1) is torch.Tensor
    with FlopCounterMode(display=False) as counter, _torch_private.outside_of_transforms():
        x @ x
    assert counter.get_total_flops() == 0

    def changing(y):
        with _torch_private.outside_of_transforms():
            x.add_(1)
        return y.sum()

    torch.func.grad(changing)(torch.ones(1))
    assert x[0, 0] == 2
