"""The advice on ZeRO 3's leaf modules can be followed, and weights keep their bits with them."""

import importlib.util
import json
import re

import pytest
import torch
import torch.distributed as dist
from engines import BF16, engine_of, failures_of, on_device, train
from tersum.torch._weights import advice
from torch import nn

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]

WIDTH = 47


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(3 * WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Stack(nn.Module):
    """With `adapters`, only the second matrix of each block learns."""

    def __init__(self, adapters=False):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(20, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(3))
        for name, parameter in self.named_parameters():
            parameter.requires_grad_(not adapters or "down" in name)

    def enable_input_require_grads(self):
        self.embedding.register_forward_hook(lambda _, __, output: output.requires_grad_())

    def forward(self, step):
        x = self.embedding(on_device(torch.arange(5) + step + dist.get_rank()))
        for block in self.blocks:
            x = block(x)
        return x.float().square().mean()


def following_it_keeps_the_bits(adapters):
    (line,) = advice.lines_for(engine_of(Stack(adapters), 3), on_gpus=False)
    setting = json.loads("{" + re.search(r'add (.*) to "zero_optimization"', line)[1] + "}")
    assert ("enable_input_require_grads()" in line) == adapters
    found = []
    for spec, weights in (None, ""), ("none", "delta"):
        net = Stack(adapters)
        if adapters:
            net.enable_input_require_grads()
        engine = engine_of(net, 3, spec, setting, weights=weights, **BF16)
        assert advice.lines_for(engine, on_gpus=False) == []
        found.append((train(engine, ()), train(engine, range(4))))
    (first, plain), (_, ours) = found
    assert torch.equal(ours, plain) and not torch.equal(ours, first)


def it_is_given_only_where_it_applies():
    flat = Stack()
    flat.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
    inside_a_leaf = engine_of(Stack(), 3, zero={"leaf_module": {"classes": ["Stack"]}})
    for model in Stack(), engine_of(Stack(), 2), engine_of(flat, 3), inside_a_leaf:
        assert advice.lines_for(model, on_gpus=False) == []


class Encoder(Block):
    pass


def it_covers_every_stack_and_any_frozen_parameter():
    net = Stack()
    net.encoder = nn.Sequential(Encoder(), Encoder())
    net.encoder[0].up.requires_grad_(False)
    (line,) = advice.lines_for(engine_of(net, 3), on_gpus=False)
    assert '{"classes": ["Block", "Encoder"]}' in line and "enable_input_require_grads()" in line


CASES = {
    "all weights": (following_it_keeps_the_bits, False),
    "adapters": (following_it_keeps_the_bits, True),
    "two stacks": (it_covers_every_stack_and_any_frozen_parameter,),
    "elsewhere": (it_is_given_only_where_it_applies,),
}


def test_leaf_modules(device):
    assert not failures_of(CASES, device, backend="gloo", hosts="ab")


@pytest.mark.parametrize(
    ("queues", "on_gpus", "lines"), [("1", True, 1), ("1", False, 0), ("8", True, 0), ("", True, 0)]
)
def test_one_hardware_queue_gets_a_line_on_gpus(monkeypatch, queues, on_gpus, lines):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", queues)
    found = advice.lines_for(Stack(), on_gpus)
    assert len(found) == lines and all("CUDA_DEVICE_MAX_CONNECTIONS=1" in line for line in found)
