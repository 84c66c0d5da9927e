"""Steps of DistributedDataParallel with a model of GPT-2's size (124 M parameters, fp32) on GPUs: how long they take, and how
much of that is communication that the computation does not hide. With more ranks than GPUs they share them.

    bench/netlab -- python3 bench/ddp_cuda.py --backend gloo
    bench/netlab -- python3 bench/ddp_cuda.py --backend tersum --compressor qint:bits=4+ef --json result.json
"""

import argparse
import json
import os
import statistics
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

WIDTH, LAYERS, HEADS, WORDS, LENGTH = 768, 12, 12, 50257, 1024


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.before_attention, self.before_mlp = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.attended = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))

    def forward(self, x):
        q, k, v = (part.unflatten(-1, (HEADS, -1)).transpose(1, 2) for part in self.qkv(self.before_attention(x)).chunk(3, -1))
        x = x + self.attended(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(self.before_mlp(x))


class Gpt(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks, self.last = nn.Sequential(*(Block() for _ in range(LAYERS))), nn.LayerNorm(WIDTH)

    def forward(self, text):
        x = self.words(text) + self.places.weight[:text.shape[1]]
        return F.linear(self.last(self.blocks(x)), self.words.weight)


def join(backend):
    """As a launcher of ours or torchrun says."""
    ours = os.environ.get
    if "RANK" not in os.environ and ours("TERSUM_RANK"):
        os.environ.update(RANK=ours("TERSUM_RANK"), WORLD_SIZE=ours("TERSUM_SIZE"), LOCAL_RANK=ours("TERSUM_LOCAL_RANK"),
                          MASTER_ADDR=ours("TERSUM_ROOT").rpartition(":")[0], MASTER_PORT="29519")
        for name in ("TERSUM_RANK", "TERSUM_SIZE", "TERSUM_LOCAL_RANK", "TERSUM_LOCAL_SIZE", "TERSUM_ROOT"):
            os.environ.pop(name, None)
    if ours("TERSUM_INTERFACE"):
        os.environ["GLOO_SOCKET_IFNAME"] = ours("TERSUM_INTERFACE")
    torch.cuda.set_device(int(ours("LOCAL_RANK", "0")) % torch.cuda.device_count())
    dist.init_process_group(backend)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backend", default="tersum", choices=("tersum", "gloo", "nccl"))
    parser.add_argument("--compressor", help="for tersum.torch.compress(); without, DDP reduces buckets by itself")
    parser.add_argument("--batch", type=int, default=4, help="texts of 1024 words on each rank (4)")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--json", help="a file for the numbers")
    options = parser.parse_args()
    if options.backend == "tersum":
        import tersum.torch
    join(options.backend)
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(Gpt().cuda(), gradient_as_bucket_view=True)
    if options.compressor is not None:
        tersum.torch.compress(model, options.compressor)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank() + 1)
    text = torch.randint(WORDS, (options.batch, LENGTH + 1), device="cuda")

    def step():
        with torch.autocast("cuda", torch.bfloat16):
            guess = model(text[:, :-1])
        loss = F.cross_entropy(guess.flatten(0, 1).float(), text[:, 1:].flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    def measured(steps):
        times = []
        for _ in range(steps):
            dist.barrier()
            torch.cuda.synchronize()
            begin = time.perf_counter()
            loss = step()
            torch.cuda.synchronize()
            times.append(1e3 * (time.perf_counter() - begin))
        return statistics.median(times), loss.item()

    measured(3)
    whole, loss = measured(options.steps)
    with model.no_sync():
        measured(2)
        alone, _ = measured(options.steps)
    if dist.get_rank() == 0:
        result = {"backend": options.backend, "compressor": options.compressor, "ranks": dist.get_world_size(),
                  "device": torch.cuda.get_device_name(), "step_ms": round(whole, 2), "computation_ms": round(alone, 2),
                  "exposed_ms": round(whole - alone, 2), "loss": round(loss, 4)}
        print(json.dumps(result), flush=True)
        if options.json:
            with open(options.json, "w") as file:
                json.dump(result, file)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
