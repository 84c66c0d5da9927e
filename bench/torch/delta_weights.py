"""What a host sends in a step of fine-tuning under fully_shard() in bf16, by the kernel's counter.

    bench/netlab -H 4 -r none -- python3 bench/torch/delta_weights.py
    bench/netlab -H 2 -n 2 -r none -- python3 bench/torch/delta_weights.py --lora
    bench/netlab -r 100mbit -- python3 bench/torch/delta_weights.py --model distilbert/distilgpt2

A spec is GRADIENTS/WEIGHTS, or "plain" for PyTorch alone. Gloo's reduce-scatter sends more than a
ring, so bytes are compared with a ring's. --model needs transformers, and with --lora peft.
"""

from __future__ import annotations

import argparse
import importlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

Task = tuple[nn.Module, list[nn.Module], Callable[[], Tensor]]  # model, its blocks, a next loss


def random_transformer(lora: bool) -> Task:
    """44 M parameters. With `lora` under 1 % of them learn."""
    blocks: list[nn.Module] = [
        nn.TransformerEncoderLayer(512, 8, 2048, dropout=0, batch_first=True, norm_first=True)
        for _ in range(14)
    ]
    model = nn.Sequential(*blocks, nn.Linear(512, 512))
    for parameter in model.parameters():
        parameter.requires_grad = parameter.dim() == 1 or not lora

    def loss() -> Tensor:
        return nn.functional.mse_loss(model(torch.randn(1, 4, 512)).float(), torch.randn(1, 4, 512))

    return model, blocks, loss


def pretrained(name: str, lora: bool, length: int) -> Task:
    """A language model that learns Python's library."""
    transformers = importlib.import_module("transformers")
    files = sorted(Path(os.__file__).parent.glob("[a-c]*.py"))
    text = "".join(file.read_text(errors="ignore") for file in files)[:200_000]
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    # Published weights are often bf16 numbers; in a longer run they lie anywhere between these.
    for parameter in model.parameters():
        parameter.data.mul_(1 + (torch.rand_like(parameter) - 0.5) / 128)
    blocks = [one for one in model.modules() if type(one).__name__ in model._no_split_modules]
    if lora:
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(r=8))

    def loss() -> Any:
        batch = tokens[torch.randint(len(tokens) - length, (1, 1)) + torch.arange(length)]
        return model(input_ids=batch, labels=batch).loss

    return model, blocks, loss


def host_has_sent() -> int:
    """With all headers, when all ranks have come here."""
    dist.barrier()
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == "eth0:")


def shards_in_bf16(model: nn.Module) -> Tensor:
    """The bits of this rank's weights, as FSDP gathers them."""
    shards: Any = model.parameters()
    flat = [one.to_local().detach().bfloat16().flatten() for one in shards]
    return torch.cat(flat).view(torch.int16)


def measure(spec: str, options: argparse.Namespace) -> str:
    """A line of the table."""
    torch.manual_seed(0)
    if options.model:
        model, blocks, loss = pretrained(options.model, options.lora, options.tokens)
    else:
        model, blocks, loss = random_transformer(options.lora)
    torch.manual_seed(dist.get_rank())
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    # Since PyTorch 2.15 gradients would otherwise travel in fp32.
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    for part in (*blocks, model):
        fully_shard(part, mesh=mesh, mp_policy=policy)
    trained = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=options.rate, fused=True)
    gradients, _, weights = spec.partition("/")
    if spec != "plain":
        tersum.torch.compress(model, gradients, weights=weights or "none")
    times, cpu_times, sizes = [], [], []
    for _step in range(options.warmup + options.steps):
        old, sent = shards_in_bf16(model), host_has_sent()
        begin, cpu_begin = time.perf_counter(), time.process_time()
        optimizer.zero_grad()
        torch.autograd.backward(loss())
        optimizer.step()
        times.append(time.perf_counter() - begin)
        cpu_times.append(time.process_time() - cpu_begin)
        sizes.append(host_has_sent() - sent)
    size, changed = median(sizes[options.warmup :]), (shards_in_bf16(model) != old).count_nonzero()
    # The root stays gathered for the backward pass.
    gathered = [*model.parameters(), *(one for block in blocks for one in block.parameters())]
    ring = 2 * sum(one.numel() for one in (*gathered, *trained)) * (1 - 1 / mesh.size())
    return (
        f"{spec:24} {size / 1e6:7.2f} MB a step, {size / ring:6.2%} of a ring's {ring / 1e6:.0f};"
        f"{1000 * median(times[options.warmup :]):7.0f} ms,"
        f"{1000 * median(cpu_times[options.warmup :]):6.0f} of CPU; {changed / len(old):.2%} change"
    )


def main() -> None:
    """Prints a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--specs", nargs="+", default=["preset:lean/none", "preset:lean/delta"])
    parser.add_argument("--model", help="a pretrained language model; without it, random weights")
    parser.add_argument("--lora", action="store_true", help="under 1 %% of the parameters learn")
    parser.add_argument("--rate", type=float, default=2e-5, help="of AdamW")
    parser.add_argument("--tokens", type=int, default=16, help="of a rank's batch, with --model")
    parser.add_argument("--warmup", type=int, default=2, help="steps that are not measured")
    parser.add_argument("--steps", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    for spec in options.specs:
        line = measure(spec, options)
        if dist.get_rank() == 0:
            print(line, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
