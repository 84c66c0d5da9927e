"""Times a training step of a transformer with Tersum, with Gloo, or with Gloo's fp16 hook.

bench/netlab -r 1gbit -- python3 bench/torch/beside_hooks.py preset:lean
"""

from __future__ import annotations

import argparse
import resource
import statistics
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

WITHOUT_TERSUM = ("local", "gloo", "gloo+fp16")
VOCABULARY, WIDTH, WARM_UP_STEPS = 8192, 384, 3


def transformer() -> nn.Module:
    """A model of 17 million parameters."""
    torch.manual_seed(0)
    blocks = [
        nn.TransformerEncoderLayer(WIDTH, 6, 1536, dropout=0, batch_first=True, norm_first=True)
        for _ in range(6)
    ]
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *blocks, nn.Linear(WIDTH, VOCABULARY))


def median_step_ms(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> float:
    generator = torch.Generator().manual_seed(dist.get_rank())
    tokens = torch.randint(VOCABULARY, (2, 129), generator=generator)
    times = []
    for _ in range(WARM_UP_STEPS + steps):
        begin = time.perf_counter()
        optimizer.zero_grad()
        logits = model(tokens[:, :-1])
        nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()
        times.append(time.perf_counter() - begin)
    return 1000 * statistics.median(times[WARM_UP_STEPS:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way", help=f"{', '.join(WITHOUT_TERSUM)}, or the spec of a compressor")
    parser.add_argument("--overlap", action="store_true", help="also use tersum.torch.overlap()")
    parser.add_argument("--steps", type=int, default=5, help="timed steps (5)")
    options = parser.parse_args()
    uses_tersum = options.way not in WITHOUT_TERSUM
    if options.overlap and not uses_tersum:
        parser.error("--overlap needs the spec of a compressor")
    if uses_tersum:
        import tersum.torch
    torch.set_num_threads(1)
    dist.init_process_group("tersum" if uses_tersum else "gloo")
    model = transformer()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if options.way != "local":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        if options.way == "gloo+fp16":
            model.register_comm_hook(None, fp16_compress_hook)
    if uses_tersum:
        tersum.torch.compress(model, options.way)
    if options.overlap:
        optimizer = tersum.torch.overlap(optimizer, model)
    step_ms = median_step_ms(model, optimizer, options.steps)
    if dist.get_rank() == 0:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
        print(f"{options.way}: a step takes {step_ms:.0f} ms; peak memory {peak} MiB")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
