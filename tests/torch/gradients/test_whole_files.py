"""The optimizer's entry survives what programs do to a state, and a save never fails by it."""

import copy
import importlib
import io
import json
import multiprocessing
import os
import pickle

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from patched import added_patches
from ports import free_port
from rank_processes import run_ranks
from tersum._exchange import fetch
from tersum._exchange.kept import KeptExchange
from torch.distributed.checkpoint import state_dict as layouts
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only

pytestmark = pytest.mark.long

SPEC, SIZE, STEPS = "topk:ratio=0.25+ef", 1024, 3
LAUNCHED = {"TERSUM_COMPRESSOR": SPEC}


class Run:
    """A weight whose gradient is its input, with a rate of 1: it is minus all that has arrived."""

    def __init__(self, kind="ddp", spec=SPEC, rows=6, load=None):
        self.net = torch.nn.Sequential(*(torch.nn.Linear(SIZE, n, bias=False) for n in (6, rows)))
        self.net.forward = lambda x: sum(layer(x).sum() for layer in self.net)
        for layer in self.net:
            torch.nn.init.zeros_(layer.weight)
        for module in [*self.net, self.net] * (kind == "fsdp2"):
            fully_shard(module)
        self.model = DistributedDataParallel(self.net) if kind == "ddp" else self.net
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0)
        if load:
            load(self)
        if spec and "TERSUM_COMPRESSOR" not in os.environ:
            tt.compress(self.model, spec)

    def train(self, steps=STEPS, scale=1.0):
        for step in range(steps):
            self.model(scale * data(dist.get_rank(), step)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def drained(self):
        """Returns the weights after error feedback has sent all."""
        weights = [one.detach() for one in self.train(10, 0.0).net.parameters()]
        return [one.full_tensor() if hasattr(one, "full_tensor") else one for one in weights]

    def has_all_of(self, ranks):
        total = -sum(data(rank, step) for rank in range(ranks) for step in range(STEPS)) / ranks
        return [torch.allclose(one, total, rtol=0, atol=1e-5) for one in self.drained()]

    def state(self):
        return {"model": self.net.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load(self, state):
        self.net.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        return self


def data(rank, step):
    return torch.rand(SIZE, generator=torch.Generator().manual_seed(100 * step + rank))


def attached(rank, function, *arguments):
    importlib.import_module("tersum.torch._launcher").install()
    dist.init_process_group("gloo")
    return function(rank, *arguments)


def run(function, *arguments, is_attached=False, hosts="ab"):
    if is_attached:
        options = {"backend": None, "environment": LAUNCHED}
        return run_ranks(attached, function, *arguments, hosts=hosts, **options)
    return run_ranks(function, *arguments, backend="gloo", hosts=hosts)


def of_rank_0(make):
    """Returns on all ranks what rank 0 reads from a file of make()'s result."""
    file = io.BytesIO()
    if dist.get_rank() == 0:
        torch.save(make(), file)
    dist.broadcast_object_list(box := [file.getvalue()], 0)
    return torch.load(io.BytesIO(box[0]), weights_only=True)


# ---- loss scales ----


def with_and_without_a_scaler(rank, kind):
    def scaled(one, steps, is_enabled=True):
        scaler = torch.amp.GradScaler("cpu", enabled=is_enabled)
        for step in steps:
            scaler.scale(one.model(data(rank.rank, step))).backward()
            scaler.step(one.optimizer)
            scaler.update()
            one.optimizer.zero_grad()
        return one

    first = scaled(Run(kind), range(STEPS))
    saved = copy.deepcopy(first.state())
    json.dumps(saved["optimizer"]["param_groups"])
    in_turn = Run(kind)
    for step in range(STEPS):
        scaled(in_turn, [step], is_enabled=step != 1)
    late = scaled(Run(kind).train(STEPS - 1), [STEPS - 1])
    return [one.has_all_of(2) for one in (first, Run(kind).load(saved), in_turn, late)]


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_run_may_begin_or_cease_to_scale_its_loss(kind):
    assert run(with_and_without_a_scaler, kind) == [[[True, True]] * 4] * 2


# ---- without state ----


def saves_around_a_doubt(rank, kind):
    one = Run(kind).train(STEPS - 1)
    one.model(data(rank.rank, STEPS - 1)).backward()
    one.optimizer.step()
    one.optimizer.param_groups[0]["lr"] = 0
    one.optimizer.step()  # on the same pass
    one.optimizer.param_groups[0]["lr"] = 1
    one.optimizer.zero_grad()
    one.model(0 * data(rank.rank, 0)).backward()
    files = []
    for _ in range(2):  # Only the first save comes before the delivery.
        files.append(of_rank_0(one.state) if kind == "ddp" else copy.deepcopy(one.state()))
        one.optimizer.step()
    return [Run(kind, load=lambda new, its=file: new.load(its)).has_all_of(2) for file in files]


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_save_has_what_is_still_owed_after_a_doubt(kind, capfd):
    assert run(saves_around_a_doubt, kind) == [[[True, True]] * 2] * 2
    assert "lacks" not in capfd.readouterr().err


# ---- walks ----


def walked(value, function, rebuild):
    if isinstance(value, dict):
        return rebuild(value, {key: walked(one, function, rebuild) for key, one in value.items()})
    if isinstance(value, list):
        return [walked(one, function, rebuild) for one in value]
    return function(value) if torch.is_tensor(value) else value


WALKS = [
    lambda state: walked(state, lambda one: one.detach().cpu(), lambda _, new: new),
    lambda state: walked(state, torch.clone, lambda old, new: type(old)(new)),
    lambda state: walked(state, lambda one: torch.empty_like(one).copy_(one), lambda _, new: new),
    lambda state: tree_map_only(torch.Tensor, torch.clone, state),
    lambda state: copy.deepcopy(walked(state, torch.clone, lambda _, new: new)),
]


def walks(rank):
    trained = Run().train()
    copies = [walk(trained.state()) for walk in WALKS if rank.rank == 0]
    copies[:1] = copy.deepcopy(copies[:1])  # Its weights are the model's own.
    trained.train()
    for index in range(len(WALKS)):
        state = of_rank_0(lambda: copies[index])  # noqa: B023
        assert all(Run().load(state).has_all_of(2)), index
    del trained
    tt.unpatch()
    assert all(Run(load=lambda run: run.load(state)).has_all_of(2))


def test_a_walk_over_the_tensors_keeps_the_residuals_of_its_moment(capfd):
    run(walks)
    assert "residuals" not in capfd.readouterr().err


def without_pickle(rank):
    from safetensors.torch import load, save

    fresh = Run(spec=None).optimizer.state_dict()
    state = Run().train().optimizer.state_dict()
    groups = json.loads(json.dumps(state.pop("param_groups")))
    assert groups == fresh["param_groups"]
    tensors = load(save({key: one for key, one in state.items() if key != "state"}))
    resumed = Run()
    resumed.optimizer.load_state_dict({**tensors, "state": {}, "param_groups": groups})
    resumed.train()


def test_safetensors_and_json_take_the_state_and_the_resume_says_what_it_lacks(capfd):
    pytest.importorskip("safetensors")
    run(without_pickle)
    assert capfd.readouterr().err.count("resumes without the residuals") == 1


# ---- torch.distributed.checkpoint ----

OPTIONS = {
    "names": {},
    "flat": {"flatten_optimizer_state_dict": True},
    "cpu": {"cpu_offload": True},
}


def state_in(layout, run):
    if layout == "own":
        return run.state()
    options = layouts.StateDictOptions(**OPTIONS[layout])
    return dict(
        zip(
            ("model", "optimizer"),
            layouts.get_state_dict(run.model, run.optimizer, options=options),
        )
    )


def resumed_from(folder, layout, run):
    dcp.load(state := state_in(layout, run), checkpoint_id=folder)
    if layout == "own":
        return run.load(state)
    given = {"model_state_dict": state["model"], "optim_state_dict": state["optimizer"]}
    layouts.set_state_dict(run.model, run.optimizer, **given)
    return run


def through_folders(rank, kind, folder):
    for layout in "own", *OPTIONS:
        trained = Run(kind).train()
        if layout == "names":
            saving = dcp.async_save(
                state_in(layout, trained),
                checkpoint_id=folder / layout,
                process_group=dist.new_group(),
            )
            trained.train()
            saving.result()
        else:
            dcp.save(state_in(layout, trained), checkpoint_id=folder / layout)
        assert all(resumed_from(folder / layout, layout, Run(kind)).has_all_of(2)), layout


def on_three_ranks(rank, kind, folder):
    assert not added_patches()
    plain = resumed_from(folder / "own", "own", Run(kind, spec=None))
    dcp.save(plain.state(), checkpoint_id=folder / "plain")
    assert all(resumed_from(folder / "flat", "flat", Run(kind)).has_all_of(2))
    assert not any(resumed_from(folder / "plain", "own", Run(kind)).has_all_of(2))
    if kind == "ddp":
        dcp_to_torch_save(folder / "own", file := folder / f"{rank.rank}.pt")
        state = torch.load(file, weights_only=True)
        assert all(
            Run().load({**state, "optimizer": {"state": {}, **state["optimizer"]}}).has_all_of(2)
        )


@pytest.mark.ci(only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_distributed_checkpoint_is_whole_and_opens_anywhere(kind, tmp_path, capfd):
    run(through_folders, kind, tmp_path)
    assert "residuals" not in capfd.readouterr().err
    run(on_three_ranks, kind, tmp_path, hosts="abc")
    assert capfd.readouterr().err.count("resumes without the residuals") == 1


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_distributed_checkpoint_of_an_unchanged_script_is_whole(kind, tmp_path):
    run(through_folders, kind, tmp_path, is_attached=True)


def without_state(rank, folder):
    trained = Run().train()
    assert not [one for one in added_patches() if "checkpoint" in one or ".state_dict" in one]
    assert b"tersum" not in pickle.dumps(trained.optimizer.state_dict())
    dcp.save(trained.state(), checkpoint_id=folder)
    assert "tersum" not in str(
        list(dcp.FileSystemReader(folder).read_metadata().state_dict_metadata)
    )
    resumed_from(folder, "own", Run()).train()


def test_an_unchanged_script_without_residuals_gets_no_key_and_no_patch(tmp_path):
    lean = {"TERSUM_COMPRESSOR": "preset:lean"}
    run_ranks(attached, without_state, tmp_path, hosts="ab", backend=None, environment=lean)


def saves_after_a_cleared_pass(rank):
    runs = Run().train(), Run().train()
    for one in runs:
        one.model(9 + data(0, 0)).backward()
        one.optimizer.zero_grad()
        if one is runs[0]:
            state_in("names", one)  # This makes a step, since SGD has no state.
        assert all(one.has_all_of(2))


def test_get_state_dict_applies_no_pass_that_was_cleared():
    run(saves_after_a_cleared_pass)


# ---- a resume takes what fits ----


def with_more_rows(rank, kind):
    trained = Run(kind).train()
    state = copy.deepcopy(trained.state())
    grown = Run(kind, rows=8)
    state["model"]["1.weight"] = grown.net.state_dict()["1.weight"]
    assert grown.load(state).has_all_of(2) == [True, False]
    assert not grown.drained()[1].any()


@pytest.mark.parametrize(("kind", "is_attached"), [("ddp", False), ("ddp", True), ("fsdp2", False)])
def test_a_larger_layer_loses_only_its_own_residuals_with_a_line(kind, is_attached, capfd):
    run(with_more_rows, kind, is_attached=is_attached)
    assert "dropped" in capfd.readouterr().err


# ---- failures, and the end ----


def lacks_memory(rank):
    def fail(*_, **__):
        raise MemoryError

    trained = Run().train()
    for method in "fetch", "save":
        setattr(KeptExchange, method, fail)
        state = of_rank_0(trained.state)
        assert torch.equal(state["model"]["0.weight"], trained.net[0].weight)


def test_a_save_without_the_memory_for_residuals_has_the_weights_and_says_so(capfd):
    run(lacks_memory)
    assert capfd.readouterr().err.count("lacks the memory") == 2


def trains_to_the_end(rank, port):
    os.environ["TERSUM_HOST_ID"] = str(rank)
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=2)
    trained = Run().train()
    dist.destroy_process_group()
    if rank == 1:
        fetch.LINGER = 600
        fetch.finish()  # as at its exit
    return trained


def is_the_parent(_, port):
    multiprocessing.current_process().daemon = False
    child = multiprocessing.get_context("fork").Process(target=trains_to_the_end, args=(1, port))
    child.start()
    trained = trains_to_the_end(0, port)
    child.join()
    torch.save(trained.optimizer.state_dict(), file := io.BytesIO())
    return [one["rank"] for one in torch.load(io.BytesIO(file.getvalue()))["tersum"]["0"]]


def test_rank_0_can_join_the_other_processes_and_save_afterwards():
    assert run_ranks(is_the_parent, free_port(), ranks=1, backend=None) == [[0, 1]]
