"""The loops in PyTorch, and the adapters for its front ends."""

import contextlib
import copy
import importlib
import os

import engines
import loop_suite as suite
import tersum.horovod.torch as hvd
import tersum.torch
import torch
import torch.distributed as dist
from launching import count_only_bytes
from loop_suite import LEARNING_RATE, MAX_NORM, MOMENTUM
from tersum._exchange.noise import noise_by_parameter
from torch import nn
from torch.distributed import fsdp
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.nn.functional import softplus


class Net(nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.weights = nn.ParameterList(map(torch.tensor, suite.first_weights(seed)))

    def forward(self, x):
        first, bias, last = self.weights
        return ((x.to(first.dtype) @ first + bias).tanh() @ last).float()


class Large(nn.Module):
    """Its gradient is what forward() gets."""

    def __init__(self, _seed):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(suite.LARGE))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


class Spiky(nn.Module):
    """Its matrix has the gradient that forward() gets. In a flat buffer it lies behind a vector."""

    def __init__(self, _seed):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(78))
        self.weight = nn.Parameter(torch.zeros(suite.spiky_sizes().shape))

    def forward(self, gradient):
        return (self.weight * gradient).sum() + self.bias.sum()


# ---- the front ends ----


class Control:
    """A model with its optimizer, whose gradients are averaged by exact all-reduces."""

    reducer = None
    make_scaler = staticmethod(lambda **options: torch.amp.GradScaler("cpu", **options))

    def __init__(self, net, spec, name, passes=1, momentum=MOMENTUM, clips=False, scales=False):
        """passes: the backward passes of a step. The last two tell what the loop will do."""
        self.net, self.spec, self.name, self.passes = net, spec, name, passes
        self.clips, self.scales, self._is_local = clips, scales, False
        self.model = self.wrap(net)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LEARNING_RATE, momentum)
        self.distribute()

    def wrap(self, net):
        return net

    def distribute(self):
        """Gives the model or the optimizer to Tersum."""

    def parameters(self):
        return list(self.model.parameters())

    @contextlib.contextmanager
    def no_sync(self):
        self._is_local = True
        yield
        self._is_local = False

    def backward(self, loss):
        loss.backward()

    def synchronize(self):
        """Makes the gradients of the last pass the averages, where backward() has not."""
        for one in self.parameters():
            if one.grad is not None:
                dist.all_reduce(one.grad.div_(dist.get_world_size()))

    def local_gradients(self, loss_of):
        """Gives .grad the gradients of loss_of() on this rank."""
        with self.no_sync():
            loss_of().backward()

    def zero_grad(self):
        self.optimizer.zero_grad()

    def clip(self):
        nn.utils.clip_grad_norm_(self.parameters(), MAX_NORM)

    def step(self, scaler=None):
        """Steps after synchronize()."""
        scaler.step(self.optimizer) if scaler else self.optimizer.step()

    def whole_weights(self):
        return [getattr(one, "full_tensor", one.detach)().detach() for one in self.parameters()]


class Ddp(Control):
    def wrap(self, net):
        return nn.parallel.DistributedDataParallel(net)

    def distribute(self):
        self.reducer = tersum.torch.compress(self.model, self.spec, optimizer=self.optimizer)

    def no_sync(self):
        return self.model.no_sync()

    def synchronize(self):
        pass

    def counters(self):
        return tersum.torch.statistics(self.model)


class Auto(Ddp):
    def distribute(self):
        assert os.environ["TERSUM_AUTO"] == self.spec


class Fsdp2(Ddp):
    def wrap(self, net):
        return fsdp.fully_shard(net, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))

    @contextlib.contextmanager
    def no_sync(self):
        self.model.set_requires_gradient_sync(False)
        yield
        self.model.set_requires_gradient_sync(True)

    def counters(self):
        return None


class Fsdp1(Ddp):
    make_scaler = staticmethod(lambda **options: ShardedGradScaler("cpu", **options))

    def wrap(self, net):
        cpu = torch.device("cpu")
        return fsdp.FullyShardedDataParallel(net, device_id=cpu, use_orig_params=True)

    def clip(self):
        self.model.clip_grad_norm_(MAX_NORM)

    def counters(self):
        return None

    def whole_weights(self):
        with self.model.summon_full_params(self.model, writeback=False):
            return [one.detach().clone() for one in self.parameters()]


class Zero0(Ddp):
    """The engine accumulates, clips and scales by itself, so a plain engine is its control."""

    stage = 0
    make_scaler = staticmethod(lambda **_: torch.amp.GradScaler("cpu", enabled=False))

    def wrap(self, net):
        return net

    def distribute(self):
        scale = {"initial_scale_power": 12, "loss_scale_window": suite.GROWTH_INTERVAL}
        self.model = engines.engine_of(
            self.net,
            self.stage,
            given=self.optimizer,
            gradient_accumulation_steps=self.passes,
            gradient_clipping=MAX_NORM * self.clips,
            fp16={"enabled": self.scales, "hysteresis": 1, **scale},
        )
        self.reducer = self.spec and tersum.torch.compress(self.model, self.spec)

    @contextlib.contextmanager
    def no_sync(self):
        yield
        self.model.step()

    def backward(self, loss):
        self.model.backward(loss * self.passes)

    def zero_grad(self):
        self.model.zero_grad()

    def clip(self):
        pass

    def step(self, scaler=None):
        self.model.step()

    def counters(self):
        return None if self.stage else super().counters()

    def whole_weights(self):
        sizes = [getattr(one, "ds_numel", one.numel()) for one in self.net.parameters()]
        return engines.weights(self.model).split(sizes)


class Zero2(Zero0):
    stage = 2


class Zero3(Zero0):
    stage = 3


class Horovod(Control):
    def distribute(self):
        self.optimizer = hvd.DistributedOptimizer(
            self.optimizer,
            self.net.named_parameters(self.name),
            hvd.Compression.spec(self.spec),
            self.passes,
        )

    def synchronize(self):
        self.optimizer.synchronize()

    def local_gradients(self, loss_of):
        for one, found in zip(self.parameters(), torch.autograd.grad(loss_of(), self.parameters())):
            one.grad = found

    def step(self, scaler=None):
        with self.optimizer.skip_synchronize():
            super().step(scaler)

    def counters(self):
        return self.optimizer.statistics()


class InPyTorch(suite.FrontEnd):
    trainer = Control
    drops = "by_hand", "sam", "exchanged_maml"

    def add(self, make=Net, **options):
        """Returns a new model with its optimizer."""
        kind = self.trainer if self.spec or issubclass(self.trainer, Zero0) else Control
        seed = len(self.models)
        self.models.append(kind(make(seed), self.spec, f"model_{seed}", **options))
        return self.models[-1]

    def batch(self, step, number=0):
        return map(torch.from_numpy, suite.batch(self.rank, step, number))

    def loss(self, trainer, step, number=0, mask=1):
        x, y = self.batch(step, number)
        return ((trainer.model(x) - y).square() * torch.as_tensor(mask)).mean()

    def counters(self):
        return self.models[0].counters()

    def has_state(self):
        return self.models[0].reducer and self.models[0].reducer.has_state

    def weights(self, model):
        return [one.numpy() for one in model.whole_weights()]

    def maxima(self, values):
        found = torch.tensor(values)
        dist.all_reduce(found, dist.ReduceOp.MAX)
        return found.numpy()

    @property
    def twins(self):
        """DeepSpeed scales only in fp16, which the plain loop does not use."""
        return {} if issubclass(self.trainer, Zero0) else suite.FrontEnd.twins


FRONT_ENDS = {
    trainer.__name__.lower(): type(trainer.__name__, (InPyTorch,), {"trainer": trainer})
    for trainer in (Ddp, Fsdp2, Auto, Horovod, Fsdp1, Zero0, Zero2, Zero3)
}

# ---- the loops ----


def backward(trainer, loss):
    """Clears the gradients, and makes an exchanged pass."""
    trainer.zero_grad()
    trainer.backward(loss)
    trainer.synchronize()


def plain(side):
    trainer = side.add()
    for step in side.steps():
        backward(trainer, side.loss(trainer, step))
        trainer.step()


def accumulation(side):
    trainer = side.add(passes=2)
    for step in side.steps():
        trainer.zero_grad()
        with trainer.no_sync():
            trainer.backward(side.loss(trainer, step) / 2)
        trainer.backward(side.loss(trainer, step, 1) / 2)
        trainer.synchronize()
        trainer.step()


def clipping(side):
    trainer = side.add(clips=True)
    for step in side.steps():
        backward(trainer, side.loss(trainer, step))
        trainer.clip()
        trainer.step()


def loss_scale(side):
    trainer = side.add(scales=True)
    scaler = trainer.make_scaler(
        init_scale=suite.FIRST_SCALE, growth_interval=suite.GROWTH_INTERVAL
    )
    for step in side.steps():
        for factor in suite.loss_factors(side.rank, step):
            backward(trainer, scaler.scale(side.loss(trainer, step) * factor))
            trainer.step(scaler)
            scaler.update()


def gan(side, is_frozen=False):
    """The generator's pass also fills the critic's gradients, which nobody uses."""
    critic, generator = side.add(), side.add()
    for step in side.steps():
        noise, real = side.batch(step)
        judge = critic.model
        if is_frozen:
            judge = Net(0).requires_grad_(False)
            judge.load_state_dict(dict(zip(judge.state_dict(), whole_shapes(critic))))
        fake = generator.model(noise)
        backward(generator, softplus(-judge(fake)).mean())
        generator.step()
        if not is_frozen:
            critic.synchronize()
        scores = critic.model(torch.cat([real, fake.detach()])).chunk(2)
        backward(critic, softplus(torch.cat([-scores[0], scores[1]])).mean())
        critic.step()


def whole_shapes(trainer):
    shapes = [one.shape for one in suite.first_weights(0)]
    return [one.view(shape) for one, shape in zip(trainer.whole_weights(), shapes)]


def by_hand(side):
    """Each of two tasks has a pass of its own, as in PCGrad, and the program adds them up."""
    trainer = side.add()
    for step in side.steps():
        found = []
        for task in 0, 1:
            backward(trainer, side.loss(trainer, step, mask=suite.task_mask(task)))
            found.append([(one, one.grad.clone()) for one in with_gradients(trainer)])
        for one, first in found[0]:
            one.grad += first
        trainer.step()


def with_gradients(trainer):
    """FSDP1 gives no gradient to a parameter of which this rank has nothing."""
    return [one for one in trainer.parameters() if one.grad is not None]


def sam(side):
    """Both passes are exchanged. The first only tells where the second is made."""
    trainer = side.add()
    for step in side.steps():
        backward(trainer, side.loss(trainer, step))
        with torch.no_grad():
            before = [(one, one.clone()) for one in with_gradients(trainer)]
            for one, _ in before:
                one += suite.SAM_RADIUS * one.grad
        backward(trainer, side.loss(trainer, step))
        with torch.no_grad():
            for one, values in before:
                one.copy_(values)
        trainer.step()


def maml(side, is_exchanged=False):
    """First-order MAML: a new optimizer adapts the weights to a task, and a load takes it back."""
    trainer = side.add()
    for step in side.steps():
        before = copy.deepcopy(trainer.model.state_dict())
        inner = torch.optim.SGD(trainer.parameters(), suite.INNER_RATE)
        if is_exchanged:
            backward(trainer, side.loss(trainer, step, 1))
        else:
            trainer.zero_grad()
            trainer.local_gradients(lambda step=step: side.loss(trainer, step, 1))
        inner.step()
        backward(trainer, side.loss(trainer, step))
        trainer.model.load_state_dict(before)
        trainer.step()


LOOPS = {
    **{name: globals()[name] for name in suite.LOOPS},
    "frozen_gan": lambda side: gan(side, is_frozen=True),
    "exchanged_maml": lambda side: maml(side, is_exchanged=True),
}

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


def failures(me, front_end, cases):
    with joined(front_end):
        return suite.failures_of(FRONT_ENDS[front_end], LOOPS, me.rank, cases)


def outliers(me, front_end, specs):
    """Returns by spec suite.drowned_share() of the first step, and the metric of the matrix."""

    def measure(spec):
        trainer = FRONT_ENDS[front_end](me.rank, spec).add(Spiky, momentum=0)
        shares = []
        for _ in range(3):
            backward(trainer, trainer.model(torch.from_numpy(suite.spiky_gradient(me.rank))))
            trainer.step()
            shares = shares or [suite.drowned_share(trainer.whole_weights()[1] / -LEARNING_RATE)]
        return shares[0], noise_by_parameter()

    with joined(front_end):
        return {spec: measure(spec) for spec in specs}


def link_bytes(me, front_end, specs):
    """Returns this rank's bytes to the other host by spec."""

    def count(spec):
        trainer = FRONT_ENDS[front_end](me.rank, spec).add(Large, momentum=0)

        def step(gradient):
            backward(trainer, trainer.model(torch.from_numpy(gradient)))
            trainer.step()
            dist.barrier()

        return suite.link_bytes_of(me.rank, me.size, step)

    with joined(front_end):
        return {spec: count(spec) for spec in specs}
