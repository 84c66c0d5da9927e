"""A small transformer learns to write English, letter by letter, on several ranks: once with gradients as they are, then
compressed. Needs PyTorch and tersum; the text is Python's own language reference, which every machine has.

    torchrun --nproc_per_node 2 examples/torch/char_transformer.py
    torchrun --nproc_per_node 2 examples/torch/char_transformer.py --device cuda --compressors none preset:lean
    tersum-run -n 2 -- python3 examples/torch/char_transformer.py --steps 100 --compressors none sign+ef
    tersum-run -n 2 -- python3 examples/torch/char_transformer.py --compressors none --sync local:steps=16 diloco:steps=50

With --sync the ranks synchronize only every few steps: docs/reference/sync.md has all methods.

Writes char_transformer.svg: the loss over time. Compression pays between machines, where the network is slow; on one machine
it costs time.
"""

import argparse
import functools
import hashlib
import time
from statistics import fmean

import torch
import torch.distributed as dist
import tersum.torch
from tersum.compare.text import Model, batch_of, read_text
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def compressed(spec, model, overlap=True):
    """The model and its optimizer, a function for the end, and one for the bytes sent."""
    model = DistributedDataParallel(model)
    tersum.torch.compress(model, spec)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    if overlap:
        optimizer = tersum.torch.overlap(optimizer, model)
    return model, optimizer, optimizer.finish if overlap else lambda: None, lambda: tersum.torch.statistics(model)


def synchronised(spec, model):
    """The same for a model that meets others now and then."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    sync = tersum.torch.sync(model, optimizer, spec)
    return model, optimizer, sync.average, sync.statistics


def own_device(name):
    """The ranks of a host take its GPUs in turn, unless `name` has a number."""
    device = torch.device(name)
    if device.type == "cpu":
        return device
    gpus = torch.get_device_module(device)
    if not gpus.is_available():
        raise SystemExit(f"--device {name}: PyTorch finds no such device here; use --device cpu")
    if device.index is None:
        device = torch.device(device.type, dist.get_node_local_rank(fallback_rank=0) % gpus.device_count())
    gpus.set_device(device)
    return device


def checksum(model):
    """Equal for trainings that end with the same bits."""
    weights = torch.cat([parameter.detach().flatten().cpu() for parameter in model.parameters()])
    return hashlib.sha256(bytes(weights.view(torch.uint8).tolist())).hexdigest()[:12]


def train(spec, prepare, text, letters, options):
    """[(seconds, loss)] of a training."""
    torch.manual_seed(0)
    model, optimizer, finish, statistics = prepare(spec, Model(letters).to(options.device))
    torch.manual_seed(dist.get_rank() + 1)  # samples of its own on each rank
    curve, begin = [], time.perf_counter()
    for step in range(1, options.steps + 1):
        pieces, following = (part.to(options.device) for part in batch_of(text, options.batch))
        loss = nn.functional.cross_entropy(model(pieces).flatten(0, 1), following.flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        curve.append((time.perf_counter() - begin, loss.item()))
        if dist.get_rank() == 0:
            done = 30 * step // options.steps
            print(f"\r{spec:24} [{'#' * done:30}] {step}/{options.steps}  loss {loss:.3f}", end="", flush=True)
    finish()
    losses = torch.tensor([loss for _, loss in curve], device="cpu" if options.backend == "tersum" else options.device)
    dist.all_reduce(losses, op=dist.ReduceOp.AVG)
    curve = [(seconds, loss) for (seconds, _), loss in zip(curve, losses.tolist())]
    torch.manual_seed(0)
    with torch.no_grad():  # on the same text for all
        pieces, following = (part.to(options.device) for part in batch_of(text, 200))
        loss = nn.functional.cross_entropy(model(pieces).flatten(0, 1), following.flatten())
    if dist.get_rank() == 0:
        sent = statistics()["sent_bytes"] / options.steps / 1e3
        print(f"  in the end {loss:.3f}; {1000 * curve[-1][0] / options.steps:.0f} ms and {sent:.0f} kB a step; "
              f"weights {checksum(model)}")
    return curve


def plot(curves, path):
    """Losses are means over 10 steps."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print(f"{path} is not drawn, because matplotlib is missing: pip install matplotlib")
        return
    figure = Figure(layout="constrained")
    axes = figure.subplots()
    for spec, curve in curves.items():
        starts = range(0, len(curve), 10)
        axes.plot([curve[i][0] for i in starts], [fmean(loss for _, loss in curve[i:i + 10]) for i in starts], ".-", label=spec)
    axes.set(title=f"A transformer learns to write, on {dist.get_world_size()} ranks", xlabel="seconds", ylabel="loss")
    axes.legend()
    figure.savefig(path)
    print(f"wrote {path}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--compressors", nargs="+", default=["none", "qint:bits=4+ef", "topk:ratio=0.05+ef"])
    parser.add_argument("--sync", nargs="+", default=[], help="methods with fewer meetings, as diloco:steps=50")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--batch", type=int, default=16, help="lines of text on each rank (16)")
    parser.add_argument("--device", default="cpu", help="where the model trains: cpu or cuda")
    parser.add_argument("--backend", default="tersum", help="of the process group; with nccl or gloo Tersum takes only the gradients")
    parser.add_argument("--overlap", action=argparse.BooleanOptionalAction, default=True,
                        help="the next forward pass begins while gradients are in flight")
    parser.add_argument("--plot", default="char_transformer.svg")
    options = parser.parse_args()

    torch.set_num_threads(1)
    options.device = own_device(options.device)
    dist.init_process_group(options.backend)
    text, letters = read_text()
    ways = (functools.partial(compressed, overlap=options.overlap), options.compressors), (synchronised, options.sync)
    curves = {spec: train(spec, prepare, text, letters, options) for prepare, specs in ways for spec in specs}
    if dist.get_rank() == 0:
        plot(curves, options.plot)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
