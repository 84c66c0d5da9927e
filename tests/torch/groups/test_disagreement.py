"""Ranks with different or misspelt settings train rightly, or end with an error that names it."""

import datetime
import os
import time

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from tersum.torch import _attach, _launcher
from torch import nn
from torch.distributed import init_device_mesh
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

LEAN, LOCAL = {"COMPRESSOR": "preset:lean"}, {"TORCH_SYNC": "local:steps=2"}
ALL_CALLS = {**LEAN, "TORCH_ALL_CALLS": "1"}
NO_GRACE = {"JOIN_TIMEOUT_MS": "300"}  # it also limits connecting, so only for jobs that never do


def model_of(kind, size):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(96, 96), nn.BatchNorm1d(96), nn.Linear(96, 96))
    if kind == "fsdp1":
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"))
    if kind in ("fsdp2", "hsdp", "untrained"):
        shape, names = ((2, 2), ("replicas", "shards")) if kind == "hsdp" else ((size,), None)
        fully_shard(net, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
        return net.requires_grad_(kind != "untrained")
    model = DistributedDataParallel(net)
    if kind == "hook":
        model.register_comm_hook(None, fp16_compress_hook)
    return model


def train(me, kind, starts, own=None, pauses=(0, 0)):
    """Returns the sum of the weights, or the error.

    starts: For each rank, its variables without TERSUM_, or None for no launcher.
    own: Who sets the model up by itself: an "adapter", "all" ranks, or the "unlaunched" ones.
    pauses: The seconds by which the last rank is late at its start, and before its first step.
    """
    is_last = me.rank == me.size - 1
    try:
        time.sleep(pauses[0] * is_last)
        if starts[me.rank] is not None:
            os.environ.update({f"TERSUM_{name}": one for name, one in starts[me.rank].items()})
            _launcher.install()
        dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=100))
        model = model_of(kind, me.size)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        if own == "adapter":
            _attach.attach(model, [optimizer], _attach.Options.of("preset:lean"))
        elif own == "all" or (own and starts[me.rank] is None):
            tersum.torch.compress(model)
        time.sleep(pauses[1] * is_last)
        for x in torch.randn(4, 8, 96, generator=torch.Generator().manual_seed(me.rank)):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        dist.barrier()
        return sum(one.sum().item() for one in model.parameters())
    except (RuntimeError, ValueError) as error:
        os.write(2, f"error of rank {me.rank}: {error}\n".encode())
        if kind == "hsdp":
            dist.barrier()  # rank 0 holds the store, through which the others still connect
        os._exit(1)  # as a failed program does, which ends the wait of a rank without Tersum


def errors_of(job, capfd, kind, *starts, own=None):
    """The error of each rank, all of which must have failed."""
    ranks = range(len(starts))
    hosts = "aabb" if len(starts) == 4 else "ab"
    ends = job(train, kind, starts, own, hosts=hosts, backend=None, may_die=ranks, timeout=40)
    assert ends == [1] * len(starts)
    output = capfd.readouterr().err
    return [output.partition(f"error of rank {rank}: ")[2].split("error of")[0] for rank in ranks]


@pytest.mark.ci(only=["fsdp2-None-second6-rank 0 started without*"])
@pytest.mark.parametrize(
    ("kind", "first", "second", "words"),
    [
        ("ddp", LOCAL, {}, 'rank 0 has sync="local:steps=2", and rank 1 "none"'),
        ("ddp", LOCAL, {"TORCH_SYNC": "dpsgd"}, "work only under the Trainer"),
        ("hook", {}, LEAN, "TERSUM_COMPRESSOR"),
        ("fsdp2", {}, LEAN, "TERSUM_COMPRESSOR"),
        ("ddp", LEAN, {**LEAN, "TORCH_OVERLAP": "ja"}, "rank 1: TERSUM_TORCH_OVERLAP=ja"),
        ("ddp", {**LEAN, **NO_GRACE}, None, "rank 1 started without Tersum's patches"),
        ("fsdp2", None, NO_GRACE, "rank 0 started without Tersum's patches"),
    ],
)
def test_the_launcher_names_what_differs(job, capfd, kind, first, second, words):
    assert words in "".join(errors_of(job, capfd, kind, first, second))


@pytest.mark.parametrize(
    ("kind", "start"), [("fsdp1", LEAN), ("untrained", {}), ("ddp", ALL_CALLS)]
)
def test_a_host_without_the_launcher_in_other_jobs(job, capfd, kind, start):
    assert "rank 1 started without Tersum's patches" in errors_of(job, capfd, kind, start, None)[0]


def test_an_own_call_does_not_stand_in_for_the_launcher(job, capfd):
    errors = errors_of(job, capfd, "fsdp2", {}, None, own="unlaunched")
    assert "rank 1 started without Tersum's patches" in errors[0]


@pytest.mark.parametrize(
    ("kind", "start", "variable", "value"),
    [("ddp", LEAN, "COMPRESSOR", "preset:laen"), ("fsdp2", LEAN, "TORCH_WEIGHTS", "delat")],
)
def test_all_ranks_hear_of_one_invalid_value(job, capfd, kind, start, variable, value):
    errors = errors_of(job, capfd, kind, start, {**start, variable: value})
    assert all(value in error for error in errors), errors


def test_all_ranks_of_a_mesh_hear_of_one_misspelling(job, capfd):
    errors = errors_of(job, capfd, "hsdp", LEAN, LEAN, LEAN, {**LEAN, "TORCH_WEIGHT": "delta"})
    words = "rank 3: TERSUM_TORCH_WEIGHT is not a known setting; did you mean TERSUM_TORCH_WEIGHTS?"
    assert all(words in error for error in errors), errors


@pytest.mark.parametrize(
    ("first", "second", "own"),
    [
        (LEAN, {**LEAN, "TORCH_OVERLAP": "1", "TORCH_WEIGHTS": "delta"}, None),
        (LEAN, ALL_CALLS, None),
        ({}, None, "adapter"),
        (None, {}, "all"),
    ],
)
def test_harmless_differences_train_rightly(job, first, second, own):
    sums = job(train, "ddp", [first, second], own, hosts="ab", backend=None)
    assert sums[0] == sums[1]


@pytest.mark.parametrize("start", [LEAN, ALL_CALLS])
def test_a_late_start_and_a_slow_rank_are_waited_for(job, start):
    sums = job(train, "ddp", [start, start], None, (6, 6), hosts="ab", backend=None)
    assert sums[0] == sums[1]


def differ_in_arguments(me):
    for kind in "ddp", "fsdp1", "fsdp2":
        model = model_of(kind, me.size)
        for name, first, second in (
            ("compressor", "none", "preset:small"),
            ("rules", {"*.bias": "bf16"}, None),
            ("check_every", 2, None),
            ("follow", True, False),
        ):
            options = {"compressor": "preset:lean", name: second if me.rank else first}
            with pytest.raises(ValueError, match=f"rank 0 has {name}=.*, and rank 1 "):
                tersum.torch.compress(model, **options)
    model = model_of("ddp", me.size)
    optimizers = [torch.optim.SGD(model.parameters(), 0.1)]
    with pytest.raises(ValueError, match='has sync="none", and rank 1 "bsp".*TERSUM_TORCH_SYNC'):
        _attach.attach(model, optimizers, _attach.Options.of(sync="bsp" * me.rank))
    rules = [("0.*", "qint:bits=8"), ("2.*", "bf16")]
    if me.rank:
        tersum.torch.compress(
            model, tersum.torch._agreement.written_out("preset:lean"), dict(rules)
        )
    else:
        tersum.torch.compress(model, " preset:lean", dict(reversed(rules)))
    model(torch.randn(8, 96)).sum().backward()
    return model.module[0].weight.grad


@pytest.mark.everyday
def test_arguments_must_agree_but_their_spelling_need_not(job):
    assert torch.equal(*job(differ_in_arguments, hosts="ab", backend="gloo"))


def misspell(me):
    model, plain = model_of("ddp", me.size), nn.Linear(4, 4)
    optimizer, other = (torch.optim.SGD(one.parameters(), 0.1) for one in (model, plain))
    together = [
        lambda: tersum.torch.compress(model, "preset:lean"),
        lambda: tersum.torch.overlap(optimizer, model),
        lambda: tersum.torch.sync(model, optimizer, "bsp"),
        lambda: tersum.torch.DeMo(plain, 0.1),
        lambda: _attach.attach(model, [optimizer], _attach.Options.of()),
        lambda: dist.new_group(backend="tersum"),
    ]
    alone = [
        tersum.Communicator,
        tersum.ParameterServer,
        lambda: tersum.torch.elastic(plain, other),
    ]
    for wrong, right in (
        ("TERSUM_TORCH_WEIGHT", "TERSUM_TORCH_WEIGHTS"),
        ("TERSUM_COMPRESOR", "TERSUM_COMPRESSOR"),
        ("TERSUM_TORCH_COMPRESSOR", "TERSUM_COMPRESSOR"),
        ("TERSUM_SYNC", "TERSUM_TORCH_SYNC"),
    ):
        os.environ.update({wrong: "x"} if me.rank else {})
        for entry in together + alone * me.rank:
            with pytest.raises(ValueError, match=rf"{wrong}\b.*did you mean {right}\?"):
                entry()
        os.environ.pop(wrong, None)
        os.environ.update(TERSUM_TORCH_PYTHON="python", TERSUM_TORCH_PORT="tcp://10.0.0.7:80")
        tersum.torch.compress(model).close()  # the next names meet ranks that are connected


def test_a_misspelling_on_one_rank_is_an_error_of_all_in_every_entry(job):
    job(misspell, hosts="ab", backend="gloo")


def test_a_process_that_nobody_waits_for_raises_at_once(monkeypatch):
    monkeypatch.setenv("TERSUM_COMPRESOR", "preset:lean")
    with pytest.raises(ValueError, match="did you mean TERSUM_COMPRESSOR"):
        _attach.Options.of()
