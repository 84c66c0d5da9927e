"""How ranks work together in plain PyTorch on Gloo. Nothing here uses Tersum."""

import contextlib
import functools

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from .training import OVERFLOW_STEP


def _nothing(self, training):
    """A point of the training loop at which an entry may act."""


class Entry:
    """What the training loop asks of a way to work together."""

    has_fixed_parameters = False  # the model must be wrapped anew to train more of them
    carries_state = True  # from the old wrapper to the new one
    readings = (None,)  # where the documentation allows several results, a name for each
    is_taken = None  # at the end: whether TERSUM_AUTO has taken the model over

    def __init__(self, program, rank, device, group=None, reading=None):
        self.program, self.rank, self.device = program, rank, device
        self.group, self.reading = group, reading

    connect = attach = finish = state_dict = after_loading = after_rollback = close = _nothing
    after_backward = before_update = after_update = _nothing
    before_evaluation = after_evaluation = connect_teacher = _nothing

    @property
    def meshes(self):
        """That of data parallelism, and that of the sides or None."""
        return _meshes(self.group or dist.group.WORLD, self.device.type, self.program.mesh)

    @property
    def data_group(self):
        """Of the ranks that have other data."""
        return self.meshes[0].get_group(0) if self.program.sides > 1 else self.group

    def wrap_teacher(self, teacher):
        from torch.distributed.fsdp import fully_shard

        for module in teacher[0], teacher:
            fully_shard(module, mesh=self.meshes[0], reshard_after_forward=True)
        return teacher

    def another(self, program):
        """For another model of the same process."""
        return type(self)(program, self.rank, self.device, self.group, self.reading)

    def process(self):
        """The context of the whole program."""
        return contextlib.nullcontext()

    def wrap(self, net):
        return net

    def run_step(self, training, step):
        step()

    def before_backward(self, training, loss):
        pass

    def distribute(self, optimizer, training):
        return optimizer

    def load_state_dict(self, training, state):
        pass

    def loop(self, training):
        return contextlib.nullcontext()

    def no_sync(self, training):
        return contextlib.nullcontext()

    def stepping(self, optimizer):
        return contextlib.nullcontext()

    def clip_by_norm(self, training, max_norm):
        parameters = training.dense_parameters()
        torch.nn.utils.clip_grad_norm_(
            iter(parameters) if self.program.iterators else parameters, max_norm
        )

    def mean(self, tensor):
        takes_cpus = dist.get_backend(self.data_group) != "simnccl"
        total = tensor.to("cpu" if takes_cpus else self.device, copy=True)
        dist.all_reduce(total, group=self.data_group)
        return (total / self.program.ranks).to(tensor.device)


def _damped_mean(group, bucket):
    """A communication hook of the program's own. The weights show whether DDP has called it."""
    share = bucket.buffer().mul_(0.75 / dist.get_world_size(group))
    work = dist.all_reduce(share, group=group, async_op=True)
    return work.get_future().then(lambda done: done.value()[0])


@functools.cache
def _alone(backend):
    """This rank's group of one. Collective."""
    return dist.new_subgroups(group_size=1, backend=backend)[0]


def _precision(program, policy):
    if not program.mixed:
        return policy()
    return policy(torch.bfloat16, torch.float32 if program.mixed == "reduce_dtype" else None)


class Ddp(Entry):
    has_fixed_parameters = True

    def wrap(self, net):
        program = self.program
        return DistributedDataParallel(
            net,
            process_group=self.data_group,
            find_unused_parameters=program.graph == "find_unused",
            static_graph=program.graph == "static",
            gradient_as_bucket_view=program.bucket_views,
            bucket_cap_mb=0.003 if program.small_buckets else None,
            broadcast_buffers=program.broadcast_buffers,
        )

    def register_hook(self, training):
        hook = _damped_mean if self.program.hook == "own" else default_hooks.allreduce_hook
        group, form = self.data_group, self.program.hook_form
        if form == "subgroup":
            group = _alone(dist.get_backend(group))
        if form == "wrapped":
            hook = default_hooks.fp16_compress_wrapper(hook)
        elif form and self.program.hook == "pytorch":
            hook = default_hooks.fp16_compress_hook
        training.wrapped.register_comm_hook(group, hook)

    @contextlib.contextmanager
    def no_sync(self, training):
        if self.program.flags == "by_hand":
            training.wrapped.require_backward_grad_sync = False
            yield
            training.wrapped.require_backward_grad_sync = True
        else:
            with training.wrapped.no_sync():
                yield

    def run_step(self, training, step):
        """Lightning's manual optimisation makes the whole step inside DDP's forward pass."""
        ddp, net = training.wrapped, training.net
        if self.program.flags:
            ddp.require_backward_grad_sync = True
        if self.program.flags != "manual_backward":
            return step()

        def forward():
            del net.forward
            step()
            ddp.require_backward_grad_sync = False

        net.forward = forward
        training.model()
        ddp.require_backward_grad_sync = True

    def before_backward(self, training, loss):
        """What Lightning's manual_backward() does in DDP's place."""
        ddp = training.wrapped
        if self.program.flags == "manual_backward":
            ddp.require_forward_param_sync = ddp.require_backward_grad_sync
            if ddp.require_backward_grad_sync:
                ddp.reducer._rebuild_buckets()
                ddp.reducer.prepare_for_backward([loss] if ddp.find_unused_parameters else [])

    def loop(self, training):
        if not self.program.uneven:
            return contextlib.nullcontext()
        by_initial = self.program.uneven == "initial_size"
        return training.wrapped.join(divide_by_initial_world_size=by_initial)


@functools.cache
def _meshes(group, device_type, kind):
    """Further groups get the backend of `group`. Collective."""
    from torch.distributed.device_mesh import DeviceMesh

    # DTensor's caches tell meshes apart by the names of their dimensions, not by their groups.
    tag = f"of {group.group_name}"
    if kind is None:
        return DeviceMesh.from_group(group, device_type, mesh_dim_names=(tag,)), None
    ranks, backend = torch.arange(4).view(2, 2), dist.get_backend(group)
    groups = [
        dist.new_subgroups_by_enumeration(lines.tolist(), backend=backend)[0]
        for lines in (ranks.T, ranks)
    ]
    names = tuple(f"{kind} {dimension} {tag}" for dimension in range(ranks.ndim))
    mesh = DeviceMesh.from_group(groups, device_type, ranks, mesh_dim_names=names)
    return (mesh, None) if kind == "hybrid" else (mesh[names[0]], mesh[names[1]])


def _split_layers(net, mesh, names):
    """Tensor parallelism, with whole activations between the layers."""
    from torch.distributed.tensor import Replicate, parallel

    styles = {
        "first": parallel.ColwiseParallel(output_layouts=Replicate()),
        "last": parallel.RowwiseParallel(input_layouts=Replicate()),
    }
    parallel.parallelize_module(net, mesh, {name: styles[name] for name in names})


class Fsdp(Entry):
    def wrap(self, net):
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        mesh, sides = self.meshes
        policy = _precision(self.program, MixedPrecisionPolicy)
        shard = functools.partial(fully_shard, mesh=mesh, mp_policy=policy)
        if self.program.mesh == "tensor":
            _split_layers(net, sides, self.program.split_layers)
        for module in [net.last] if self.program.tied else [net.last, net.middle]:
            shard(module, reshard_after_forward=self.program.reshard)
        return shard(net)

    def after_evaluation(self, training):
        for module in training.net.modules():  # without a backward pass they may stay gathered
            if hasattr(module, "reshard"):
                module.reshard()

    def unshard(self, training):
        for module in training.net.modules():
            if hasattr(module, "unshard"):
                module.unshard()

    @contextlib.contextmanager
    def no_sync(self, training):
        training.net.set_requires_gradient_sync(False)
        training.net.set_reshard_after_backward(not self.program.uneven_passes)
        yield
        training.net.set_reshard_after_backward(True)
        training.net.set_requires_gradient_sync(True)


class Fsdp1(Entry):
    def wrap(self, net):
        from torch.distributed.fsdp import (
            FullyShardedDataParallel,
            MixedPrecision,
            ShardingStrategy,
        )

        program, group = self.program, self.group
        strategy = "FULL_SHARD" if program.reshard else "SHARD_GRAD_OP"
        if program.mesh == "hybrid":
            group = self.meshes[0].get_group(1), self.meshes[0].get_group(0)
            strategy = "HYBRID_SHARD" if program.reshard else "_HYBRID_SHARD_ZERO2"
        shard = functools.partial(
            FullyShardedDataParallel,
            process_group=group,
            sharding_strategy=ShardingStrategy[strategy],
            device_id=self.device,
            use_orig_params=True,
            mixed_precision=_precision(program, MixedPrecision),
        )
        for name in ["last"] if program.tied else ["last", "middle"]:
            setattr(net, name, shard(getattr(net, name)))
        return shard(net)

    def register_hook(self, training):
        from torch.distributed.algorithms._comm_hooks import default_hooks as hooks

        def damped(state, gradient, output):
            hooks.reduce_scatter_hook(state, gradient.mul_(0.75), output)

        hook = damped if self.program.hook == "own" else hooks.reduce_scatter_hook
        training.wrapped.register_comm_hook(
            hooks.DefaultState(training.wrapped.process_group), hook
        )

    def clip_by_norm(self, training, max_norm):
        training.wrapped.clip_grad_norm_(max_norm)

    def no_sync(self, training):
        return training.wrapped.no_sync()


class ByHand(Entry):
    """Averages that are written out: each rank gathers the tensors of all."""

    def gather(self, tensors):
        """For each tensor, a stack of its values on all ranks."""
        real = [torch.view_as_real(t) if t.is_complex() else t for t in tensors]
        own = torch.cat([t.detach().cpu().double().flatten() for t in real])
        everyone = own.new_empty(self.program.ranks, own.numel())
        dist.all_gather(list(everyone), own)
        stacks = []
        for tensor, part in zip(tensors, everyone.split([t.numel() for t in real], dim=1)):
            if tensor.is_complex():
                part = torch.complex(part[:, ::2], part[:, 1::2])
            stacks.append(part.reshape(self.program.ranks, *tensor.shape))
        return stacks

    @torch.no_grad()
    def combine(self, tensors, how):
        for tensor, stack in zip(tensors, self.gather(tensors)):
            tensor.copy_(how(stack).to(tensor.dtype))

    def start_from_rank_0(self, net):
        self.combine([*net.parameters(), *net.buffers()], lambda stack: stack[0])

    def average_gradients(self, training, idle=False):
        """A parameter that no rank has used keeps no gradient, unless the reading says zeros."""
        named = dict(training.net.named_parameters())
        present = torch.tensor([p.grad is not None and not idle for p in named.values()])
        gradients = [
            p.grad.to_dense() if has else torch.zeros_like(p)
            for p, has in zip(named.values(), present.tolist())
        ]
        used, *stacks = self.gather([present, *gradients])
        for (name, p), any_rank, stack in zip(named.items(), used.any(0).tolist(), stacks):
            if any_rank or (self.reading == "zeros" and p.requires_grad):
                mean = stack.mean(0).to(p.dtype)
                if (
                    name == "table.weight"
                    and self.program.sparse
                    and self.program.entry != "server"
                ):
                    p.grad = mean.to_sparse(1).to(p.device)
                else:
                    p.grad = torch.empty_like(p).copy_(mean)


class Horovod(ByHand):
    # Horovod itself gives unused parameters zeros. They also change how clipping rounds its norm.
    readings = ("zeros", "none", "zeros until the update")

    def connect(self, training):
        self.start_from_rank_0(training.net)

    def after_backward(self, training):
        self.average_gradients(training)
        self.unused = [p for p in training.net.parameters() if p.requires_grad and p.grad is None]
        if self.reading == "zeros until the update":
            for parameter in self.unused:
                parameter.grad = torch.zeros_like(parameter)

    def before_update(self, training):
        for parameter in self.unused:
            parameter.grad = None

    def finish(self, training):
        if self.program.uneven:
            for _ in range(training.step + 1, self.program.steps):
                self.average_gradients(training, idle=True)
            self.start_from_rank_0(training.net)


class Server(ByHand):
    readings = ("zeros", "none")

    def before_update(self, training):
        self.average_gradients(training)


def outer_momentum(program):
    """Of DiLoCo."""
    return 0.9 if program.seed % 4 else 0.0


def warmup_steps(program):
    return {"bsp": 1000, "postlocal": program.period}.get(program.method, 0)


def averages_before_evaluation(training):
    """Between rounds it is open whether average() makes the count of steps begin anew."""
    program = training.program
    return training.step % (program.period * (1 + program.toggled)) == 0 and not program.scaler


class Sync(ByHand):
    readings = ("a skipped step counts", "a skipped step does not count")

    def connect(self, training):
        self.combine(list(training.net.parameters()), lambda stack: stack[0])
        self.after_rollback(training)

    def after_rollback(self, training):
        self.steps, self.common, self.velocity = [0, 0], {}, {}  # steps: of each turn

    def attach(self, training):  # each call of sync() starts from the buffers of rank 0
        if buffers := list(training.net.buffers()):
            self.combine(buffers, lambda stack: stack[0])

    def after_loading(self, training):
        self.common = {}

    def before_update(self, training):
        for name, parameter in training.net.named_parameters():
            if name not in self.common:
                self.common[name] = parameter.detach().clone()
        if self.steps[training.turn] < warmup_steps(self.program):
            self.average_gradients(training)

    @torch.no_grad()
    def after_update(self, training):
        program = self.program
        skipped = program.scaler == "all_overflow" and training.step == OVERFLOW_STEP
        if skipped and self.reading == "a skipped step does not count":
            return
        steps = self.steps[training.turn] = self.steps[training.turn] + 1
        if steps <= warmup_steps(program) or steps % program.period:
            return
        resting = set(training.resting_parameters())
        named = {n: p for n, p in training.net.named_parameters() if p not in resting}
        self.combine(list(named.values()), lambda stack: stack.mean(0))
        for name, parameter in named.items() if program.method == "diloco" else ():
            self.outer_step(name, parameter)

    def outer_step(self, name, parameter):
        """A frozen parameter makes one only if it has changed since the last."""
        momentum, change = outer_momentum(self.program), self.common[name] - parameter
        if parameter.requires_grad or change.any():
            self.velocity[name] = momentum * self.velocity.get(name, 0) + change
            parameter.copy_(self.common[name] - 0.7 * (change + momentum * self.velocity[name]))
        else:
            self.velocity[name] = 0
        self.common[name] = parameter.detach().clone()

    def before_evaluation(self, training):
        if averages_before_evaluation(training):
            self.finish(training)

    def finish(self, training):
        self.combine([*training.net.parameters(), *training.net.buffers()], lambda s: s.mean(0))

    def state_dict(self, training):
        return self.steps, self.common, self.velocity

    def load_state_dict(self, training, state):
        self.steps, self.common, self.velocity = state


REFERENCES = {
    "backend": Ddp,
    "compress": Ddp,
    "overlap": Ddp,
    "fsdp": Fsdp,
    "sync": Sync,
    "server": Server,
    "horovod": Horovod,
    "launcher": Ddp,
    "lossy": Ddp,
    "auto": Ddp,
}


def reference_of(program):
    if program.is_fsdp1:
        return Fsdp1
    return Fsdp if program.is_fsdp else REFERENCES[program.entry]
