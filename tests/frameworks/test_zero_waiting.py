"""Under ZeRO 2 on two hosts, the backward pass runs on while encoded gradients wait."""

import importlib.util
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from engines import BF16, OFFLOAD, engine_of, failures_of, on_device, train
from tersum.torch._gradients.pieces import PieceSums
from tersum.torch._gradients.waiting import WaitingWindow
from tersum.torch._gradients.zero import engine as zero_engine
from test_zero_window import LEAN, OUT_OF_TURN, SIZE, WIDE_MESSAGES, Factors

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed")

SLOW_LINK = {"TERSUM_EMULATE": "2mbit,20ms"}


def without_waiting():
    """Returns a context in which engines get the plain Window."""
    return mock.patch.object(
        zero_engine, "PieceSums", lambda *arguments, payloads_wait: PieceSums(*arguments)
    )


def trained(net, zero, config):
    """Returns the weights, the most bytes of gradients in flight, and the sums that came late."""
    engine = engine_of(Factors(**net), 2, LEAN, {"reduce_bucket_size": 2 * SIZE, **zero}, **config)
    storages, peaks, late = weakref.WeakSet(), [], []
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
        late.append(name)
        return note(new_buffer(sums, name, dtype))

    with mock.patch.multiple(PieceSums, submit=submitted, new_buffer=made):
        weights = train(engine, range(3 * config.get("gradient_accumulation_steps", 1)))
    return weights, max(peaks), late


def same_bits_and_memory(net, zero, config):
    with without_waiting():
        right, plain_peak, none = trained(net, zero, config)
    got, peak, late = trained(net, zero, config)
    dist.all_reduce(count := on_device(torch.tensor([len(late)])))
    assert count > 0 and not none
    assert torch.equal(got, right)
    assert peak <= plain_peak, (peak, plain_peak)


def one_host_ends_its_pass_before_the_other_begins():
    """The first host sends the later layers. It reaches its own before any of them has arrived."""
    engine = engine_of(Factors(), 2, LEAN, {"reduce_bucket_size": 2 * SIZE})
    train(engine, range(1))
    store, is_first = dist.distributed_c10d._get_default_store(), dist.get_rank() == 0
    loss = engine(1)
    if is_first:
        weight = engine.module.layers[0].weight
        weight.register_hook(lambda _: store.set("at the first layer", ""))
    else:
        store.wait(["at the first layer"])
    engine.backward(loss)
    engine.step()


def payloads_keep_to_their_room():
    seen, collect = [], WaitingWindow._collect
    engine = engine_of(Factors(layers=48), 2, LEAN, {"reduce_bucket_size": 2 * SIZE})
    train(engine, range(1))

    def watched(window, takes_all):
        window.room = 5 * SIZE
        collect(window, takes_all)
        seen.append(window._bytes)

    with mock.patch.object(WaitingWindow, "_collect", watched):
        train(engine, range(1))
    assert SIZE < max(seen) <= 5 * SIZE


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
CASES = {
    **{name: (same_bits_and_memory, *case) for name, case in SETTINGS.items()},
    "runs on": (one_host_ends_its_pass_before_the_other_begins,),
    "room": (payloads_keep_to_their_room,),
}
ON_FOUR = {name: CASES[name] for name in ("split parameter", "fused", "wide messages")}


@pytest.fixture(scope="module")
def failures(device):
    return failures_of(CASES, device, backend="gloo", hosts="ab", environment=SLOW_LINK)


@pytest.mark.parametrize("name", CASES)
def test_two_ranks(failures, name):
    assert name not in failures, failures[name]


def test_two_hosts_of_two_ranks(device):
    assert not failures_of(ON_FOUR, device, backend="gloo", hosts="aabb", environment=SLOW_LINK)
