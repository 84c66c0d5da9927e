"""Times a DDP step with each compressor, on a model's gradients and with next to no computing.

    bench/netlab -M -r 10gbit -- python3 bench/steps/every_compressor.py [SPEC...]

Each spec takes turns with the step alone, and with a peer among PyTorch's hooks: that for PowerSGD,
top-k with error feedback in ten lines of plain PyTorch, or else that for fp16.
"""

from __future__ import annotations

import functools
import gc
import sys
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
import turns
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

SPECS = """
    lean topk+ef powersgd+ef none fp16 lean:bits=2 lean+ef preset:muon preset:small sign+ef
    topk:ratio=0.001+ef randomk+ef fp8 mxfp4+ef nvfp4+ef natural nuqsgd onebit+ef twobit+ef
    chunkedtopk+ef qint+hadamard+ef qsgd ecq 3lc+ef terngrad signsgd intsgd thc+ef acpsgd+ef demo
    dgc topk+ef21 qint+ef=int8 threshold+ef dryden+ef sbc+ef wangni adacomp sidco+ef gaussiank+ef
    randomblock+ef cltk+ef gtopk+ef oktopk+ef sketchml+ef countsketch
""".split()
PEERS = {"topk": "hook:topk", "powersgd": "hook:powersgd", "acpsgd": "hook:powersgd"}
Shapes = list[tuple[int, ...]]
Gradients = tuple[torch.Tensor, ...]


def resnet50() -> Shapes:
    shapes: Shapes = [(64, 3, 7, 7), (64,), (64,)]
    inner = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(blocks):
            layers = [(width, inner, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)]
            layers += [(4 * width, inner, 1, 1)] if block == 0 else []
            shapes += [shape for layer in layers for shape in (layer, layer[:1], layer[:1])]
            inner = 4 * width
    return [*shapes, (1000, inner), (1000,)]


def transformer(width: int, layers: int, words: int) -> Shapes:
    matrices = [(width, width)] * 4 + [(4 * width, width), (width, 4 * width)]
    layer: Shapes = [shape for matrix in matrices for shape in (matrix, matrix[:1])]
    return [(words, width), *(layer + [(width,)] * 4) * layers]


MODELS = {
    "tiny": transformer(128, 1, 500),
    "small": transformer(256, 4, 8000),
    "resnet50": resnet50(),
    "bert": transformer(768, 12, 30522),
    "gpt2-large": transformer(1280, 36, 50257),
}


class Given(torch.autograd.Function):
    """Its backward pass returns gradients that were drawn before."""

    @staticmethod
    def forward(ctx: Any, gradients: Gradients, *weights: torch.Tensor) -> torch.Tensor:
        ctx.gradients = gradients
        return weights[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:
        return None, *ctx.gradients


class Model(torch.nn.Module):
    def __init__(self, like: Gradients) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(map(torch.zeros_like, reversed(like)))

    def forward(self, gradients: Gradients) -> Any:
        return Given.apply(gradients, *reversed(list(self.weights)))


def topk_hook(residuals: dict[Any, torch.Tensor], bucket):  # type: ignore[no-untyped-def]
    """Sends 1 % of a bucket. DDP refuses a hook whose annotations are strings."""
    flat, size = bucket.buffer(), dist.get_world_size()
    if (key := (bucket.index(), flat.numel())) not in residuals:
        residuals[key] = torch.zeros_like(flat)
    total = residuals[key].add_(flat)
    indices = total.abs().topk(max(1, flat.numel() // 100), sorted=False).indices
    mine = torch.cat([indices.int(), total[indices].view(torch.int32)])
    total[indices] = 0
    everyone = mine.new_empty(size * mine.numel())

    def add(_: object) -> Any:
        where, values = (part.flatten() for part in everyone.view(size, 2, -1).unbind(1))
        return flat.zero_().index_add_(0, where, values.view(torch.float32), alpha=1 / size)

    work: Any = dist.all_gather_into_tensor(everyone, mine, async_op=True)
    return work.get_future().then(add)


def step_of(way: str, draws: list[Gradients]) -> turns.Step:
    """Returns the step of a spec, of a hook, or that without an exchange."""
    model: Any = Model(draws[0])
    on_gpu = draws[0][0].is_cuda
    if way != turns.ALONE:
        one_bucket = way == "hook:powersgd" and not on_gpu  # On Gloo that hook mixes buckets up.
        model = DistributedDataParallel(model, bucket_cap_mb=4000 if one_bucket else None)
    if way == "hook:fp16":
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif way == "hook:powersgd":
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif way == "hook:topk":
        model.register_comm_hook({}, topk_hook)
    elif way != turns.ALONE:
        optimizer = torch.optim.SGD(model.parameters(), 0.0, momentum=0.9) if way == "dgc" else None
        # No optimizer steps here, so Tersum would otherwise undo each pass as a cleared one.
        tersum.torch.compress(model, way, optimizer=optimizer, follow=False)
    own = list(draws)

    def step() -> None:
        own.append(own.pop(0))
        model.zero_grad()
        model(own[0]).backward()
        next(model.parameters()).grad.sum().item()
        if on_gpu:
            torch.cuda.synchronize()

    return step


def main() -> int:
    parser = turns.parser_for(__doc__)
    parser.add_argument("specs", nargs="*", default=SPECS, help="by default most methods")
    parser.add_argument("--model", choices=MODELS, default="resnet50", help="whose shapes")
    parser.set_defaults(rounds=5, seconds=2.5)
    options = parser.parse_args()
    turns.let_nccl_use_the_link()
    device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    torch.manual_seed(dist.get_rank())
    shapes = MODELS[options.model][::-1]
    draws = [tuple(torch.randn(one, device=device) * 4e-4 for one in shapes) for _ in range(4)]
    kept = functools.cache(lambda way: step_of(way, draws))

    def any_rank(flag: bool) -> bool:
        flags = torch.tensor([float(flag)], device=device)
        dist.all_reduce(flags)
        return bool(flags.item())

    print(turns.HEADER)
    status = 0
    for spec in options.specs:
        peer = PEERS.get(spec.partition("+")[0].partition(":")[0], "hook:fp16")
        try:
            steps = {turns.ALONE: kept(turns.ALONE), peer: kept(peer), spec: step_of(spec, draws)}
            turns.print_row(spec, peer, turns.in_turns(steps, any_rank, options), options.gbit)
            steps.clear()
        except (ValueError, RuntimeError) as error:
            print(f"| {spec} | {' '.join(str(error).split())[:150]} |", flush=True)
            status = 1
        gc.collect()
    dist.destroy_process_group()
    return status


if __name__ == "__main__":
    sys.exit(main())
