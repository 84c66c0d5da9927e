"""A small transformer trains on four emulated hosts, 100 Mbit/s and 50 ms apart, in six ways.

    tersum-run -n 4 -- python3 examples/torch/language_model.py
    tersum-run -n 4 -- python3 examples/torch/language_model.py --steps 200 --link 1gbit,5ms

It takes 20 minutes, most of which the first three ways wait for the network. Then it prints when
each has reached the last loss of dense AdamW, and draws the loss over time. Times are the clock's,
so give it an idle machine, with a core for each rank if you can.
"""

from __future__ import annotations

import argparse
import os
import time
from typing import Any

import tersum.torch
import torch
import torch.distributed as dist
from tersum.compare.language.text import Text
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

Curve = list[tuple[float, float]]  # seconds, test loss

# The learning rates are those of bench/results/language/results.md.
RATES = {
    "dense": 0.006,
    "fp16 hook": 0.006,
    "preset:small": 0.006,
    "preset:hundredth": 0.012,
    "preset:hundredth,delay=3": 0.012,  # a round travels beside the next three steps
    "preset:thousandth": 0.008,
}
WITH_MUON = ("preset:hundredth", "preset:thousandth")
TESTS = 40
AS_GOOD = 1.01  # a loss up to so many times dense AdamW's has reached it


def prepare(way: str, model: nn.Module) -> tuple[nn.Module, torch.optim.Optimizer, Any]:
    """The model to call, its optimizer, and what sync() gives."""
    optimizer: torch.optim.Optimizer
    if way.startswith(WITH_MUON):
        optimizer = tersum.torch.MuonAdamW(model, lr=RATES[way], weight_decay=0.1)
        return model, optimizer, tersum.torch.sync(model, optimizer, way)
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(
        model.parameters(), lr=RATES[way], betas=(0.9, 0.95), weight_decay=0.1, fused=True
    )
    if way == "fp16 hook":
        ddp.register_comm_hook(None, fp16_compress_hook)
    elif way == "preset:small":
        tersum.torch.compress(ddp, way, optimizer=optimizer)
    return ddp, optimizer, None


def train(way: str, task: Text, steps: int) -> list[tuple[float, torch.Tensor]]:
    """This rank's parameters at some times. They are tested later, outside the timing."""
    torch.manual_seed(1)
    model, optimizer, sync = prepare(way, task.model())
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / (0.05 * steps), (1 - step / steps) / 0.95, 1)
    )
    samples = torch.Generator().manual_seed(dist.get_rank())
    copies = []
    dist.barrier()
    begin = time.perf_counter()
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        task.loss(model, task.batch(samples)).backward()
        optimizer.step()
        schedule.step()
        if sync is not None and step == steps:
            sync.average()
        if step * TESTS // steps > (step - 1) * TESTS // steps:
            parameters = parameters_to_vector(model.parameters()).detach()
            copies.append((time.perf_counter() - begin, parameters))
            say(f"\r{way:24} step {step} of {steps}", end="\n" * (step == steps))
    return copies


@torch.no_grad()
def test(copies: list[tuple[float, torch.Tensor]], task: Text, group: Any) -> Curve:
    """The loss of the ranks' average model, at the time when the slowest rank had its part."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    model, batches, curve = task.model(), list(task.held_out("test")), []
    for seconds, parameters in copies:
        dist.all_reduce(parameters, group=group)
        vector_to_parameters(parameters / ranks, model.parameters())
        loss = torch.tensor(sum(task.loss(model, batch).item() for batch in batches[rank::ranks]))
        latest = torch.tensor(seconds)
        dist.all_reduce(loss, group=group)
        dist.all_reduce(latest, op=dist.ReduceOp.MAX, group=group)
        curve.append((latest.item(), loss.item() / len(batches)))
    return curve


def say(text: str, end: str = "\n") -> None:
    if dist.get_rank() == 0:
        print(text, end=end, flush=True)


def label(way: str) -> str:
    return way + (", Muon" if way.startswith(WITH_MUON) else ", AdamW")


def print_table(curves: dict[str, Curve]) -> None:
    goal = AS_GOOD * curves["dense"][-1][1]
    say("| way | last loss | all steps | until within 1 % of dense AdamW's last loss |")
    say("|---|---|---|---|")
    for way, curve in curves.items():
        reached = next((f"{seconds:.0f} s" for seconds, loss in curve if loss <= goal), "never")
        say(f"| {label(way)} | {curve[-1][1]:.3f} | {curve[-1][0]:.0f} s | {reached} |")


def plot(curves: dict[str, Curve], link: str, path: str) -> None:
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError:
        say(f"{path} is not drawn, because matplotlib is missing: pip install matplotlib")
        return
    figure = Figure(figsize=(7.5, 4), layout="constrained")
    axes = figure.subplots()
    for way, curve in curves.items():
        axes.plot([seconds for seconds, _ in curve], [loss for _, loss in curve], label=label(way))
    goal = curves["dense"][-1][1]
    axes.axhline(goal, color="gray", lw=1, linestyle="--", label="last loss of dense AdamW")
    title = f"A transformer on {dist.get_world_size()} emulated hosts ({link})"
    axes.set(title=title, xlabel="seconds", ylabel="test loss", xlim=(0, None))
    axes.set_ylim(top=1.6 * goal)
    axes.legend()
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)
    say(f"wrote {path}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--link", default="100mbit,50ms", help="rate, and delay in one direction")
    parser.add_argument("--plot", default="language_model.svg")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("--steps is at least 1")

    os.environ["TERSUM_EMULATE"] = options.link
    os.environ.setdefault("TERSUM_SPIN_US", "0")  # the hosts share this machine's cores
    torch.set_num_threads(1)
    dist.init_process_group("tersum")
    not_emulated = dist.new_group(backend="gloo")
    task = Text()
    curves = {way: test(train(way, task, options.steps), task, not_emulated) for way in RATES}
    print_table(curves)
    if dist.get_rank() == 0:
        plot(curves, options.link, options.plot)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
