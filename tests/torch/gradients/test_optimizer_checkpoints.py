"""Under compress(), an ordinary checkpoint of model and optimizer holds the residuals."""

import copy
import gc
import io
import subprocess
import sys

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from patched import added_patches
from rank_processes import run_ranks
from tersum._exchange import fetch
from tersum._exchange.kept import KeptExchange
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

PLAIN, SIZE, STEPS = "topk:ratio=0.1+ef", 2048, 6


class Run:
    """A weight whose gradient is its input, with a rate of 1: it is minus all that has arrived."""

    def __init__(self, saved=None, order="before", spec=PLAIN, momentum=0.0, group=None):
        self.net = torch.nn.Linear(SIZE, 2, bias=False)
        torch.nn.init.zeros_(self.net.weight)
        self.model = None
        if order == "made later":
            self._compress(spec, group)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 1.0, momentum)
        if saved and order in ("before", "unnamed"):
            self.load(saved)
        if self.model is None:
            self._compress(spec, group, optimizer=None if order == "unnamed" else self.optimizer)
        if saved and order not in ("before", "unnamed"):
            self.load(saved)

    def _compress(self, spec, group, **options):
        self.model = DistributedDataParallel(self.net, process_group=group)
        self.reducer = tt.compress(self.model, spec, **options)

    def load(self, saved):
        weights, state = torch.load(io.BytesIO(saved), weights_only=True)
        self.net.load_state_dict(weights)
        self.optimizer.load_state_dict(state)

    def save(self):
        torch.save([self.net.state_dict(), self.optimizer.state_dict()], file := io.BytesIO())
        return file.getvalue()

    def train(self, steps, scale=1.0, max_norm=None):
        for step in steps:
            self.optimizer.zero_grad()
            self.model(scale * data(dist.get_rank(), step)).sum().backward()
            if max_norm:
                torch.nn.utils.clip_grad_norm_(self.net.parameters(), max_norm)
            self.optimizer.step()
        return self.net.weight.detach().clone()

    def drain(self):
        """Returns the weight after error feedback has sent all, and closes the reducer."""
        weight = self.train(range(40), 0.0)
        self.reducer.close()
        return weight


def data(rank, step):
    return torch.rand(SIZE, generator=torch.Generator().manual_seed(100 * step + rank))


def all_gradients(ranks):
    return -sum(data(r, step) for r in ranks for step in range(STEPS)).expand(2, SIZE)


def of_rank(source, value):
    box = [value]
    dist.broadcast_object_list(box, source)
    return box[0]


def saved_by_rank_0(rank):
    """All have freed their models. The others wait in a collective, and know of no save."""
    run = Run()
    run.train(range(STEPS))
    parts = [run.net.state_dict(), run.optimizer.state_dict()] if rank.rank == 0 else None
    del run
    gc.collect()
    if parts:
        torch.save(parts, file := io.BytesIO())
    saved = of_rank(0, parts and file.getvalue())
    del parts
    gc.collect()
    return saved


def resumes_in_any_order(rank):
    saved, size = saved_by_rank_0(rank), dist.get_world_size()
    expected = all_gradients(range(size)) / size
    assert len(torch.load(io.BytesIO(saved))[1]["tersum"]["0"]) == 2
    for order in "before", "after", "unnamed", "made later":
        assert not added_patches()
        run = Run(saved, order)
        assert "tersum" not in run.optimizer.param_groups[0]
        torch.testing.assert_close(run.drain(), expected)
    torch.testing.assert_close(Run(saved if rank.rank == 0 else None).drain(), expected)
    pair = dist.new_group([0, 1])
    if rank.rank < 2:
        torch.testing.assert_close(Run(saved, group=pair).drain(), expected)


PLAIN_PYTORCH = """
import sys, torch
net = torch.nn.Linear(2048, 2, bias=False)
optimizer = torch.optim.SGD(net.parameters(), 1.0)
optimizer.load_state_dict(torch.load(sys.argv[1], weights_only=True)[1])
net(torch.ones(2048)).sum().backward()
optimizer.step()
assert not [name for name in sys.modules if name.startswith("tersum.")]
"""


@pytest.mark.ci
def test_rank_0s_checkpoint_loses_nothing_of_the_gradients_sum(capfd):
    run_ranks(resumes_in_any_order, backend="gloo", hosts="aab")
    assert "residuals" not in capfd.readouterr().err


def is_bitwise_identical(rank, spec, momentum, max_norm, savers):
    straight = Run(spec=spec, momentum=momentum)
    straight.train(range(STEPS - 1), max_norm=max_norm)
    straight.train([STEPS], 1000.0, max_norm)  # After this spike, clipping rescales the residuals.
    assert max_norm is None or straight.reducer._control.scales._due < 1
    saved = straight.save() if savers == "all" or rank.rank == 0 else None
    expected = straight.train(range(STEPS, 9), max_norm=max_norm)  # The others run ahead.
    resumed = Run(saved if savers == "all" else of_rank(0, saved), "before", spec, momentum)
    assert torch.equal(resumed.train(range(STEPS, 9), max_norm=max_norm), expected)


class SelfLoading(torch.optim.SGD):
    """It loads as the optimizers of bitsandbytes do, without PyTorch's function and hooks."""

    def load_state_dict(self, state_dict):
        state_dict = copy.deepcopy(state_dict)
        (group,) = state_dict["param_groups"]
        group["params"] = self.param_groups[0]["params"]
        self.state.update(zip(group["params"], state_dict["state"].values()))
        self.__setstate__({"state": self.state, "param_groups": [group]})


def loads_by_itself(rank):
    torch.optim.SGD = SelfLoading
    straight = Run(momentum=0.5)  # It stays open, so two reducers see each load.
    straight.train(range(3))
    saved = straight.save()
    expected = straight.train(range(3, STEPS))
    # The state of sync() is only at the top, and some programs keep only the groups.
    for order, lacks in ("before", ""), ("after", ""), ("after", "group"), ("after", "top"):
        weights, state = torch.load(io.BytesIO(saved))
        if lacks:
            del (state if lacks == "top" else state["param_groups"][0])["tersum"]
        torch.save([weights, state], file := io.BytesIO())
        resumed = Run(file.getvalue(), order, momentum=0.5)
        assert torch.equal(resumed.train(range(3, STEPS)), expected), (order, lacks)


def test_an_optimizer_with_a_load_of_its_own_gets_the_residuals_too():
    run_ranks(loads_by_itself, backend="gloo", hosts="ab")


def all_are_bitwise_identical(rank):
    is_bitwise_identical(rank, PLAIN, 0.0, None, "all")
    is_bitwise_identical(rank, PLAIN, 0.0, 5.0, "all")
    is_bitwise_identical(rank, "sign+ef", 0.9, 5.0, "rank 0")
    is_bitwise_identical(rank, "topk:ratio=0.1+ef21", 0.0, None, "rank 0")
    is_bitwise_identical(rank, "powersgd:rank=1+ef", 0.0, None, "rank 0")


@pytest.mark.ci
def test_a_resumed_run_is_bitwise_identical():
    run_ranks(all_are_bitwise_identical, backend="gloo", hosts="abc")


def has_other_habits(rank):
    run = Run()
    run.train(range(STEPS))
    expected, saved, own = all_gradients(range(3)) / 3, run.save(), run.reducer.state_dict()
    torch.save(get_state_dict(run.model, run.optimizer), by_names := io.BytesIO())
    earlier = copy.deepcopy([run.net.state_dict(), run.optimizer.state_dict()])

    run.train(range(3))
    run.net.load_state_dict(earlier[0])
    run.optimizer.load_state_dict(earlier[1])
    torch.testing.assert_close(run.drain(), expected)

    run = Run(saved)
    run.reducer.load_state_dict(own)
    torch.testing.assert_close(run.drain(), expected)

    run = Run()
    weights, state = torch.load(io.BytesIO(of_rank(0, by_names.getvalue())))
    set_state_dict(run.model, run.optimizer, model_state_dict=weights, optim_state_dict=state)
    torch.testing.assert_close(run.drain(), expected)


def test_a_rollback_the_reducers_own_state_and_get_state_dict_lose_and_double_nothing(capfd):
    run_ranks(has_other_habits, backend="gloo", hosts="abc")
    assert "residuals" not in capfd.readouterr().err


def fails_to_fetch(rank):
    run = Run()
    before = run.train(range(STEPS))
    if rank.rank == 1:
        fetch.hurry(0)
        fetch.finish()
    dist.barrier()
    saved = of_rank(0, run.save() if rank.rank == 0 else None)
    resumed = Run(saved)
    assert torch.equal(resumed.net.weight, before)
    assert not torch.equal(resumed.drain(), before)


def test_a_failed_fetch_saves_the_weights_and_the_resume_says_what_is_missing(capfd):
    run_ranks(fails_to_fetch, backend="gloo", hosts="ab")
    said = capfd.readouterr().err
    assert said.count("lacks the residuals of the other ranks: rank 1 cannot answer") == 1
    assert said.count("the checkpoint lacks those of rank 1 (of 2 ranks)") == 1


def fetches_only_when_written(rank):
    lean = Run(spec="preset:lean")
    lean.train(range(2))
    assert not added_patches() and b"tersum" not in lean.save()

    run = Run()
    run.train(range(2))
    original, KeptExchange.fetch = KeptExchange.fetch, None
    assert run.optimizer.state_dict()["param_groups"][0]["lr"] == 1
    run.optimizer.load_state_dict(run.optimizer.state_dict())
    KeptExchange.fetch = original
    (parts,) = run.reducer.state_dict()["exchange"].values()
    copies = 2 if rank.rank == 0 else 1
    assert len(run.save()) < len(lean.save()) + (copies + 0.5) * len(parts[""])


def test_state_dict_fetches_nothing_and_a_stateless_compressor_adds_nothing():
    run_ranks(fetches_only_when_written, backend="gloo", hosts="ab")


def shards_save_their_own(rank):
    def start(saved=None):
        torch.manual_seed(0)
        model = fully_shard(torch.nn.Linear(SIZE, 8))
        optimizer = torch.optim.AdamW(model.parameters())
        for part, state in zip((model, optimizer), saved or ()):
            part.load_state_dict(state)
        return model, optimizer, tt.compress(model, PLAIN)

    def train(model, optimizer, _):
        for step in range(3):
            optimizer.zero_grad()
            model(data(rank.rank, step)).square().sum().backward()
            optimizer.step()
        return model.weight.to_local()

    train(*(first := start()))
    saved = copy.deepcopy([one.state_dict() for one in first[:2]])
    first[2].close()
    train(*(second := start()))
    expected = train(*second)
    second[2].close()
    assert torch.equal(train(*start(saved)), expected)


@pytest.mark.ci
def test_each_rank_of_a_sharded_model_saves_its_own_residuals():
    run_ranks(shards_save_their_own, backend="gloo", hosts="ab")


def test_plain_pytorch_loads_the_checkpoint(tmp_path):
    saved, _ = run_ranks(saved_by_rank_0, backend="gloo", hosts="ab")
    (path := tmp_path / "saved.pt").write_bytes(saved)
    subprocess.run([sys.executable, "-c", PLAIN_PYTORCH, path], check=True, timeout=120)
