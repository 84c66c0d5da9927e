"""What ZeRO holds during a backward pass, how many operations it makes, and where it waits."""

import functools
import importlib.util
import weakref
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import BF16, OFFLOAD, WIDE_SUMS, engine_of, failures_of, on_device, train
from host_stops import host_stops
from tersum.torch._budget import USUAL, Budget, budgets
from tersum.torch._counters import Hosts
from tersum.torch._frameworks.zero import engine as zero_engine
from tersum.torch._gradients.pieces import PieceSums
from tersum.torch._gradients.waiting import WaitingWindow
from torch import nn

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.long(variants=True),
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]

LEAN, LAYERS, SIZE = "preset:lean", 24, 4096
BUCKET, BUDGET = 4 * SIZE, 64 << 20
WIDE_MESSAGES = {**WIDE_SUMS, "communication_data_type": "fp32"}
SMALL_BUCKETS = {"TERSUM_BUCKET_BYTES": "128K", "TERSUM_DEVICE_SLICE_BYTES": "128K"}
EVERY_OTHER = range(0, LAYERS, 2)
OUT_OF_TURN = [*EVERY_OTHER, *range(1, LAYERS, 2)]


class Factors(nn.Module):
    """Vectors that are applied in `order`. Those that it lacks get no gradient."""

    def __init__(self, size=SIZE, layers=LAYERS, order=None):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(Factor(size) for _ in range(layers))
        self.size, self.order = size, order or range(layers)

    def forward(self, step):
        generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
        y = on_device(torch.randn(self.size, 1, generator=generator))
        for index in self.order:
            y = self.layers[index](y)
        return y.float().square().mean()


class Factor(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.weight = nn.Parameter(1 + torch.randn(size, 1) / 16)

    def forward(self, x):
        return x.to(self.weight.dtype) * self.weight


def watched(net, stage, spec, zero, config):
    """Returns the weights after a step, and the most bytes of gradients and their copies."""
    storages, peaks = weakref.WeakSet(), []

    def note(*tensors):
        storages.update(one.untyped_storage() for one in tensors)
        peaks.append(sum(one.nbytes() for one in storages))

    for parameter in net.parameters():
        parameter.register_post_accumulate_grad_hook(lambda one: note(one.grad))
    engine = engine_of(net, stage, spec, {"reduce_bucket_size": BUCKET, **zero}, **config)
    passes = config.get("gradient_accumulation_steps", 1)
    with host_stops(lambda tensors: note(*tensors)):
        result = train(engine, range(passes))
    assert spec is None or tersum.torch.statistics(engine)["steps"] == passes
    return result, max(peaks)


def holds_two_buckets_more(stage, net, zero, config):
    (right, plain), (got, ours) = (
        watched(Factors(**net), stage, spec, zero, config) for spec in (None, "none")
    )
    assert torch.equal(got, right)
    is_narrow = "bf16" in config and "communication_data_type" not in config
    assert ours <= plain + 2 * zero.get("reduce_bucket_size", BUCKET) * (2 if is_narrow else 4)


def the_window_changes_no_bit(stage, spec):
    small, large = (
        train(engine_of(Factors(order=OUT_OF_TURN), stage, spec, zero), range(2))
        for zero in ({"reduce_bucket_size": BUCKET}, {"reduce_bucket_size": 100 * BUCKET})
    )
    assert torch.equal(small, large)


def a_compressor_with_state_has_a_window_too():
    (right, whole), (got, bounded) = (
        watched(Factors(layers=48), 2, "preset:small", {"reduce_bucket_size": layers * SIZE}, {})
        for layers in (48, 12)
    )
    assert torch.equal(got, right)
    assert bounded <= 13 * 4 * SIZE < whole


def a_small_budget_changes_no_bit(stage, accumulation, config):
    """The middle layer is five times as large as another, and spans partitions."""

    def weights(budget):
        net = Factors(layers=7)
        net.layers[3].weight = nn.Parameter(1 + torch.randn(SIZE, 5) / 16)
        net.layers[3].register_forward_hook(lambda _, __, y: y.mean(1, keepdim=True))
        engine = engine_of(net, stage, **config, gradient_accumulation_steps=2)
        budgets[engine] = budget
        tersum.torch.compress(engine, LEAN, accumulation=accumulation)
        return train(engine, range(4))

    right = weights(USUAL)
    for window in 12 * SIZE, 7 * SIZE, 0:
        assert torch.equal(weights(Budget(window, 0, 8 << 10, 32 << 10)), right), window


def the_bucket_is_freed_on_a_gpu_until_close():
    right = train(engine_of(Factors(layers=4), 3), range(2))
    engine = engine_of(Factors(layers=4), 3)
    reducer = tersum.torch.compress(engine, "none")
    train(engine, range(1))
    (bucket,) = engine.optimizer.ipg_buckets.values()
    assert (bucket.buffer.untyped_storage().nbytes() == 0) != bucket.buffer.is_cpu
    reducer.close()
    assert torch.equal(train(engine, range(1, 2)), right)


def fuses_and_seldom_waits(stage):
    layers, bucket = 96, 32 * SIZE
    engine = engine_of(Factors(layers=layers), stage, LEAN, {"reduce_bucket_size": bucket})
    with host_stops() as stops:
        engine.backward(engine(0))
    buckets = layers * SIZE // bucket
    assert len(stops) <= 4 * (buckets - 1) + 1
    # In ZeRO 3 a bucket makes two operations for each of the two ranks, in place of 64.
    assert tersum.torch.statistics(engine)["slices"] <= 4 * buckets


def only_residuals_are_offloaded(stage, zero):
    gradients = on_device(torch.empty(0)).device.type
    for spec, rules, place in (
        (LEAN, None, gradients),
        (LEAN, {"layers.0.*": "qint:bits=8+ef"}, "cpu"),
    ):
        places, results = set(), []
        for offload in {}, zero:
            net = Factors(layers=4)
            engine = engine_of(net, stage, spec, offload, rules, **BF16)
            places.clear()
            with host_stops(lambda tensors, to=places: to.update(t.device.type for t in tensors)):
                results.append(train(engine, range(2)))
        assert places == {place}
        assert torch.equal(*results)


MEMORY = {
    "2": (2, {}, {}, BF16),
    "2 large parameters": (2, {}, {"reduce_bucket_size": SIZE - 1}, {}),
    "2 wide messages": (2, {}, {}, WIDE_MESSAGES),
    "2 accumulated": (2, {}, {}, {"gradient_accumulation_steps": 2}),
    "2 small parameters": (2, {"size": 64, "layers": 48}, {"reduce_bucket_size": 512}, {}),
    "2 unused": (2, {"layers": 48, "order": range(0, 48, 2)}, {}, {}),
    "2 unused and fused": (2, {"size": 1024, "layers": 96, "order": range(0, 96, 2)}, {}, {}),
    "2 out of turn": (2, {"order": OUT_OF_TURN}, {}, {}),
    "2 overlapped": (2, {}, {"overlap_comm": True}, BF16),
    "2 scattered": (2, {}, {"overlap_comm": True, "contiguous_gradients": False}, {}),
    "2 round robin": (2, {}, {"round_robin_gradients": True}, {}),
    "2 offloaded": (2, {}, OFFLOAD, {**BF16, "gradient_accumulation_steps": 2}),
    "2 offloaded, wide": (2, {}, {**OFFLOAD, "overlap_comm": True}, WIDE_MESSAGES),
    "1 offloaded, wide": (1, {}, OFFLOAD, {**BF16, "communication_data_type": "fp32"}),
    "3 unused": (3, {"layers": 48, "order": range(0, 48, 2)}, {}, {}),
}
CASES = {
    **{f"memory {name}": (holds_two_buckets_more, *case) for name, case in MEMORY.items()},
    **{f"bits {stage}": (the_window_changes_no_bit, stage, LEAN) for stage in (2, 3)},
    **{f"counts {stage}": (fuses_and_seldom_waits, stage) for stage in (2, 3)},
    "counts on its bucket after close": (the_bucket_is_freed_on_a_gpu_until_close,),
    "state": (a_compressor_with_state_has_a_window_too,),
    "offload 2": (only_residuals_are_offloaded, 2, OFFLOAD),
    "offload 3": (only_residuals_are_offloaded, 3, {**OFFLOAD, "offload_param": {"device": "cpu"}}),
}


@pytest.fixture(scope="module")
def failures(request, device):
    """One job runs the cases that have been selected."""
    tests = [one for one in request.session.items if one.module is request.module]
    tests = [one for one in tests if one.originalname == "test_two_ranks"]
    cases = {name: CASES[name] for name in (one.callspec.params["name"] for one in tests)}
    return failures_of(cases, device, backend="gloo", hosts="ab", environment=SMALL_BUCKETS)


@pytest.mark.ci(on="gpus", only=["counts 2", "counts 3", "offload 2"])
@pytest.mark.parametrize("name", CASES)
def test_two_ranks(failures, name):
    assert name not in failures, failures[name]


BUDGETS = {
    "1": (a_small_budget_changes_no_bit, 1, "none", {**BF16, "communication_data_type": "fp32"}),
    "2": (a_small_budget_changes_no_bit, 2, "none", BF16),
    "3": (a_small_budget_changes_no_bit, 3, "none", WIDE_SUMS),
    "2 local": (a_small_budget_changes_no_bit, 2, "local", {}),
    "3 local": (a_small_budget_changes_no_bit, 3, "local", {}),
}


@pytest.mark.long
@pytest.mark.parametrize(("hosts", "count"), [("abc", 3), ("aabb", 5)])
def test_a_small_budget_changes_no_bit(device, hosts, count):
    cases = dict(list(BUDGETS.items())[:count])
    assert not failures_of(cases, device, backend="gloo", hosts=hosts)


# Under ZeRO 2 on two hosts, the backward pass runs on while encoded gradients wait for the link.

SLOW_LINK = {"TERSUM_EMULATE": "2mbit,20ms"}


def without_waiting():
    """Returns a context in which engines get the plain Window."""
    return mock.patch.object(
        zero_engine, "PieceSums", lambda *arguments, **_: PieceSums(*arguments)
    )


def trained(net, zero, config):
    """Returns the weights, and the most bytes of gradients in flight."""
    engine = engine_of(Factors(**net), 2, LEAN, {"reduce_bucket_size": 2 * SIZE, **zero}, **config)
    storages, peaks = weakref.WeakSet(), []
    submit, new_buffer = PieceSums.submit, PieceSums.new_buffer

    def note(tensor):
        storages.add(tensor.untyped_storage())
        peaks.append(sum(one.nbytes() for one in storages))
        return tensor

    def submitted(sums, gradients, *arguments):
        for one in gradients.values():
            note(one)
        submit(sums, gradients, *arguments)

    def made(sums, name, dtype):
        return note(new_buffer(sums, name, dtype))

    with mock.patch.multiple(PieceSums, submit=submitted, new_buffer=made):
        weights = train(engine, range(3 * config.get("gradient_accumulation_steps", 1)))
    return weights, max(peaks)


def same_bits_and_memory(net, zero, config):
    with without_waiting():
        right, plain_peak = trained(net, zero, config)
    got, peak = trained(net, zero, config)
    assert torch.equal(got, right)
    assert peak <= plain_peak, (peak, plain_peak)


class WithStub(Factors):
    """The border between two ranks cuts a few elements off its middle layer, as off a Llama's."""

    def __init__(self):
        super().__init__()
        self.layers[0].scale = nn.Parameter(torch.ones(8))
        self.layers[-1].scale = nn.Parameter(torch.ones(72))
        for layer in self.layers[0], self.layers[-1]:
            layer.register_forward_hook(lambda module, _, y: y * module.scale.mean())


def one_host_ends_its_pass_before_the_other_begins(net, bucket):
    """The first host sends the later layers. It reaches its own before any of them has arrived."""
    with without_waiting():
        right = train(engine_of(net(), 2, LEAN, {"reduce_bucket_size": bucket}), range(2))
    engine = engine_of(net(), 2, LEAN, {"reduce_bucket_size": bucket})
    train(engine, range(1))
    store, is_first = dist.distributed_c10d._get_default_store(), dist.get_rank() == 0
    loss, sign = engine(1), f"{net.__name__} is at its first layer"
    if is_first:
        weight = engine.module.layers[0].weight
        weight.register_hook(lambda _: store.set(sign, ""))
    else:
        store.wait([sign])
    engine.backward(loss)
    engine.step()
    assert torch.equal(train(engine, ()), right)


def payloads_keep_to_their_room():
    seen, collect = [], WaitingWindow._collect
    engine = engine_of(Factors(layers=48), 2, LEAN, {"reduce_bucket_size": 2 * SIZE})
    train(engine, range(1))

    def watched(window, takes_all):
        window.room = 5 * SIZE
        collect(window, takes_all)
        seen.append(window._bytes)

    with mock.patch.object(WaitingWindow, "_collect", watched):
        with mock.patch.object(PieceSums, "has_arrived", return_value=False):
            train(engine, range(1))
    assert 0 < max(seen) <= 5 * SIZE


def room_of_rank(hosts, room, backend, place, device):
    """Has rank 0 take so much of the job's budget that only a few payloads fit."""
    hosts.kept_bytes[place] = 0 if dist.get_rank() else BUDGET - 10 * SIZE
    return room(hosts, backend, place, device)


def ranks_wait_alike_with_unequal_room_and_timing():
    """Rank 0 is told that nothing arrives early, and rank 1 would have room for everything.

    The end of the pass is left out. There each rank waits for all sums that it has yet to take.
    """
    engine = engine_of(Factors(layers=48), 2, LEAN, {"reduce_bucket_size": 2 * SIZE})
    with mock.patch.object(Hosts, "room", functools.partialmethod(room_of_rank, Hosts.room)):
        train(engine, range(1))
    points, has_arrived = [], PieceSums.has_arrived
    collect, finish = WaitingWindow._collect, WaitingWindow.finish

    def watched(window, takes_all, **options):
        collect(window, takes_all, **options)
        points.append((window.room, window._bytes, [one.buckets for one in window._groups]))

    def finished(window):
        in_the_pass = len(points)
        finish(window)
        del points[in_the_pass:]

    def arrived(sums, name):
        return dist.get_rank() > 0 and has_arrived(sums, name)

    with mock.patch.multiple(WaitingWindow, _collect=watched, finish=finished):
        with mock.patch.object(PieceSums, "has_arrived", arrived):
            train(engine, range(1))
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, points)
    assert everyone[0] == everyone[1]
    assert 0 < max(held for _, held, _ in points) <= points[0][0] <= 5 * SIZE


ACCUMULATED = {"gradient_accumulation_steps": 2}
SETTINGS = {
    "bf16": ({}, {}, BF16),
    "split parameter": ({"layers": 13}, {}, {}),
    "fused": ({"size": 1100, "layers": 61}, {"reduce_bucket_size": 10 * SIZE}, {}),
    "out of turn": ({"order": OUT_OF_TURN}, {"reduce_bucket_size": 8 * SIZE}, {}),
    "unused": ({"layers": 48, "order": range(0, 48, 2)}, {"reduce_bucket_size": 8 * SIZE}, {}),
    "wide messages": ({"layers": 13}, {}, {**WIDE_MESSAGES, **ACCUMULATED}),
    "overlapped": ({}, {"overlap_comm": True, "round_robin_gradients": True}, BF16),
    "scattered": ({"layers": 13}, {"contiguous_gradients": False}, {}),
    "offloaded": ({"layers": 13}, OFFLOAD, {**BF16, **ACCUMULATED}),
}
WAITING = {
    **{name: (same_bits_and_memory, *case) for name, case in SETTINGS.items()},
    "runs on": (one_host_ends_its_pass_before_the_other_begins, Factors, 2 * SIZE),
    "runs on past a stub": (one_host_ends_its_pass_before_the_other_begins, WithStub, SIZE),
    "unequal": (ranks_wait_alike_with_unequal_room_and_timing,),
    "room": (payloads_keep_to_their_room,),
}
ON_FOUR = {name: WAITING[name] for name in ("split parameter", "fused", "wide messages")}


@pytest.fixture(scope="module")
def slow_failures(device):
    variables = {**SLOW_LINK, "TERSUM_DELTA_BYTES": str(BUDGET)}
    return failures_of(WAITING, device, backend="gloo", hosts="ab", environment=variables)


@pytest.mark.long
@pytest.mark.parametrize("name", WAITING)
def test_waiting_payloads_on_two_ranks(slow_failures, name):
    assert name not in slow_failures, slow_failures[name]


@pytest.mark.ci(on="gpus")
def test_waiting_payloads_on_two_hosts_of_two_ranks(device):
    assert not failures_of(ON_FOUR, device, backend="gloo", hosts="aabb", environment=SLOW_LINK)
