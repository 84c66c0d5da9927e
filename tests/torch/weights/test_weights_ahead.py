"""weights="delta" gathers the next modules during the forward pass, and changes no bit by that."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from meshes import mesh_of, random
from tersum.torch._budget import Budget
from tersum.torch._weights import ahead
from tersum.torch._weights.delta import Deltas
from tersum.torch._weights.votes import Verdict, Votes
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

WIDTH, ALL = 37, (0, 1, 2, 3)
LAYER_BYTES = 2 * WIDTH * (WIDTH + 1)
KINDS = "fsdp2", "fsdp1"


class Stack(nn.Module):
    """Runs its layers in any order. Its own parameter comes first."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.scale = nn.Parameter(torch.ones(WIDTH))
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in ALL)

    def forward(self, x: Tensor, order: Sequence[Any], recomputes: bool = False) -> Tensor:
        """`order` has numbers of layers, and functions to call between them."""
        x = x * self.scale
        for one in order:
            if callable(one):
                one()
            elif recomputes:
                x = checkpoint(self.layers[one], x, use_reentrant=False)
            else:
                x = self.layers[one](x)
        return x.float().square().mean()


@contextlib.contextmanager
def recording(events: list[str]) -> Iterator[None]:
    """Appends "g2" to `events` for each delta all-gather of layer 2."""
    all_gather = Deltas.all_gather

    def recorded(deltas: Deltas, key: str, output: Tensor, own: Tensor) -> dist.Work:
        events.extend([f"g{key[-1]}"] if key != "root" else [])
        return all_gather(deltas, key, output, own)

    with mock.patch.object(Deltas, "all_gather", recorded):
        yield


class Job:
    """A sharded Stack, which records its all-gathers ("g2"), its layers ("c2") and their bits."""

    def __init__(self, rank: Any, kind: str, weights: str | None = "delta", **options: Any) -> None:
        """With `weights` None, the framework runs without Tersum."""
        self.rank, self.net = rank, Stack().to(rank.device)
        self.events: list[str] = []
        self.seen: list[Tensor] = []
        for number, layer in enumerate(self.net.layers):
            layer.number = number
            layer.register_forward_hook(self._record)
        self.model: Any = self._sharded(kind, options)
        self.reducer = weights and tt.compress(self.model, "none", weights=weights)

    def _sharded(self, kind: str, options: dict[str, Any]) -> nn.Module:
        if kind == "fsdp2":
            mesh = mesh_of(self.rank.device.type, (self.rank.size,))
            policy = fsdp.MixedPrecisionPolicy(torch.bfloat16)
            for module in *self.net.layers, self.net:
                fsdp.fully_shard(module, mesh=mesh, mp_policy=policy, **options)
            return self.net
        warnings.filterwarnings("ignore", module="torch")  # of deprecation and changing orders
        return fsdp.FullyShardedDataParallel(
            self.net,
            auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([nn.Linear]),
            mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
            device_id=self.rank.device,
            use_orig_params=True,
            **options,
        )

    def _record(self, layer: Any, *_: Any) -> None:
        self.events.append(f"c{layer.number}")
        self.seen += [one.detach().clone().flatten() for one in (layer.weight, layer.bias)]

    def run(self, order: Sequence[Any] = ALL, recomputes: bool = False) -> str:
        """Runs a pass, backward too if gradients are on. Returns the forward pass's events."""
        x = random(0, self.rank.rank, 2, WIDTH).to(self.rank.device, torch.bfloat16)
        self.events = []
        with recording(self.events):
            loss = self.model(x, order, recomputes)
            forward = " ".join(self.events)
            if loss.requires_grad:
                loss.backward()
        return forward

    def bits(self) -> Tensor:
        return torch.cat(self.seen).cpu().view(torch.int16)

    def writer(self, layer: int, value: float) -> Callable[[], None]:
        """Returns a function with which only the last rank changes one element of its shard."""

        def write() -> None:
            if self.rank.rank == self.rank.size - 1:
                with torch.no_grad():
                    weight = self.net.layers[layer].weight
                    shard = (weight.to_local() if hasattr(weight, "to_local") else weight).data
                if shard.is_cpu:
                    shard.numpy().flat[-1] = value
                else:  # FSDP reads its shards in another stream
                    torch.accelerator.synchronize()
                    shard.view(-1)[-1:] = value
                    torch.accelerator.synchronize()

        return write


IN_TURN, ONE_AHEAD = "g0 c0 g1 c1 g2 c2 g3 c3", "g0 g1 c0 g2 c1 g3 c2 c3"
TWO_AHEAD, AHEAD = "g0 g1 g2 c0 g3 c1 c2 c3", "g0 g1 g2 g3 c0 c1 c2 c3"


def runs_ahead(rank: Any) -> None:
    for kind in KINDS:
        job, dense = Job(rank, kind), Job(rank, kind, "none")
        assert [job.run() for _ in range(3)] == [IN_TURN, AHEAD, AHEAD], kind
        with torch.inference_mode():
            assert job.run() == AHEAD
        assert job.run(recomputes=True) == AHEAD
        assert sum(event.startswith("g") for event in job.events) == 8  # with the backward pass
        # A wrong guess is not repeated, and the new order is learned.
        skipping = [job.run((0, 2, 3)) for _ in range(6)]
        assert skipping[0] == "g0 g1 g2 g3 c0 g2 g3 c2 c3", kind
        assert skipping[1:] == 4 * ["g0 c0 g2 g3 c2 c3"] + ["g0 g2 g3 c0 c2 c3"], kind
        job.reducer.close()
        assert job.run() == "c0 c1 c2 c3"
        for hooks in "_forward_pre_hooks", "_forward_hooks":
            assert len(getattr(job.model, hooks)) == len(getattr(dense.model, hooks))


@pytest.mark.everyday
def test_the_next_layer_is_gathered_before_this_one_computes(job: Any) -> None:
    job(runs_ahead, hosts="ab")


def written_in_a_pass(rank: Any, kind: str, weights: str | None) -> tuple[Job, list[str]]:
    job = Job(rank, kind, weights)
    job.run()
    job.writer(1, 0.0)()
    orders = [
        (0, job.writer(1, -0.0), 1, 2, 3),  # equal as a number
        (0, 1, job.writer(2, float("nan")), 2, 3),
        (0, 1, 2, job.writer(3, 5.0), job.writer(2, 1.0), 3),
        (job.writer(0, 7.0), 0, 1, 2, 3),
    ]
    return job, [job.run(order) for order in orders]


def gradients_with_a_write(rank: Any, kind: str, weights: str) -> Tensor:
    """Returns the gradients of a pass in which one rank writes to a shard.

    FSDP2 must also have resharded that layer when the backward pass comes to the one before it.
    """
    job = Job(rank, kind, weights)
    job.run()
    job.model.zero_grad()
    is_sharded = []

    def watch(_layer: Any, _inputs: Any, output: Tensor) -> None:
        output.register_hook(
            lambda _: is_sharded.append(hasattr(job.net.layers[1].weight, "to_local"))
        )

    job.net.layers[0].register_forward_hook(watch)
    job.run((0, job.writer(1, 2.0), 1, 2, 3))
    assert is_sharded == [kind == "fsdp2"]
    found = [one.grad for one in job.model.parameters() if one.grad is not None]
    return torch.cat([getattr(one, "_local_tensor", one).flatten().cpu() for one in found])


def one_rank_writes(rank: Any) -> None:
    for kind in KINDS:
        plain, _ = written_in_a_pass(rank, kind, None)
        job, passes = written_in_a_pass(rank, kind, "delta")
        assert torch.equal(job.bits(), plain.bits()), kind
        assert torch.equal(*(gradients_with_a_write(rank, kind, way) for way in ("none", "delta")))
        for events, layer in zip(passes, (1, 2, 3, 0)):  # each write has met an early all-gather
            assert events.split().count(f"g{layer}") == 2, (kind, events)
        job = Job(rank, kind)
        passes = [job.run((0, job.writer(1, float(step)), 1)) for step in range(12)]
        assert [events.count("g1") for events in passes] == [1, 2, 1, 1, 1, 1, 2] + 5 * [1], kind


@pytest.mark.everyday
@pytest.mark.ci(on="gpus")
def test_a_write_of_one_rank_in_the_middle_of_a_pass_is_seen(job: Any) -> None:
    job(one_rank_writes, hosts="aab")


def allocated(rank: Any) -> int:
    gc.collect()
    return 0 if rank.device.type == "cpu" else int(torch.accelerator.memory_allocated())


def changing_orders(rank: Any, kind: str, weights: str) -> tuple[Tensor, dict[str, int], list[int]]:
    """Returns the bits that the layers have seen, the counters, and the memory after each pass."""
    job, memory = Job(rank, kind, weights), []

    def fail() -> None:
        raise KeyError("in the forward pass")

    def look() -> None:
        layer = job.net.layers[3]
        if kind == "fsdp2":
            layer.unshard()
            job.seen.append(layer.weight.detach().clone().flatten())
            layer.reshard()
        else:
            with fsdp.FullyShardedDataParallel.summon_full_params(layer):
                job.seen.append(layer.weight.detach().bfloat16().flatten())

    job.run()
    before = allocated(rank)
    for order in ALL, (0, 1, 2, look, 3), (0, 1), (0, 2, 1, 3), (1, 3, 1, 3), (1, 3, 1, 3), ():
        job.writer(2, float(len(memory)))()
        job.run(order)
        memory.append(allocated(rank) - before)
    with torch.no_grad():
        job.run((2, 0))
        with pytest.raises(KeyError):
            job.run((2, fail))
        memory.append(allocated(rank) - before)
        job.writer(0, 3.0)()
        job.run((2, 0))
    return job.bits(), job.reducer.statistics(), memory


def wrong_guesses(rank: Any) -> None:
    for kind in KINDS:
        right, dense, dense_memory = changing_orders(rank, kind, "none")
        for guesses in 1, 3:
            with mock.patch.object(ahead, "_MOST_GUESSES", guesses):
                found, counters, memory = changing_orders(rank, kind, "delta")
            assert torch.equal(found, right), kind
            assert counters["dense_bytes"] == dense["dense_bytes"], kind
            assert all(ours <= theirs for ours, theirs in zip(memory, dense_memory)), kind


@pytest.mark.ci
def test_wrong_guesses_change_no_bit_and_leave_nothing_behind(job: Any) -> None:
    job(wrong_guesses, hosts="ab")


def holds_back(rank: Any) -> None:
    for kind in KINDS:
        with mock.patch.object(Budget, "ahead", 3 * LAYER_BYTES // 2):
            job = Job(rank, kind)
            assert [job.run(), job.run()] == [IN_TURN, AHEAD], kind
            with torch.no_grad():
                assert job.run() == ONE_AHEAD, kind
        with mock.patch.object(Budget, "ahead", LAYER_BYTES // 2):
            job = Job(rank, kind)
            assert [job.run(), job.run()] == [IN_TURN, TWO_AHEAD], kind
            with torch.no_grad():  # a pass without gradients has no memory to spare
                assert job.run() == IN_TURN, kind
            x = torch.ones(1, WIDTH, device=rank.device, dtype=torch.bfloat16)
            job.events = []
            with recording(job.events), torch.set_grad_enabled(rank.rank == 0):
                job.model(x, ALL)
            assert " ".join(job.events) == IN_TURN, kind
    job = Job(rank, "fsdp2")
    job.net.layers[1].set_modules_to_forward_prefetch([job.net.layers[2], job.net.layers[3]])
    assert [job.run(), job.run()] == ["g0 c0 g1 g2 g3 c1 c2 c3", "g0 g1 c0 g2 g3 c1 c2 c3"]
    job = Job(rank, "fsdp2", reshard_after_forward=False)
    job.run()
    with torch.no_grad():
        assert job.run() == AHEAD
        if rank.rank == 0:  # all weights are there, so one rank may run alone
            assert job.run((1, 0)) == "c1 c0"
    for module in *job.net.layers, job.net:
        module.reshard()
    assert job.run() == AHEAD


def test_nothing_runs_ahead_where_it_would_cost_memory_or_split_the_ranks(job: Any) -> None:
    job(holds_back, hosts="ab")


def gathered_by_hand(rank: Any, weights: str | None, early: int) -> tuple[Tensor, str]:
    """Only rank `early` calls unshard(). Returns the bits seen, and the last pass's events."""
    job = Job(rank, "fsdp2", weights)

    def by_hand(*modules: Any) -> Callable[[], None]:
        def unshard() -> None:
            for module in modules if rank.rank == early else ():
                module.unshard(async_op=True)

        return unshard

    def before_backward(count: int = 2) -> None:
        x = torch.ones(1, WIDTH, device=rank.device, dtype=torch.bfloat16)
        loss = job.model(x, ALL)
        by_hand(*(layers[3], layers[2])[:count])()
        loss.backward()

    layers = job.net.layers
    for repeats in 1, 3:
        job.run()
        for _ in range(repeats):
            job.run((0, 1, by_hand(layers[2]), 2, job.writer(3, float(repeats)), 3))
        job.run((by_hand(layers[0], layers[1]), *ALL))
        by_hand(job.net, layers[0])()
        job.run()
        before_backward()
        job.run((0, job.writer(1, -float(repeats)), 1, 2, 3))
        before_backward()
        by_hand(job.net)()
        job.run()
    last = [job.run() for _ in range(20)][-1]
    for count in 1, 2:
        before_backward(count)
        if early not in (-1, rank.rank):  # now only the other ranks gather by hand
            job.net.unshard(async_op=True)
        job.run((0, job.writer(1, float(count)), 1, 2, 3))
    before_backward()  # this leaves votes that no other rank answers
    if job.reducer:
        job.reducer.close()
    return job.bits(), last


def one_rank_gathers_by_hand(rank: Any) -> None:
    right, _ = gathered_by_hand(rank, None, -1)
    for early, room, guesses, events in (
        (0, 4 * LAYER_BYTES, 3, AHEAD),
        (0, 4 * LAYER_BYTES, 1, ONE_AHEAD),  # Each guess starts during a vote.
        (rank.size - 1, 0, 3, TWO_AHEAD),
    ):
        with (
            mock.patch.object(Budget, "ahead", room),
            mock.patch.object(ahead, "_MOST_GUESSES", guesses),
        ):
            found, last = gathered_by_hand(rank, "delta", early)
        assert torch.equal(found, right), early
        assert last == events, early


def test_one_rank_may_unshard_what_the_others_leave_to_fsdp(job: Any) -> None:
    job(one_rank_gathers_by_hand, hosts="aab")


def test_each_all_gather_of_a_backward_pass_is_answered_once_at_most() -> None:
    deltas = mock.Mock(count=5)
    votes = Votes(deltas)

    def answered_by_hand() -> list[int]:
        deltas.vote.reset_mock()
        votes.cast_other()
        return [-call.args[1] // 2 for call in deltas.vote.call_args_list]

    votes.skip()
    votes.skip()
    assert answered_by_hand() == [3, 4, 5]
    assert answered_by_hand() == [5]
    votes.skip()
    votes.cast(Verdict.TRAINING)  # a rank that waits repeats its vote as often as it must
    assert answered_by_hand() == [5]


def saves_operations(rank: Any) -> None:
    operations = [torch.ops.aten.cat.default, torch.ops.aten.amax.default]
    contexts = functools.partial(create_selective_checkpoint_contexts, operations)
    for kind in KINDS:
        job, dense = Job(rank, kind), Job(rank, kind, None)
        with mock.patch.dict(
            globals(), checkpoint=functools.partial(checkpoint, context_fn=contexts)
        ):
            passes = [one.run(recomputes=True) for one in (dense, dense, job, job)]
        assert passes[-1] == AHEAD, kind
        assert torch.equal(job.bits(), dense.bits()), kind


def test_selective_checkpointing_does_not_see_the_early_all_gathers(job: Any) -> None:
    job(saves_operations, hosts="ab")


def other_modules(rank: Any) -> None:
    for kind, layers, guesses in itertools.product(KINDS, ((1, 2), (2, 3)), (1, 3)):
        job = Job(rank, kind)
        job.run()
        with mock.patch.object(ahead, "_MOST_GUESSES", guesses):
            with pytest.raises(dist.DistBackendError, match="the keys differ"):
                job.run((0, layers[rank.rank]))


@pytest.mark.ci
def test_ranks_that_run_different_modules_all_get_an_error(job: Any) -> None:
    job(other_modules, hosts="ab", group_timeout=40)


def in_parts(rank: Any) -> None:
    mesh, x = mesh_of(rank.device.type, (rank.size,)), torch.ones(1, 4, device=rank.device)
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in ALL)).to(rank.device)
    events: list[str] = []
    for layer in model:
        fsdp.fully_shard(layer, mesh=mesh, reshard_after_forward=True)
        layer.register_forward_hook(lambda *_: events.append("c"))
    reducer = tt.compress(fsdp.fully_shard(model, mesh=mesh), "none", weights="delta")
    with recording(events), torch.no_grad():
        outputs = [model(x), model(x), model[1](model[0](x)), model(x)]
    assert "".join(events) == "g0cg1cg2cg3c" + "g0g1g2g3cccc" + "g0cg1c" + "g0g1g2g3cccc"
    assert torch.equal(outputs[0], outputs[1])
    reducer.close()


def test_layers_that_are_called_outside_of_the_model_guess_nothing(job: Any) -> None:
    job(in_parts, hosts="ab")


def peaks(rank: Any) -> None:
    # Only a module that is trained has changes to send, and its gradient's room to receive them.
    for kind, is_trained in itertools.product(KINDS, (False, True)):
        job, found = Job(rank, kind), []
        job.net.requires_grad_(is_trained)
        job.net.scale.requires_grad_(True)
        with mock.patch.object(Budget, "ahead", 0):
            job.run(())
            for events in IN_TURN, TWO_AHEAD if is_trained else ONE_AHEAD:
                job.model.zero_grad()
                gc.collect()
                torch.accelerator.reset_peak_memory_stats()
                assert job.run() == events
                job.seen.clear()
                found.append(torch.accelerator.max_memory_allocated())
        assert found[1] <= found[0], (kind, is_trained)


def test_large_modules_do_not_raise_the_peak_of_a_step(job: Any, device: str) -> None:
    if device == "cpu":
        pytest.skip("needs a GPU's allocator")
    job(peaks, hosts="ab")


def with_some_copies(rank: Any, events: str) -> None:
    for kind in KINDS:
        job = Job(rank, kind)
        assert [job.run(), job.run()] == [IN_TURN, events], kind


@pytest.mark.parametrize(("layers", "events"), [(2, IN_TURN), (3, AHEAD)], ids=["few", "most"])
def test_weights_are_guessed_only_if_most_have_a_copy(job: Any, layers: int, events: str) -> None:
    environment = {"TERSUM_DELTA_BYTES": str(layers * LAYER_BYTES)}
    job(with_some_copies, events, hosts="ab", environment=environment)
