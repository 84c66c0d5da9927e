"""Times Horovod's classic jobs through horovod.torch, in turns with DDP on NCCL.

    bench/netlab -M -r 10gbit -- python3 bench/steps/horovod_gpu.py MODEL [WAY...]

The models are resnet50 (64 images a rank, from torchvision) and bert (32 x 128 tokens, from
transformers), both under bf16 autocast, and a tiny one. A way is ddp, ddp/fp16 (PyTorch's hook),
ddp/SPEC (compress()), hvd, hvd/fp16 or hvd/SPEC. The peer of hvd is ddp, and that of the others is
ddp/fp16.

"calls" in place of a model times hvd.allreduce() beside PyTorch's all_reduce(). With
`bench/netlab -H 1 -n 2` its tensors stay on the GPU, while NCCL still uses sockets.
"""

from __future__ import annotations

import functools
from importlib import import_module
from typing import Any

import tersum.horovod.torch as hvd
import tersum.torch
import torch
import torch.distributed as dist
import turns
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

WAYS = "hvd", "hvd/fp16", "hvd/lean", "ddp/lean"
CALL_BYTES = 4, 1 << 20, 64 << 20
DEVICE = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")


def wait_for_the_gpu() -> None:
    if DEVICE.type == "cuda":
        torch.cuda.synchronize()


def any_rank(flag: bool) -> bool:
    flags = torch.tensor([float(flag)], device=DEVICE)
    dist.all_reduce(flags)
    return bool(flags.item())


def build(name: str) -> tuple[Any, torch.Tensor]:
    """Returns a model and its batch."""
    torch.manual_seed(0)
    if name == "resnet50":
        model = import_module("torchvision").models.resnet50()
        batch = torch.randn(64, 3, 224, 224, device=DEVICE).to(memory_format=torch.channels_last)
        return model.to(DEVICE, memory_format=torch.channels_last), batch
    if name == "bert":
        transformers = import_module("transformers")
        model = transformers.BertForSequenceClassification(transformers.BertConfig())
        return model.to(DEVICE), torch.randint(30000, (32, 128), device=DEVICE)
    return torch.nn.Linear(512, 512).to(DEVICE), torch.randn(8, 512, device=DEVICE)


def training_step(name: str, way: str) -> turns.Step:
    model, batch = build(name)
    kind, _, spec = way.partition("/")
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    if kind == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        if spec == "fp16":
            model.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif spec:
            tersum.torch.compress(model, spec)
    elif kind == "hvd":
        known = {"": hvd.Compression.none, "fp16": hvd.Compression.fp16}
        compression = known.get(spec) or hvd.Compression.spec(spec)
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression)

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast(DEVICE.type, torch.bfloat16):
            output = model(batch)
        getattr(output, "logits", output).float().sub(hvd.rank()).square().mean().backward()
        optimizer.step()
        wait_for_the_gpu()

    return step


def call_step(call: Any, tensor: torch.Tensor) -> None:
    call(tensor)
    wait_for_the_gpu()


def main() -> None:
    parser = turns.parser_for(__doc__)
    parser.add_argument("model", choices=("resnet50", "bert", "tiny", "calls"))
    parser.add_argument("ways", nargs="*", default=WAYS, help=" ".join(WAYS))
    options = parser.parse_args()
    if any(way.partition("/")[0] not in ("ddp", "hvd") for way in options.ways):
        parser.error("a way begins with ddp or hvd")
    turns.let_nccl_use_the_link()
    dist.init_process_group("nccl" if DEVICE.type == "cuda" else "gloo")
    any_rank(False)
    hvd.init()
    steps: dict[str, turns.Step] = {turns.ALONE: wait_for_the_gpu}
    if options.model == "calls":
        peers = {f"hvd/{size} bytes": f"dist/{size} bytes" for size in CALL_BYTES}
        for size, ways in zip(CALL_BYTES, peers.items()):
            tensor = torch.zeros(size // 4, device=DEVICE)
            for way, call in zip(ways, (hvd.allreduce_, dist.all_reduce)):
                steps[way] = functools.partial(call_step, call, tensor)
    else:
        peers = {way: "ddp" if way == "hvd" else "ddp/fp16" for way in options.ways}
        for way in dict.fromkeys([turns.ALONE, *peers.values(), *peers]):
            steps[way] = training_step(options.model, way)
    medians = turns.in_turns(steps, any_rank, options)
    print(turns.HEADER)
    for way, peer in peers.items():
        turns.print_row(way, peer, medians, options.gbit)
    hvd.shutdown()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
