"""Measures the loss with few bits at a real batch size, through DDP and compress() on a GPU.

    bench/netlab -M -- python3 bench/loss/large_batches.py none none/2 preset:lean preset:tune

A Llama-like model learns the installed Python sources from scratch with each spec. The model of
the first spec is then fine-tuned on C and C++ headers with each spec. No text is seen twice.
"none/2" is dense with another order of the batches, and shows how much two dense runs differ.
"""

from __future__ import annotations

import argparse
import copy
import importlib
import math
import random
import site
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
import transformers
from torch import Tensor

WORDS, HELD_OUT_STEPS = 8192, 4
_CHARACTERS_OF_A_TOKEN, _MOST_OF_A_FILE = 5, 60_000


def texts(roots: Sequence[str], suffixes: set[str], tokens: int) -> list[str]:
    """Returns the beginnings of shuffled files, with enough characters for so many tokens."""
    files = sorted(one for root in roots for one in Path(root).rglob("*") if one.suffix in suffixes)
    random.Random(0).shuffle(files)
    found, left = [], _CHARACTERS_OF_A_TOKEN * tokens
    for file in filter(Path.is_file, files):
        found.append(file.read_bytes()[:_MOST_OF_A_FILE].decode(errors="ignore"))
        if (left := left - len(found[-1])) < 0:
            break
    return found


def corpora(options: argparse.Namespace) -> list[Tensor]:
    """Returns the rows of tokens for training from scratch, and those for fine-tuning."""
    each, packages = dist.get_world_size() * options.rows * options.length, site.getsitepackages()
    tokens = [(steps + HELD_OUT_STEPS) * each for steps in options.steps]
    first = texts(packages, {".py"}, tokens[0])
    second = texts([*packages, "/usr/include"], {".h", ".hpp", ".cuh"}, tokens[1])
    coder = importlib.import_module("tokenizers").ByteLevelBPETokenizer()
    coder.train_from_iterator(first[:800], vocab_size=WORDS, show_progress=False)
    rows = []
    for part in first, second:
        ids = [token for one in coder.encode_batch(part) for token in one.ids]
        del ids[len(ids) // options.length * options.length :]
        rows.append(torch.tensor(ids, dtype=torch.int32).view(-1, options.length))
    return rows


def train(start: Any, rows: Tensor, way: str, phase: int, options: argparse.Namespace) -> Any:
    """Trains a copy of `start`, prints its row of the table, and returns it.

    phase: 0 is from scratch, and 1 is fine-tuning.
    """
    spec, _, seed = way.partition("/")
    rank, each, device = dist.get_rank(), dist.get_world_size() * options.rows, start.device
    held_out, rows = rows[: HELD_OUT_STEPS * each], rows[HELD_OUT_STEPS * each :]
    steps, is_gpu = min(options.steps[phase], len(rows) // each), device.type == "cuda"
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(int(seed or 1)))
    model = copy.deepcopy(start)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
    reducer = tersum.torch.compress(wrapped, "bf16" if spec == "none" and is_gpu else spec)
    adam = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0, fused=is_gpu)

    def loss_of(module: Any, batch: Tensor) -> Any:
        batch = batch.to(device).long()
        with torch.autocast(device.type, torch.bfloat16, enabled=is_gpu):
            return module(input_ids=batch, labels=batch).loss

    for step in range(steps):
        factor = min(10 * (step + 1) / steps, 0.55 + 0.45 * math.cos(math.pi * step / steps))
        adam.param_groups[0]["lr"] = options.rates[phase] * factor
        first = step * each + rank * options.rows
        loss_of(wrapped, rows[order[first : first + options.rows]]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        adam.step()
        adam.zero_grad()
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
