"""Measures the loss with few bits at a real batch size, through DDP and compress() on a GPU.

    bench/netlab -M -- python3 bench/loss/large_batches.py none none/2 lean:bits=4 lean:bits=2

A Llama-like model learns the installed Python sources from scratch with each spec. The model of
the first spec is then fine-tuned on C and C++ headers with each spec. No text is seen twice.
"none/2" is dense with another order of the batches, and shows how much two dense runs differ.
"none/70%" is dense with that share of the steps, and shows what a step is worth.
"""

from __future__ import annotations

import argparse
import copy
import importlib
import math
import site
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
import transformers
from tasks import texts
from torch import Tensor

WORDS, HELD_OUT_STEPS = 8192, 4
_CHARACTERS_OF_A_TOKEN = 5


def corpora(options: argparse.Namespace) -> list[Tensor]:
    """Returns the rows of tokens for training from scratch, and those for fine-tuning."""
    each, packages = dist.get_world_size() * options.rows * options.length, site.getsitepackages()
    sizes = [_CHARACTERS_OF_A_TOKEN * (steps + HELD_OUT_STEPS) * each for steps in options.steps]
    first = texts(packages, {".py"}, sizes[0])
    second = texts([*packages, "/usr/include"], {".h", ".hpp", ".cuh"}, sizes[1])
    coder = importlib.import_module("tokenizers").ByteLevelBPETokenizer()
    coder.train_from_iterator(first[:800], vocab_size=WORDS, show_progress=False)
    rows = []
    for part in first, second:
        ids = [token for one in coder.encode_batch(part) for token in one.ids]
        del ids[len(ids) // options.length * options.length :]
        rows.append(torch.tensor(ids, dtype=torch.int32).view(-1, options.length))
    return rows


def optimizer_of(model: Any, name: str) -> torch.optim.Optimizer:
    """Returns AdamW, or Muon with AdamW for the weights that are no hidden matrices."""
    if name == "muon":
        return tersum.torch.MuonAdamW(model, momentum=0.95)
    is_gpu = model.device.type == "cuda"
    return torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0, fused=is_gpu)


def train(start: Any, rows: Tensor, way: str, phase: int, options: argparse.Namespace) -> Any:
    """Trains a copy of `start`, prints its row of the table, and returns it.

    phase: 0 is from scratch, and 1 is fine-tuning.
    """
    spec, _, variant = way.partition("/")
    rank, each, device = dist.get_rank(), dist.get_world_size() * options.rows, start.device
    held_out, rows = rows[: HELD_OUT_STEPS * each], rows[HELD_OUT_STEPS * each :]
    steps, is_gpu = min(options.steps[phase], len(rows) // each), device.type == "cuda"
    seed = int(variant) if variant.isdigit() else 1
    if variant.endswith("%"):
        steps = steps * int(variant[:-1]) // 100
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
    model = copy.deepcopy(start)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    reducer = tersum.torch.compress(wrapped, "bf16" if spec == "none" and is_gpu else spec)
    optimizer = optimizer_of(model, options.optimizer)

    def loss_of(module: Any, batch: Tensor) -> Any:
        batch = batch.to(device).long()
        with torch.autocast(device.type, torch.bfloat16, enabled=is_gpu):
            return module(input_ids=batch, labels=batch).loss

    for step in range(steps):
        factor = min(10 * (step + 1) / steps, 0.55 + 0.45 * math.cos(math.pi * step / steps))
        for group in optimizer.param_groups:
            group["lr"] = options.rates[phase] * factor
        first = step * each + rank * options.rows
        loss_of(wrapped, rows[order[first : first + options.rows]]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    reducer.close()
    with torch.no_grad():
        loss = torch.stack([loss_of(model, one) for one in held_out.split(options.rows)]).mean()
    if rank == 0:
        name = ("from scratch", "fine-tuning")[phase]
        print(f"| {name} | {way} | {steps} | {each * options.length} | {loss:.4f} |", flush=True)
    return model


def main() -> None:
    """Prints a row of a Markdown table for each training."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("specs", nargs="+", help='the first should be "none"')
    parser.add_argument("--device", default="cuda", choices=("cuda", "cpu"))
    parser.add_argument("--optimizer", default="adamw", choices=("adamw", "muon"))
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--rows", type=int, default=16, help="sequences for each rank")
    parser.add_argument("--length", type=int, default=1024, help="tokens in a sequence")
    parser.add_argument("--steps", type=int, nargs=2, default=(500, 150), help="of the two phases")
    parser.add_argument("--rates", type=float, nargs=2, default=(1e-3, 2e-4), help="likewise")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    shared: list[Any] = [corpora(options) if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(shared)
    sources, headers = shared[0]
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=WORDS,
        hidden_size=options.width,
        intermediate_size=3 * options.width,
        num_hidden_layers=options.layers,
        num_attention_heads=options.width // 64,
        use_cache=False,
    )
    fresh: Any = transformers.LlamaForCausalLM(config)
    fresh.to(options.device)
    if dist.get_rank() == 0:
        print(f"| training | spec | steps | tokens a step | held-out loss |\n{'|---' * 5}|")
    trained = train(fresh, sources, options.specs[0], 0, options)
    for way in options.specs:
        train(trained, headers, way, 1, options)
    for way in options.specs[1:]:
        train(fresh, sources, way, 0, options)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
