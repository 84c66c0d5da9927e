"""Times the steps of a Llama-like model. It knows nothing of Tersum: set TERSUM_AUTO, and compare.

    [TERSUM_AUTO=preset:lean] bench/netlab -M -r 10gbit -- python3 bench/torch/llm.py fsdp fsdp/lora

A way is ddp, hsdp, fsdp, zero1, zero2 or zero3, and any of these parts after it:

    /alone       Each rank trains by itself. Ranks on one GPU take turns, so this is the floor.
    /lora        Only adapters learn.
    /4           A step has so many micro-batches.
    /recompute   The layers use activation checkpointing.
    /bf16        The shards of fsdp and hsdp are bf16. Otherwise they are fp32.
    /moe         The model is a mixture of 32 experts, with a quarter of the layers.
    /plus        ZeRO++ sends weights in 8 bits and gradients in 4. It needs zero3, computes in
                 fp16, and compiles DeepSpeed's quantizer.
    /leaf        ZeRO 3 gathers a whole layer at once, as a leaf module. It needs zero3.
    /offload     The shards of fsdp lie in host memory, where the CPU updates them without
                 clipping. With /alone that is a replica which need not fit the GPU.
    /fp32        The weights and gradients of ddp are fp32.
    /bf16hook    PyTorch's hook sends the gradients of ddp/fp32 in bf16.
    /powersgd    PyTorch's PowerSGD hook compresses those of ddp to rank 1, from the third step on.

Otherwise the model computes in bf16, and gradients travel in bf16. Under ddp each rank holds a
replica, and under hsdp each host. With both, gradients cross the link once in a step.
Each step has new random tokens, unless --repeat is given.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import gc
import importlib
import os
import statistics
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import transformers
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import (
    CPUOffloadPolicy,
    MixedPrecisionPolicy,
    OffloadPolicy,
    fully_shard,
)

# Width, width of the MLP, layers and vocabulary, by billions of parameters.
SIZES = {
    "0": (128, 256, 2, 500),
    "0.3": (1024, 4096, 16, 32000),
    "1.1": (2048, 5632, 22, 32000),
    "3": (3072, 8192, 28, 32000),
    "7": (4096, 14336, 32, 32000),
    "8": (4096, 14336, 32, 128000),
}
SHAPES = "ddp", "hsdp", "fsdp", "zero1", "zero2", "zero3"
DDP_PARTS = "fp32", "bf16hook", "powersgd"
PARTS = "alone", "lora", "recompute", "bf16", "moe", "plus", "leaf", "offload", *DDP_PARTS
HEAD = ["way", "a step, ms", "forward", "backward", "update", "CPU, ms", "a host sends, MB"]
HEAD += ["first loss", "last", "the first step, ms"]


class Step(NamedTuple):
    """What one step has cost this rank, in seconds and bytes, and its loss."""

    seconds: float
    forward: float
    backward: float
    update: float
    cpu_seconds: float
    link_bytes: int
    loss: float


def sent_bytes() -> int:
    """Returns what this host has sent so far, by the kernel's counter."""
    lines = Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines()
    return sum(int(line.split()[9]) for line in lines[2:] if line.split()[0] != "lo:")


def llama(size: str, parts: list[str], device: torch.device) -> Any:
    """Returns a model with random weights, which are the same on all ranks."""
    width, inner, layers, words = SIZES[size]
    shape: dict[str, Any] = {
        "vocab_size": words,
        "hidden_size": width,
        "intermediate_size": inner,
        "num_hidden_layers": max(2, layers // 4) if "moe" in parts else layers,
        "num_attention_heads": width // 64,
        "num_key_value_heads": max(1, width // 512),
        "use_cache": False,
    }
    config: Any = transformers.LlamaConfig(**shape)
    if "moe" in parts:
        shape.update(num_experts=32, num_experts_per_tok=4, moe_intermediate_size=inner // 8)
        config = transformers.Qwen3MoeConfig(**shape)
    torch.manual_seed(0)
    dtype = torch.bfloat16 if "bf16" in parts else torch.float32
    with device:
        model: Any = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
    if "recompute" in parts:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    if "lora" in parts:
        peft = importlib.import_module("peft")
        adapters = peft.LoraConfig(r=16, target_modules="all-linear")
        model = peft.get_peft_model(model, adapters, autocast_adapter_dtype=False)
    return model.train()


def sharded_model(size: str, parts: list[str], device: torch.device, group: Any) -> Any:
    """Returns such a model under fully_shard(), over a process group or a mesh."""
    model, mesh = llama(size, parts, device), group
    if not isinstance(group, DeviceMesh):
        mesh = DeviceMesh.from_group(group, device.type)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    offload = OffloadPolicy()
    if "offload" in parts:
        offload = CPUOffloadPolicy(pin_memory=device.type == "cuda")
    for module in (*model.get_decoder().layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy, offload_policy=offload)
    return model


def mesh_of_hosts(device: torch.device) -> DeviceMesh:
    """Returns the mesh of HSDP, in which each host holds one replica."""
    shards = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    shape = dist.get_world_size() // shards, shards
    return init_device_mesh(device.type, shape, mesh_dim_names=("replicate", "shard"))


def replicated_model(size: str, parts: list[str], device: torch.device, group: Any) -> Any:
    """Returns such a model under DDP, with the hook that `parts` name."""
    module = llama(size, parts if "fp32" in parts else [*parts, "bf16"], device)
    keywords: dict[str, Any] = {"gradient_as_bucket_view": True, "init_sync": False}
    if "powersgd" in parts and device.type == "cpu":
        # On Gloo the hook's callbacks start their all-reduces in any order, so it gets one bucket.
        keywords["bucket_cap_mb"] = 1 << 16
    model = torch.nn.parallel.DistributedDataParallel(module, process_group=group, **keywords)
    if "bf16hook" in parts:
        model.register_comm_hook(group, default_hooks.bf16_compress_hook)
    if "powersgd" in parts:  # By default it would stay dense for 1,000 steps.
        state = powerSGD_hook.PowerSGDState(group, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return model


class Training:
    """A model and its optimizer in one of the ways. All ranks must make it."""

    def __init__(self, way: str, device: torch.device, options: argparse.Namespace) -> None:
        self._shape, *parts = way.split("/")
        self._passes = next((int(part) for part in parts if part.isdigit()), 1)
        self._device, self._is_zero = device, self._shape.startswith("zero")
        group = dist.new_subgroups(1)[0] if "alone" in parts else dist.group.WORLD
        self._is_autocast, self._is_offloaded = "fp32" in parts, "offload" in parts
        self.model: Any
        if self._shape == "fsdp":
            self.model = sharded_model(options.size, parts, device, group)
        elif self._shape == "hsdp":
            self.model = sharded_model(options.size, parts, device, mesh_of_hosts(device))
        elif self._shape == "ddp":
            self.model = replicated_model(options.size, parts, device, group)
        else:
            self.model = llama(options.size, [*parts, "bf16"], device)
        self._trained = [one for one in self.model.parameters() if one.requires_grad]
        is_fused = device.type == "cuda" and not self._is_offloaded
        self._adam = torch.optim.AdamW(self._trained, options.rate, fused=is_fused)
        if self._is_zero:
            self.model = self._engine(options, is_plus="plus" in parts, has_leaves="leaf" in parts)
        self._options, self._generator = options, torch.Generator().manual_seed(dist.get_rank())

    def _tokens(self) -> torch.Tensor:
        """Returns the next batch."""
        options = self._options
        if options.repeat:
            self._generator.manual_seed(dist.get_rank())
        words, shape = SIZES[options.size][3], (options.batch, options.length)
        return torch.randint(words, shape, generator=self._generator).to(self._device)

    def _engine(self, options: argparse.Namespace, is_plus: bool, has_leaves: bool) -> Any:
        """Returns an engine with the sizes that Hugging Face's Trainer sets for "auto"."""
        vars(importlib.import_module("deepspeed.comm.torch"))["build_shm_op"] = lambda: None
        width = SIZES[options.size][0]
        zero = {
            "stage": int(self._shape[-1]),
            "overlap_comm": True,
            "reduce_bucket_size": width**2,
            "stage3_prefetch_bucket_size": int(0.9 * width**2),
            "stage3_param_persistence_threshold": 10 * width,
            "zero_quantized_weights": is_plus,
            "zero_quantized_gradients": is_plus,
        }
        config = {
            "train_micro_batch_size_per_gpu": options.batch,
            "gradient_accumulation_steps": self._passes,
            "gradient_clipping": 1.0,
            "bf16": {"enabled": not is_plus},
            "fp16": {"enabled": is_plus, "loss_scale": 128},
            "zero_optimization": zero,
        }
        deepspeed = sys.modules["deepspeed"]
        if has_leaves:
            self.model.enable_input_require_grads()  # With LoRA the first layer fails without it.
            layer = type(self.model.get_decoder().layers[0])
            deepspeed.utils.set_z3_leaf_modules(self.model, [layer])
        return deepspeed.initialize(model=self.model, optimizer=self._adam, config=config)[0]

    def _loss(self, tokens: torch.Tensor) -> Any:
        """Runs the forward pass."""
        with contextlib.ExitStack() as stack:
            if self._is_autocast:
                stack.enter_context(torch.autocast(self._device.type, torch.bfloat16))
            return self.model(input_ids=tokens, labels=tokens).loss

    def _update(self) -> None:
        """Clips the gradients, and applies them."""
        if not self._is_offloaded:  # NCCL cannot sum the norms of gradients in host memory.
            torch.nn.utils.clip_grad_norm_(self._trained, 1.0)
        self._adam.step()
        self._adam.zero_grad()

    def step(self) -> Step:
        """Runs one step of the optimizer. Each phase ends when the GPU has finished it."""
        phases, model, tokens = [0.0, 0.0, 0.0], self.model, self._tokens()

        def timed(phase: int, work: Callable[..., Any], *arguments: Any) -> Any:
            begin = time.perf_counter()
            result = work(*arguments)
            if self._device.type != "cpu":
                torch.accelerator.synchronize()
            phases[phase] += time.perf_counter() - begin
            return result

        begin, cpu, sent = time.perf_counter(), time.process_time(), sent_bytes()
        for left in reversed(range(self._passes)):
            if self._shape == "fsdp":
                model.set_requires_gradient_sync(not left)
            if self._shape == "hsdp":  # Each micro-batch is still summed inside its host.
                model.set_requires_all_reduce(not left)
            with model.no_sync() if self._shape == "ddp" and left else contextlib.nullcontext():
                loss = timed(0, self._loss, tokens)
                if self._is_zero:
                    timed(1, model.backward, loss)
                else:
                    timed(1, (loss / self._passes).backward)
            if self._is_zero or not left:
                timed(2, model.step if self._is_zero else self._update)
        seconds, cpu = time.perf_counter() - begin, time.process_time() - cpu
        sent = sent_bytes() - sent
        return Step(seconds, phases[0], phases[1], phases[2], cpu, sent, loss.item())


def checked_way(text: str) -> str:
    """Returns `text` if it is a way."""
    shape, *parts = text.split("/")
    if shape not in SHAPES or not all(part in PARTS or part.isdigit() for part in parts):
        raise argparse.ArgumentTypeError(f"{text} is no way: see --help")
    if shape.startswith("zero") and "alone" in parts:
        raise argparse.ArgumentTypeError("DeepSpeed always takes all ranks: use fsdp/alone")
    if shape == "hsdp" and "alone" in parts:
        raise argparse.ArgumentTypeError("HSDP always takes all ranks: use fsdp/alone")
    if shape != "ddp" and set(parts) & set(DDP_PARTS):
        raise argparse.ArgumentTypeError(f"only ddp takes {', '.join(DDP_PARTS)}")
    if "bf16hook" in parts and ("fp32" not in parts or "powersgd" in parts):
        raise argparse.ArgumentTypeError("the bf16 hook needs fp32, and no other hook")
    if "fp32" in parts and "bf16" in parts:
        raise argparse.ArgumentTypeError("the weights are either fp32 or bf16")
    if "plus" in parts and shape != "zero3":
        raise argparse.ArgumentTypeError("ZeRO++ builds on ZeRO 3: use zero3/plus")
    if "leaf" in parts and shape != "zero3":
        raise argparse.ArgumentTypeError("only ZeRO 3 has leaf modules: use zero3/leaf")
    if "offload" in parts and shape != "fsdp":
        raise argparse.ArgumentTypeError("only fsdp takes offload")
    return text


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Returns the options of a command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("ways", nargs="+", type=checked_way, metavar="WAY")
    parser.add_argument("--size", default="1.1", choices=SIZES, help="billions of parameters")
    parser.add_argument("--device", default="cuda", choices=("cuda", "simgpu", "cpu"))
    parser.add_argument("--steps", type=int, default=5, help="of which the median counts")
    parser.add_argument("--warmup", type=int, default=4, help="steps before them")
    parser.add_argument("--batch", type=int, default=4, help="sequences for each rank")
    parser.add_argument("--length", type=int, default=2048, help="tokens in a sequence")
    parser.add_argument("--rate", type=float, default=2e-5, help="of AdamW")
    parser.add_argument("--repeat", action="store_true", help="one batch, so that the loss falls")
    parser.add_argument("--timeout", type=int, default=150, help="seconds for one way")
    parser.add_argument("--profile", type=Path, help="a folder for traces of one more step")
    return parser.parse_args(arguments)


def measure(way: str, device: torch.device, options: argparse.Namespace) -> str:
    """Trains a new model in one way, and returns its row of the table."""
    training = Training(way, device, options)
    steps = [training.step() for _ in range(options.warmup + options.steps)]
    if options.profile:
        with torch.profiler.profile() as profile:
            training.step()
        name = f"{way.replace('/', '-')}.{dist.get_rank()}.json.gz"
        profile.export_chrome_trace(str(options.profile / name))
    *times, sent, _ = map(statistics.median, zip(*steps[options.warmup :]))
    cells = [way, *(f"{1e3 * one:.0f}" for one in times), f"{sent / 1e6:.1f}"]
    cells += [f"{steps[0].loss:.4f}", f"{steps[-1].loss:.4f}", f"{1e3 * steps[0].seconds:.0f}"]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Prints a row of a Markdown table for each way."""
    options, rank = parse(), int(os.environ["RANK"])
    # NCCL refuses two ranks of a host on one GPU, so it takes each rank for a host.
    interface = os.environ.get("TERSUM_INTERFACE", "lo")
    os.environ.update(NCCL_HOSTID=f"rank-{rank}", NCCL_SOCKET_IFNAME=interface, NCCL_NET="Socket")
    os.environ.setdefault("NCCL_SOCKET_NTHREADS", "2")  # its default on AWS has 2 and 8
    os.environ.setdefault("NCCL_NSOCKS_PERTHREAD", "4")
    device = torch.device("cpu")
    if options.device != "cpu":
        device = torch.device(options.device, rank % torch.accelerator.device_count())
        torch.accelerator.set_device_index(device.index)
        os.environ["LOCAL_RANK"] = str(device.index)  # DeepSpeed chooses its GPU by that.
    backend = {"cuda": "nccl", "simgpu": "simnccl", "cpu": "gloo"}[options.device]
    dist.init_process_group(backend, timeout=timedelta(seconds=options.timeout))
    if rank == 0:
        print(f"| {' | '.join(HEAD)} |\n{'|---' * len(HEAD)}|", flush=True)
    for way in options.ways:
        faulthandler.dump_traceback_later(options.timeout, exit=True)
        row = measure(way, device, options)
        if rank == 0:
            print(row, flush=True)
        gc.collect()
        if options.device != "cpu":
            torch.accelerator.empty_cache()
        dist.barrier()
    faulthandler.cancel_dump_traceback_later()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
