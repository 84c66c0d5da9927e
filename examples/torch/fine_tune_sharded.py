"""Fine-tunes a language model under fully_shard(), in bf16, on your text.

The program knows nothing of Tersum. Start it on each host, once as it is and once with the
variable, and compare what it prints:

    [TERSUM_AUTO=preset:lean] torchrun --nnodes=2 --node_rank=0 --nproc_per_node=8 \\
        --master_addr=10.0.0.1 fine_tune_sharded.py --model NAME --text FILE --output FOLDER

Each host needs the same file. Without one, it trains on Python's language reference. The first host
saves the model and its tokenizer, for from_pretrained().

It needs PyTorch and transformers, and uses GPUs if there are any. Each rank loads the whole model
into host memory before it is sharded.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pydoc_data.topics
import statistics
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn import functional
from torch.utils._pytree import tree_map_only


class InFloat32(torch.overrides.TorchFunctionMode):
    """Computes with the bf16 weights in float32, because most CPUs are very slow in bf16."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (functional.linear, functional.layer_norm, torch.addmm):
            args, kwargs = tree_map_only(torch.Tensor, torch.Tensor.float, (args, kwargs))
        result = func(*args, **(kwargs or {}))
        return result.float() if func is functional.embedding else result


def read_text(file: Path | None) -> str:
    """Returns a file's text, or Python's reference, in which repeated paragraphs count once."""
    if file is None:
        text = "\n\n".join(pydoc_data.topics.topics.values())
        return "\n".join(dict.fromkeys(" ".join(part.split()) for part in text.split("\n\n")))
    try:
        text = file.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise SystemExit(f"Cannot read {file}: {error.strerror}. Each host needs it.") from None
    except UnicodeError:
        raise SystemExit(f"{file} is not plain text in UTF-8: convert it first.") from None
    if "\0" in text:
        raise SystemExit(
            f"{file} contains NUL bytes, so it is binary, UTF-16 or UTF-32: convert it to UTF-8."
        )
    return text


def load(name: str) -> Any:
    """Returns the whole model, in host memory."""
    torch.manual_seed(0)
    if name == "random":  # It has the shape of pythia-14m, and takes each byte for a token.
        shape = {"hidden_size": 128, "intermediate_size": 512, "num_attention_heads": 4}
        config = transformers.AutoConfig.for_model(
            "gpt_neox", vocab_size=50304, num_hidden_layers=6, **shape
        )
        return transformers.AutoModelForCausalLM.from_config(config)
    return transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def split(tokens: list[int], length: int, batch: int, ranks: int) -> tuple[torch.Tensor, ...]:
    """Returns held-out samples and those for training. It holds out about a tenth at most."""
    if len(tokens) < (least := (batch + 1) * ranks * length):
        raise SystemExit(
            f"The text is too short: it has {len(tokens):,} tokens, and {ranks} ranks need "
            f"{least:,}. Give a longer one, or a smaller --length or --batch."
        )
    samples = torch.tensor(tokens).unfold(0, length, length)
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    count = max(1, min(1024 // length, len(samples) // (10 * ranks))) * ranks
    return samples[:count], samples[count:]


@torch.no_grad()
def save(model: Any, tokenizer: Any, name: str, folder: Path) -> None:
    """Gathers one parameter at a time into a plain model on rank 0, which saves it. Collective.

    That model ties its weights as the original does, and has nothing of FSDP.
    """
    plain = load(name) if dist.get_rank() == 0 else None
    model.reshard()  # An evaluation leaves weights gathered, in bf16.
    for key, parameter in model.named_parameters():
        whole = parameter.full_tensor()
        if plain is not None:
            plain.get_parameter(key).copy_(whole)
    if plain is not None:
        plain.save_pretrained(folder)
        if tokenizer is not None:
            tokenizer.save_pretrained(folder)
    say(f"saved the model in {folder}")


def shard(model: Any, device: torch.device) -> int:
    """Shards each block, and then the rest. Returns the number of parameters in the blocks."""
    blocks = [one for one in model.modules() if type(one).__name__ in model._no_split_modules]
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    policy = MixedPrecisionPolicy(
        param_dtype=torch.bfloat16,
        reduce_dtype=torch.bfloat16,
        cast_forward_inputs=device.type != "cpu",
    )
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return sum(parameter.numel() for block in blocks for parameter in block.parameters())


def loss_of(model: Any, samples: torch.Tensor) -> Any:
    """Returns the loss of this rank's part of the samples."""
    own = samples[dist.get_rank() :: dist.get_world_size()]
    with InFloat32() if own.is_cpu else contextlib.nullcontext():
        return model(input_ids=own, labels=own, use_cache=False).loss


def mean_of_ranks(loss: torch.Tensor) -> float:
    """Averages a loss over the ranks, which also waits for the GPU."""
    total = loss.detach().float()
    dist.all_reduce(total)
    return total.item() / dist.get_world_size()


@torch.no_grad()
def held_out_loss(model: Any, samples: torch.Tensor) -> float:
    """Returns the loss without dropout."""
    loss = mean_of_ranks(loss_of(model.eval(), samples))
    model.train()
    return loss


def sent_bytes() -> int:
    """Returns what this host has sent so far, by the kernel's counters of its interfaces."""
    lines = Path("/proc/self/net/dev").read_text(encoding="utf-8").splitlines()[2:]
    sent = {line.split(":")[0].strip(): int(line.split(":")[1].split()[8]) for line in lines}
    named = os.environ.get("NCCL_SOCKET_IFNAME") or os.environ.get("GLOO_SOCKET_IFNAME")
    if named in sent:
        return sent[named]
    return sum(count for name, count in sent.items() if name != "lo")


def say(line: str) -> None:
    """Prints a line on rank 0."""
    if dist.get_rank() == 0:
        print(line, flush=True)


def train(model: Any, samples: torch.Tensor, options: argparse.Namespace) -> list[dict[str, float]]:
    """Returns the loss, the seconds and this host's bytes of each step."""
    optimizer = torch.optim.AdamW(model.parameters(), options.rate, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, options.steps)
    generator, steps = torch.Generator().manual_seed(0), []
    for number in range(1, options.steps + 1):
        size = options.batch * dist.get_world_size()
        batch = samples[torch.randint(len(samples), (size,), generator=generator)]
        begin, before = time.perf_counter(), sent_bytes()
        loss = loss_of(model, batch)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        mean = mean_of_ranks(loss)
        seconds, sent = time.perf_counter() - begin, sent_bytes() - before
        steps.append({"loss": mean, "seconds": seconds, "bytes": sent})
        say(f"step {number} of {options.steps}: loss {mean:.3f}, {seconds:.2f} s")
    return steps


def parse() -> argparse.Namespace:
    """Returns the options of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", default="EleutherAI/pythia-14m", help="a name, a folder, or `random`")
    add("--text", type=Path, help="a file of plain text")
    add("--output", type=Path, help="a folder for the model; with --text, `fine-tuned` by default")
    add("--steps", type=int, default=12)
    add("--batch", type=int, default=2, help="samples of a rank in a step")
    add("--length", type=int, default=64, help="tokens of a sample")
    add("--rate", type=float, default=2e-5, help="the learning rate, which falls to zero")
    add("--json", type=Path, help="a file into which rank 0 writes all figures")
    options = parser.parse_args()
    if min(options.steps, options.batch, options.length - 1) < 1:
        parser.error("--steps and --batch must be at least 1, and --length at least 2")
    if options.text and not options.output:
        options.output = Path("fine-tuned")
    return options


def main() -> None:
    """Prints each step, and then the held-out loss and what a step has cost."""
    options, device = parse(), torch.device("cpu")
    text = read_text(options.text)
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    transformers.logging.disable_progress_bar()
    tokenizer = None
    if options.model != "random":
        tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    tokens = list(text.encode()) if tokenizer is None else tokenizer.encode(text, verbose=False)
    samples = split(tokens, options.length, options.batch, dist.get_world_size())
    held_out, training = (one.to(device) for one in samples)
    if options.output and dist.get_rank() == 0:  # A bad path must fail before the training.
        options.output.mkdir(parents=True, exist_ok=True)
    model = load(options.model)
    in_blocks = shard(model, device)

    before = held_out_loss(model, held_out)
    steps = train(model, training, options)
    after = held_out_loss(model, held_out)
    seconds = statistics.median(step["seconds"] for step in steps)
    sent = statistics.median(step["bytes"] for step in steps)
    say(f"held-out loss: {before:.4f} before, {after:.4f} after")
    line = f"the median step took {seconds:.2f} s"
    if os.environ.get("LOCAL_WORLD_SIZE") != os.environ["WORLD_SIZE"]:  # One host has no link.
        line += f", and this host sent {sent / 1e6:.1f} MB in it"
    say(line)
    if options.json and dist.get_rank() == 0:
        sizes = {"parameters": model.num_parameters(), "in_blocks": in_blocks}
        result = {**sizes, "before": before, "after": after, "steps": steps}
        options.json.write_text(json.dumps(result), encoding="utf-8")
    if options.output:
        save(model, tokenizer, options.model, options.output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
