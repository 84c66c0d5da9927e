"""The launcher takes over the weights of sharded models that are not trained, and counts them."""

import functools
import multiprocessing.util
import re

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from launching import unwrapped
from rank_processes import run_ranks
from tersum.torch import _launcher
from tersum.torch._attach.kinds import kind_of
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel.distributed import _MixedPrecision

pytestmark = pytest.mark.long

LEAN = {"TERSUM_COMPRESSOR": "preset:lean"}
DELTA = {**LEAN, "TERSUM_TORCH_WEIGHTS": "delta"}
MODEL_BYTES = 2 * 4 * (128 * 128 + 128)


def run(function, *arguments, variables=DELTA):
    options = {"backend": "gloo", "hosts": "ab", "environment": variables}
    return run_ranks(_rank, function, arguments, **options)


def _rank(rank, function, arguments):
    _launcher.install()
    result = function(rank.rank, *arguments)
    multiprocessing.util._run_finalizers(100)  # the launcher's end
    return result


def model_of(name, kind="fsdp2"):
    torch.manual_seed(len(name))
    model = type(name, (nn.Sequential,), {})(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128))
    if kind == "fsdp1":
        wrap = functools.partial(FullyShardedDataParallel, device_id=torch.device("cpu"))
        model[0], model[2] = wrap(model[0]), wrap(model[2])  # a root keeps its weights gathered
        return wrap(model)
    if kind == "fsdp2":
        for module in model[0], model:
            fully_shard(module, reshard_after_forward=True)
    return model


def data(rank):
    return torch.randn(4, 128, generator=torch.Generator().manual_seed(rank))


def distil(rank, kind):
    student, teacher, reward = (model_of(name, kind) for name in ("Student", "Teach", "Reward"))
    reward.requires_grad_(False)
    optimizer, x = torch.optim.SGD(student.parameters(), 0.1), data(rank)
    right = model_of("Teach", "plain")(x)
    with torch.no_grad():
        student(x)
    for _ in range(4):
        with torch.no_grad():
            target = teacher(x)
        assert torch.equal(target, right)
        optimizer.zero_grad()
        output = student(x)
        ((output - target).square().mean() + reward(output).mean()).backward()
        optimizer.step()
    assert tt.statistics(student)["steps"] == 4
    return [tt.statistics(one) for one in (student, teacher, reward)]


@pytest.mark.ci(only=["fsdp2"])
@pytest.mark.parametrize("kind", ["fsdp2", "fsdp1"])
def test_frozen_weights_travel_once_and_the_last_line_counts_them(kind, capfd):
    for variables in LEAN, DELTA:
        counters = run(distil, kind, variables={**variables, "TERSUM_LOG": "info"})[0]
        said = capfd.readouterr().err
        for one in counters[1:]:
            assert one["link_dense_bytes"] >= 2 * MODEL_BYTES
            assert (one["link_sent_bytes"] < 0.51 * MODEL_BYTES) == (variables is DELTA)
        assert said.count("takes over the weights of") == 3 * (variables is DELTA)
        assert said.count("takes over") == 1 + 3 * (variables is DELTA)
        number, unit = re.search(r"instead of ([\d.]+) (.B) .* for 3 models", said).groups()
        dense = sum(one["link_dense_bytes"] for one in counters) + MODEL_BYTES / 2
        assert float(number) * {"kB": 1e3, "MB": 1e6}[unit] == pytest.approx(dense, rel=0.04)
        assert " not counted: " not in said


def left_to_the_program(rank):
    x, models = data(rank), {name: model_of(name) for name in ("Own", "Alone", "Evaluated")}
    models["Alone"][0].unshard()
    models["Alone"].unshard()
    with torch.inference_mode():
        models["Evaluated"](x)
    with torch.no_grad():
        models["Own"](x)
        if rank == 0:
            models["Alone"](x)
    dist.barrier()
    reducer = tt.compress(models["Own"], "none")
    models["Own"](x).sum().backward()
    assert reducer.statistics()["steps"] == 1
    late = model_of("Late", "plain")
    fully_shard(late, ignored_params={late[0].bias})
    late(x).sum().backward()
    with pytest.raises(ValueError, match="attached to the job, and has compressed this model"):
        tt.compress(late, "none")
    half = _MixedPrecision(torch.float16, torch.float16, torch.float16)
    with pytest.MonkeyPatch.context() as patch:
        mixed = DistributedDataParallel(model_of("Mixed", "plain"))
        mixed.register_comm_hook(None, lambda _, bucket: None)
        patch.setattr(mixed, "mixed_precision", half)  # the real option needs a GPU
        with pytest.raises(ValueError, match=r"mixed_precision=\.\.\.\) has a communication hook"):
            mixed(x)


def test_the_last_line_names_what_it_leaves_out(capfd):
    run(left_to_the_program)
    left_out = unwrapped(capfd.readouterr().err).partition(" not counted: ")[2]
    assert "FSDPOwn (the program manages this model)" in left_out
    assert "FSDPAlone (the program does its own all-gathers)" in left_out
    assert "128 trained parameters of FSDPLate outside of fully_shard()" in left_out
    assert "Evaluated" not in left_out


def with_tensor_parallelism(rank):
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("dp", "tp"))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    inner = parallelize_module(model_of("Split", "plain"), mesh["tp"], plan)
    model = DistributedDataParallel(inner, device_mesh=mesh["dp"])
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        model(data(rank)).sum().backward()
        optimizer.step()
    return list(optimizer.state_dict())


def test_ddp_with_tensor_parallelism_saves_its_state(capfd):
    residuals = {"TERSUM_COMPRESSOR": "preset:small"}
    assert "tersum" in run(with_tensor_parallelism, variables=residuals)[0]
    assert f"gradients of {MODEL_BYTES // 4:,} parameters" in capfd.readouterr().err


def resumed_without_the_number(rank):
    for passes in 1, 2:
        model = model_of(f"Passes{passes}", "plain")
        fully_shard(model, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.bfloat16))
        assert kind_of(model).gradients().size == MODEL_BYTES // 2
        optimizer = torch.optim.AdamW(model.parameters())
        for parameter in model.parameters():
            parameter.grad = torch.zeros_like(parameter)
        optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
        for _ in range(2):
            for _ in range(passes):
                model(data(rank)).sum().backward()
            optimizer.step()


def test_a_resume_warns_if_steps_do_not_count_the_exchanges(capfd):
    run(resumed_without_the_number, variables=LEAN)
    before, after = capfd.readouterr().err.split("the checkpoint lacks reducer.step")
    assert "Passes2" in before
    rates = re.findall(r"on 2 hosts \(.*\)", before + after)
    assert len(rates) == 2 and rates[0] == rates[1]
