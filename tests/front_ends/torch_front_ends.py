"""The jobs that check the gradients of the front ends for PyTorch."""

import contextlib
import importlib
import os

import engines
import gradient_checks as checks
import tersum.horovod.torch as hvd
import tersum.torch
import torch
import torch.distributed as dist
from gradient_checks import LEARNING_RATE
from launching import count_only_bytes
from tersum._exchange.noise import noise_by_parameter
from torch import nn
from torch.distributed import fsdp


class Large(nn.Module):
    """Its gradient is what forward() gets."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(checks.LARGE))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


class Spiky(nn.Module):
    """Its matrix has the gradient that forward() gets. In a flat buffer it lies behind a vector."""

    def __init__(self):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(78))
        self.weight = nn.Parameter(torch.zeros(checks.spiky_sizes().shape))

    def forward(self, gradient):
        return (self.weight * gradient).sum() + self.bias.sum()


# ---- the front ends ----


class Ddp:
    """A model and its optimizer, whose gradients Tersum compresses with a spec."""

    def __init__(self, net, spec):
        self.net, self.model = net, self.wrap(net)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LEARNING_RATE)
        self.distribute(spec)

    def wrap(self, net):
        return nn.parallel.DistributedDataParallel(net)

    def distribute(self, spec):
        self.reducer = tersum.torch.compress(self.model, spec, optimizer=self.optimizer)

    def step(self, gradient):
        self.optimizer.zero_grad()
        self.model(torch.from_numpy(gradient)).backward()
        self.optimizer.step()

    def whole_weights(self):
        return [getattr(p, "full_tensor", p.detach)().detach() for p in self.model.parameters()]


class Auto(Ddp):
    def distribute(self, spec):
        assert os.environ["TERSUM_AUTO"] == spec


class Fsdp2(Ddp):
    def wrap(self, net):
        return fsdp.fully_shard(net, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))


class Fsdp1(Ddp):
    def wrap(self, net):
        cpu = torch.device("cpu")
        return fsdp.FullyShardedDataParallel(net, device_id=cpu, use_orig_params=True)

    def whole_weights(self):
        with self.model.summon_full_params(self.model, writeback=False):
            return [param.detach().clone() for param in self.model.parameters()]


class Zero2(Ddp):
    stage = 2

    def wrap(self, net):
        return net

    def distribute(self, spec):
        self.model = engines.engine_of(
            self.net, self.stage, given=self.optimizer, gradient_clipping=0
        )
        self.reducer = tersum.torch.compress(self.model, spec)

    def step(self, gradient):
        self.model.backward(self.model(torch.from_numpy(gradient)))
        self.model.step()

    def whole_weights(self):
        sizes = [getattr(param, "ds_numel", param.numel()) for param in self.net.parameters()]
        return engines.weights(self.model).split(sizes)


class Zero3(Zero2):
    stage = 3


class Horovod(Ddp):
    def wrap(self, net):
        return net

    def distribute(self, spec):
        names, compression = self.net.named_parameters("model"), hvd.Compression.spec(spec)
        self.optimizer = hvd.DistributedOptimizer(self.optimizer, names, compression)


FRONT_ENDS = {cls.__name__.lower(): cls for cls in (Ddp, Fsdp2, Auto, Horovod, Fsdp1, Zero2, Zero3)}

# ---- the jobs ----


@contextlib.contextmanager
def joined(front_end):
    """Joins the job as a program with that front end would."""
    if front_end == "auto":
        count_only_bytes()
        importlib.import_module("tersum_auto").start()  # as `import torch` would
    dist.init_process_group("gloo")
    if front_end == "horovod":
        hvd.init()
    yield
    dist.barrier()
    hvd.shutdown()


def outliers(me, front_end, specs):
    """Returns by spec checks.drowned_share() of the first step, and the metric of the matrix."""

    def measure(spec):
        trainer = FRONT_ENDS[front_end](Spiky(), spec)
        shares = []
        for _ in range(3):
            trainer.step(checks.spiky_gradient(me.rank))
            shares = shares or [checks.drowned_share(trainer.whole_weights()[1] / -LEARNING_RATE)]
        return shares[0], noise_by_parameter()

    with joined(front_end):
        return {spec: measure(spec) for spec in specs}


def link_bytes(me, front_end, specs):
    """Returns this rank's bytes to the other host by spec."""

    def count(spec):
        trainer = FRONT_ENDS[front_end](Large(), spec)

        def step(gradient):
            trainer.step(gradient)
            dist.barrier()

        return checks.link_bytes_of(me.rank, me.size, step)

    with joined(front_end):
        return {spec: count(spec) for spec in specs}
