"""Steps of DistributedDataParallel on Gloo and on Tersum, dense and compressed, in turn in one job; and the loss after equal steps.

    bench/netlab -r 1gbit -- python3 bench/torch/ddp.py                      times of a step
    bench/netlab -r none -- python3 bench/torch/ddp.py --train 500           losses

    bench/netlab -r 10gbit -- python3 bench/torch/ddp.py --model gpt2 --device cuda

The model is a perceptron of 21 million parameters, or a transformer of GPT-2's size (124 million). Medians are over all steps but the first two of each turn; the column
"against Gloo" compares with Gloo in the same run. "+ overlap" is tersum.torch.overlap(). "no exchange" is what the rest of a step
takes; what a step takes longer than that is "exposed" communication.
"""

import argparse
import json
import statistics
import time
from datetime import timedelta

import torch
import torch.distributed as dist
import tersum.torch
from tersum.compare import _tasks
from torch.nn.parallel import DistributedDataParallel

COMPRESSORS = ["qint:bits=4+ef", "topk:ratio=0.01+ef"]


OVERLAP = " + overlap"


class Transformer(torch.nn.Module):
    """GPT-2's smallest size: 12 layers of 768, 50,257 tokens."""

    def __init__(self):
        super().__init__()
        self.tokens = torch.nn.Embedding(50257, 768)
        self.positions = torch.nn.Embedding(1024, 768)
        layer = torch.nn.TransformerEncoderLayer(768, 12, 3072, dropout=0, activation="gelu", batch_first=True, norm_first=True)
        self.layers = torch.nn.TransformerEncoder(layer, 12, norm=torch.nn.LayerNorm(768), enable_nested_tensor=False)

    def forward(self, tokens):
        length = tokens.shape[1]
        mask = torch.nn.Transformer.generate_square_subsequent_mask(length, device=tokens.device)
        x = self.tokens(tokens) + self.positions.weight[:length]
        return (self.layers(x, mask=mask, is_causal=True) @ self.tokens.weight.T).flatten(0, 1)


def make_model(group, compressor, options):
    """The same weights each time."""
    torch.manual_seed(0)
    width = options.width
    model = Transformer() if options.model == "gpt2" else torch.nn.Sequential(
        torch.nn.Linear(1024, width), torch.nn.ReLU(), torch.nn.Linear(width, width), torch.nn.ReLU(), torch.nn.Linear(width, 10))
    model = DistributedDataParallel(model.to(options.device), process_group=group, gradient_as_bucket_view=True)
    if compressor:
        tersum.torch.compress(model, compressor)
    return model


class Data:
    """Classes that can be learned: one random direction each, and noise. Each rank has samples of its own."""

    def __init__(self, rank, batch):
        self.directions = torch.randn(10, 1024, generator=torch.Generator().manual_seed(1))
        self.own = torch.Generator().manual_seed(100 + rank)
        self.batch = batch

    def sample(self):
        labels = torch.randint(0, 10, (self.batch,), generator=self.own)
        noise = torch.randn(self.batch, 1024, generator=self.own)
        return 0.15 * self.directions[labels] + noise, labels


class Text:
    """Random tokens: only the time counts."""

    def __init__(self, rank, batch, length=256):
        self.own = torch.Generator().manual_seed(100 + rank)
        self.shape = (batch, length + 1)

    def sample(self):
        tokens = torch.randint(0, 50257, self.shape, generator=self.own)
        return tokens[:, :-1], tokens[:, 1:].flatten()


class Digits:
    """Handwritten digits, in frames of 32 x 32 pixels."""

    def __init__(self, rank, batch):
        self.task = _tasks.Digits()
        self.task.batch = batch
        self.samples = self.task.samples(1, rank, dist.get_world_size())

    @staticmethod
    def framed(images, labels):
        return (torch.nn.functional.pad(images, (2, 2, 2, 2)).flatten(1) / 255 - _tasks.MEAN) / _tasks.DEVIATION, labels

    def sample(self):
        return self.framed(*next(self.samples))


def make_data(rank, options):
    if options.digits:
        return Digits(rank, options.batch)
    return (Text if options.model == "gpt2" else Data)(rank, options.batch)


def make_optimizer(model, name, rate):
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    return tersum.torch.overlap(optimizer, model) if name.endswith(OVERLAP) else optimizer


def step(model, optimizer, data, device):
    inputs, labels = (part.to(device) for part in data.sample())
    loss = torch.nn.functional.cross_entropy(model(inputs), labels)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--compressors", nargs="*", default=COMPRESSORS)
    parser.add_argument("--rounds", type=int, default=3, help="turns of each way (3)")
    parser.add_argument("--steps", type=int, default=8, help="steps of a turn (8)")
    parser.add_argument("--train", type=int, metavar="STEPS", help="compare losses after so many steps in place of times")
    parser.add_argument("--digits", action="store_true", help="the perceptron learns handwritten digits, not made-up classes")
    parser.add_argument("--batch", type=int, default=8, help="samples of a rank in a step (8)")
    parser.add_argument("--model", choices=("perceptron", "gpt2"), default="perceptron")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="where model and gradients are (cpu)")
    parser.add_argument("--width", type=int, default=4096, help="of the hidden layers (4096)")
    parser.add_argument("--json", help="file for the results")
    options = parser.parse_args()

    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))
    rank = dist.get_rank()
    tersum_group = dist.new_group(backend="tersum")
    ways = {"gloo": (None, ""), "tersum": (tersum_group, "")}
    for spec in options.compressors:
        ways.update({spec: (tersum_group, spec), spec + OVERLAP: (tersum_group, spec)})
    results = {}
    if options.train:
        for name, (group, spec) in ways.items():
            if name == "tersum" or name.endswith(OVERLAP):
                continue  # the same numbers as another way
            model, data = make_model(group, spec, options), make_data(rank, options)
            optimizer = make_optimizer(model, name, 0.02)
            losses = [step(model, optimizer, data, options.device) for _ in range(options.train)]
            mean = torch.tensor(statistics.fmean(losses[-50:]))
            dist.all_reduce(mean)
            results[name] = mean.item() / dist.get_world_size()
        unit, digits = "loss", 4
    else:
        ways["no exchange"] = (None, "")
        made = {name: make_model(group, spec, options) for name, (group, spec) in ways.items()}
        made["no exchange"].require_backward_grad_sync = False
        optimizers = {name: make_optimizer(model, name, 0.01) for name, model in made.items()}
        data, times = make_data(rank, options), {name: [] for name in ways}
        for _ in range(options.rounds):
            for name, model in made.items():
                for i in range(options.steps + 2):
                    begin = time.perf_counter()
                    step(model, optimizers[name], data, options.device)  # reads the loss: waits for the GPU
                    if i >= 2:
                        times[name].append(1000 * (time.perf_counter() - begin))
        results = {name: statistics.median(values) for name, values in times.items()}
        unit, digits = "ms a step", 0
    if rank == 0:
        print(f"| | {unit} | against Gloo |\n|---|---|---|" if options.train else
              f"| | {unit} | against Gloo | exposed, ms | against Gloo |\n|---|---|---|---|---|")
        for name, value in results.items():
            if options.train:
                print(f"| `{name}` | {value:.{digits}f} | {value / results['gloo']:.3f} |")
                continue
            exposed, its = value - results["no exchange"], results["gloo"] - results["no exchange"]
            print(f"| `{name}` | {value:.{digits}f} | {results['gloo'] / value:.2f} x as fast | {exposed:.{digits}f} |",
                  f"{its / exposed:.2f} x as fast |" if exposed > 0 else "|")
        if options.json:
            with open(options.json, "w", encoding="utf-8") as file:
                json.dump({"unit": unit, "results": results}, file, indent=1)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
