"""Small models, their data, and a rank that trains them."""

import contextlib
import sys


class Net:
    """Makes small models; each has a layer that is declared first and used last."""

    @staticmethod
    def make(torch, unused=False):
        class Model(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.last = torch.nn.Linear(40, 5)
                self.first = torch.nn.Linear(50, 60)
                self.middle = torch.nn.ModuleList([torch.nn.Linear(60, 60), torch.nn.Linear(60, 40)])
                if unused:
                    self.extra = torch.nn.Linear(60, 60)

            def forward(self, x, extra=False):
                x = torch.relu(self.first(x))
                for layer in self.middle:
                    x = torch.relu(layer(x))
                return self.last(x)

        torch.manual_seed(0)
        return Model()


class Trainer:
    """One rank."""

    def __init__(self, rank):
        import torch
        import torch.distributed as dist

        import tersum.torch
        self.torch, self.dist, self.tersum, self.rank = torch, dist, tersum.torch, rank
        self.device = torch.device("cpu")
        if sys.argv[5:]:
            self.device = torch.device(sys.argv[5], rank % torch.accelerator.device_count())
            torch.accelerator.set_device_index(self.device.index)

    def ddp(self, model=None, **options):
        return self.torch.nn.parallel.DistributedDataParallel((model or Net.make(self.torch)).to(self.device), **options)

    def data(self, steps, seed=0):
        truth = self.torch.randn(50, 5, generator=self.torch.Generator().manual_seed(3))
        own = self.torch.Generator().manual_seed(100 * seed + self.rank)
        for _ in range(steps):
            x = self.torch.randn(32, 50, generator=own)
            yield x.to(self.device), (x @ truth).argmax(1).to(self.device)

    def train(self, model, optimizer, steps=20, scheduler=None, seed=0):
        for x, y in self.data(steps, seed):
            optimizer.zero_grad()
            loss = self.torch.nn.functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            if scheduler:
                scheduler.step()
        return loss.item()

    def weights(self, model):
        return self.torch.cat([p.detach().flatten() for p in model.state_dict().values()])

    def same_on_all_ranks(self, model):
        weights = self.weights(model)
        first = weights.clone()
        self.dist.broadcast(first, 0)
        assert self.torch.equal(weights, first), "the ranks have different models"

    @contextlib.contextmanager
    def refused(self, *words):
        try:
            yield
        except ValueError as error:
            assert all(word in str(error) for word in words), error
        else:
            raise AssertionError(f"not refused: {words}")

    def sgd(self, model, **options):
        return self.torch.optim.SGD(model.parameters(), **{"lr": 0.1, **options})
