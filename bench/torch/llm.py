"""Fine-tunes a Llama-like model under fully_shard() beside NCCL, and times its steps.

    bench/netlab -M -r 10gbit -- python3 bench/torch/llm.py nccl delta delta/lora alone/lora

A way is "alone" (no exchange), "nccl", "lean" (preset:lean), "delta" (with weights="delta" besides)
or "delta-gpu" (with the share on the GPU). With "/lora" only adapters learn. Shards are fp32, and
the model computes in bf16. Ranks that share a GPU also share its time, so "alone" is the floor.
With "/lora/ahead", each block also prefetches the next two in the forward pass.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import importlib
import os
import statistics
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import tersum.torch
import torch
import torch.distributed as dist
import transformers
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

# Width, width of the MLP, layers and vocabulary, by billions of parameters.
SIZES = {
    "0": (128, 256, 2, 500),
    "0.3": (1024, 4096, 16, 32000),
    "1.1": (2048, 5632, 22, 32000),
    "3": (3072, 8192, 28, 32000),
    "7": (4096, 14336, 32, 32000),
}
WEIGHTS = {"lean": "none", "delta": "delta", "delta-gpu": "delta:share=gpu"}
WAYS = [way + end for way in ("alone", "nccl", *WEIGHTS) for end in ("", "/lora", "/lora/ahead")]


class Step(NamedTuple):
    """What one step has cost this rank, and its loss."""

    seconds: float
    cpu_seconds: float
    link_bytes: int
    loss: float


def sent_bytes() -> int:
    """Returns what this host has sent so far, by the kernel's counter."""
    lines = Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines()
    return sum(int(line.split()[9]) for line in lines[2:] if line.split()[0] != "lo:")


def sharded_model(size: str, has_lora: bool, device: torch.device, group: Any) -> Any:
    """Returns a model with random weights, which are the same on all ranks."""
    width, inner, layers, words = SIZES[size]
    config = transformers.LlamaConfig(
        vocab_size=words,
        hidden_size=width,
        intermediate_size=inner,
        num_hidden_layers=layers,
        num_attention_heads=width // 64,
        num_key_value_heads=max(1, width // 512),
        use_cache=False,
    )
    torch.manual_seed(0)
    with device:
        model: Any = transformers.LlamaForCausalLM(config)
    blocks = list(model.model.layers)
    if has_lora:
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(r=16, target_modules="all-linear"))
    mesh = DeviceMesh.from_group(group, device.type)
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    return model


def train(way: str, device: torch.device, options: argparse.Namespace) -> list[Step]:
    """Trains a new model in one way, on one batch of random tokens. All ranks must call it."""
    exchange, _, lora = way.partition("/")
    group = dist.new_subgroups(1)[0] if exchange == "alone" else dist.group.WORLD
    model = sharded_model(options.size, bool(lora), device, group)
    blocks = model.get_decoder().layers if lora.endswith("ahead") else []
    for index, block in enumerate(blocks):
        block.set_modules_to_forward_prefetch(list(blocks[index + 1 : index + 3]))
    reducer = None
    if exchange in WEIGHTS:
        reducer = tersum.torch.compress(model, "preset:lean", weights=WEIGHTS[exchange])
    trained = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.AdamW(trained, options.rate, fused=device.type == "cuda")
    generator = torch.Generator().manual_seed(dist.get_rank())
    shape = options.batch, options.length
    tokens = torch.randint(SIZES[options.size][3], shape, generator=generator).to(device)
    steps = []
    for _ in range(options.warmup + options.steps):
        begin, cpu, sent = time.perf_counter(), time.process_time(), sent_bytes()
        loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        value = loss.item()
        torch.accelerator.synchronize()
        elapsed = time.perf_counter() - begin, time.process_time() - cpu
        steps.append(Step(*elapsed, sent_bytes() - sent, value))
    if reducer is not None:
        reducer.close()
    return steps


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Returns the options of a command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("ways", nargs="+", choices=WAYS, metavar="WAY")
    parser.add_argument("--size", default="1.1", choices=SIZES, help="billions of parameters")
    parser.add_argument("--device", default="cuda", choices=("cuda", "simgpu"))
    parser.add_argument("--steps", type=int, default=3, help="of which the median counts")
    parser.add_argument("--warmup", type=int, default=2, help="steps before them")
    parser.add_argument("--batch", type=int, default=4, help="sequences for each rank")
    parser.add_argument("--length", type=int, default=2048, help="tokens in a sequence")
    parser.add_argument("--rate", type=float, default=2e-5, help="of AdamW")
    parser.add_argument("--timeout", type=int, default=90, help="seconds for one way")
    return parser.parse_args(arguments)


def main() -> None:
    """Prints a row of a Markdown table for each way."""
    options, rank = parse(), int(os.environ["RANK"])
    # NCCL refuses two ranks of a host on one GPU, so it takes each rank for a host.
    interface = os.environ.get("TERSUM_INTERFACE", "lo")
    os.environ.update(NCCL_HOSTID=f"rank-{rank}", NCCL_SOCKET_IFNAME=interface, NCCL_NET="Socket")
    os.environ.setdefault("NCCL_SOCKET_NTHREADS", "2")  # its default on AWS has 2 and 8
    os.environ.setdefault("NCCL_NSOCKS_PERTHREAD", "4")
    device = torch.device(options.device, rank % torch.accelerator.device_count())
    torch.accelerator.set_device_index(device.index)
    backend = "nccl" if options.device == "cuda" else "simnccl"
    dist.init_process_group(backend, timeout=timedelta(seconds=options.timeout))
    if rank == 0:
        print("| way | a step, ms | the first | CPU, ms | a host sends, MB | first loss | last |")
        print("|---" * 7 + "|", flush=True)
    for way in options.ways:
        faulthandler.dump_traceback_later(options.timeout, exit=True)
        steps = train(way, device, options)
        seconds, cpu, sent, _ = map(statistics.median, zip(*steps[options.warmup :]))
        if rank == 0:
            print(
                f"| {way} | {1e3 * seconds:.0f} | {1e3 * steps[0].seconds:.0f} | {1e3 * cpu:.0f} "
                f"| {sent / 1e6:.1f} | {steps[0].loss:.4f} | {steps[-1].loss:.4f} |",
                flush=True,
            )
        gc.collect()
        torch.accelerator.empty_cache()
        dist.barrier()
    faulthandler.cancel_dump_traceback_later()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
