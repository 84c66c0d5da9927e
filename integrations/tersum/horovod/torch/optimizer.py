"""DistributedOptimizer: an optimizer that steps with the gradients of all ranks."""

import collections
import contextlib
import warnings
import weakref

import numpy as np
import torch

from tersum import _patches, _torch_private
from tersum._tensors import as_real, digest_of_replica, store
from tersum._unused import is_lossy, note_exchange, warn_of_auto, watch

from .. import _job
from .._compression import is_overruled
from .._host.replicas import Replicas
from .._host.sources import Source
from ..common.exceptions import HorovodInternalError
from . import _checkpoints
from ._gradients import Options
from ._plan import REMEDY
from ._reducer import Reducer
from .compression import Compression, Spec
from .mpi_ops import Adasum, Average, Sum, allreduce, allreduce_async_, global_process_set, size, synchronize


class _Distributed:
    """What all distributed optimizers are, besides the class of the user's."""

    def _prepare(self, named_parameters, backward_passes_per_step):
        parameters = [parameter for group in self.param_groups for parameter in group["params"]]
        if named_parameters is None:
            named_parameters = [(f"allreduce.noname.{i}.{j}", parameter) for i, group in enumerate(self.param_groups)
                                for j, parameter in enumerate(group["params"])]
        named_parameters = list(named_parameters)
        if any(not isinstance(entry, tuple) for entry in named_parameters):
            raise ValueError("named_parameters is a list of pairs (name, parameter), as model.named_parameters() gives it")
        counts = collections.Counter(name for name, _ in named_parameters)
        twice = [name for name, count in counts.items() if count > 1]
        if twice:
            raise ValueError(f"named_parameters has names more than once: {', '.join(twice)}")
        self._parameter_names = {parameter: name for name, parameter in named_parameters}
        unnamed = sum(parameter not in self._parameter_names for parameter in parameters)
        if unnamed:
            raise ValueError(f"named_parameters lacks {unnamed} of the optimizer's {len(parameters)} parameters")
        self.backward_passes_per_step = backward_passes_per_step

    def set_backward_passes_per_step(self, passes):
        """From the next step on, so many backward passes add up before gradients are combined."""
        self.backward_passes_per_step = passes

    def local_step(self, closure=None, *arguments, **options):
        """The step of the optimizer that this one was made of: with this rank's gradients as they are."""
        _torch_private.mark_stepped(self._made_of)
        return super().step(closure, *arguments, **options)


class _DistributedOptimizer(_Distributed):
    """Combines each gradient as soon as the backward pass has it."""

    def _begin(self, named_parameters, compression, backward_passes_per_step, op, predivide, groups, sparse_as_dense,
               process_set):
        self._prepare(named_parameters, backward_passes_per_step)
        self.process_set = process_set
        self._told_to_synchronize = self._skips = False
        options = Options(compression, sparse_as_dense, op, 1.0, process_set, False)
        self._reducer = Reducer(self, self._parameter_names, options, predivide)
        self._reducer.group_of.update(self._form_groups(groups))
        if self._reducer.plan.is_spec:
            _checkpoints.follow_distributed_checkpoints()

    def add_param_group(self, param_group):
        super().add_param_group(param_group)
        if self._reducer.step is None:  # or else the next step finds them
            self._reducer.adopt(take_over=False)

    def _form_groups(self, groups):
        """By parameter: the tuple of those that travel with it."""
        parameters = [parameter for parameter in self._reducer.hooks if parameter.requires_grad]
        lists = []
        if isinstance(groups, list):
            lists = groups
            members = [parameter for group in groups for parameter in group]
            if any(not isinstance(parameter, torch.Tensor) for parameter in members):
                raise ValueError("groups is a number or a list of lists of parameters")
            if len(set(members)) < len(members):
                raise ValueError("groups has a parameter more than once")
        elif groups:
            if groups < 0:
                raise ValueError(f"groups is {groups}: it cannot be negative")
            length, longer = divmod(len(parameters), groups)
            ends = [i * length + min(i, longer) for i in range(groups + 1)]
            lists = [parameters[begin:end] for begin, end in zip(ends, ends[1:])]
        result, trained = {}, set(parameters)
        for group in lists:
            group = tuple(parameter for parameter in group if parameter in trained)
            result.update(dict.fromkeys(group, group))
        return result

    # ---- what users call ----

    def synchronize(self):
        """Waits until the gradients are those of all ranks. There is no need for it: step() does so, and whatever reads a
        gradient before."""
        self._reducer.complete()
        self._reducer.stand_ins.remove_all()
        self._told_to_synchronize = True

    @contextlib.contextmanager
    def skip_synchronize(self):
        """For a step() after synchronize()."""
        self._skips = True
        try:
            yield
        finally:
            self._skips = False

    @_patches.uncompiled  # Dynamo cannot follow gradients that wait for other ranks
    def step(self, closure=None, *arguments, **options):
        reducer = self._reducer
        if self._told_to_synchronize and reducer.is_combined and not self._skips:
            warnings.warn("optimizer.step() called without optimizer.skip_synchronize() context after "
                          "optimizer.synchronize(). Gradients are still reduced only once; "
                          "remove synchronize().")
        if reducer.step is not None or not (self._skips or closure):
            reducer.complete()
        if closure is None:
            reducer.raise_failure()
            reducer.compare_replicas()
        reducer.stand_ins.remove_all()
        self._told_to_synchronize = False
        loss = self.local_step(closure and (lambda: self._evaluate(closure)), *arguments, **options)
        reducer.compare_replicas()  # a closure may have had shifted weights
        reducer.note_update()
        return loss

    def _evaluate(self, closure):
        """The closure's loss, when its gradients are those of all ranks."""
        reducer = self._reducer
        loss = closure()
        reducer.complete()
        reducer.stand_ins.remove_all()
        if isinstance(self, torch.optim.LBFGS) and reducer.hooks:  # it decides by the loss how often it calls
            return allreduce(torch.as_tensor(loss).detach(), name="lbfgs.loss", op=reducer.options.op, process_set=self.process_set)
        return loss

    def zero_grad(self, set_to_none=True):
        step = self._reducer.step
        if step is not None and step.job is _job.job():
            raise AssertionError("optimizer.zero_grad() was called after loss.backward() but before optimizer.step() or "
                                 "optimizer.synchronize(): gradients are on their way.")
        self._told_to_synchronize = False
        self._reducer.abandon()
        super().zero_grad(set_to_none)

    def state_dict(self):
        """If the compressor has residuals, it gets them when it is pickled or copied. Any rank may do that alone, at any time."""
        state = super().state_dict()
        _checkpoints.add_entry(state, [self])
        return state

    def load_state_dict(self, state_dict):
        """Gradients that are on their way are forgotten."""
        self._reducer.abandon()
        super().load_state_dict(state_dict)
        loaded = _checkpoints.residuals_in(state_dict, self, self._reducer.plan.rank)
        _checkpoints.drop_from_groups(self)
        self._reducer.note_load(loaded)

    def keep_residuals(self):
        """There is no need for it: residuals go on in the next job of this process, and state_dict() has them."""

    def statistics(self):
        """Counters of this rank: steps, sent_bytes (of all gradients, dense and sparse ones too), dense_bytes (what an
        all-reduce in fp32 would have sent), host_copy_bytes (of gradients that went from a GPU to named calls)."""
        return self._reducer.statistics()


class _AdasumOptimizer(_Distributed):
    """Steps with this rank's gradients, and combines what has changed by Adasum."""

    def _begin(self, named_parameters, compression, backward_passes_per_step):
        self._prepare(named_parameters, backward_passes_per_step)
        self._compression, self._replicas = compression, Replicas(global_process_set, REMEDY)
        self._sources = {}

    def _source_of(self, parameter):
        if parameter not in self._sources:
            self._sources[parameter] = Source(self._parameter_names[parameter], parameter.shape, str(parameter.dtype), True)
        return self._sources[parameter]

    def synchronize(self):
        """Nothing to wait for: step() does all."""

    def skip_synchronize(self):
        raise AssertionError("skip_synchronize() has no meaning with op=hvd.Adasum: step() combines what it has changed")

    @_patches.uncompiled  # Dynamo cannot follow gradients that wait for other ranks
    def step(self, closure=None, *arguments, **options):
        parameters = [parameter for group in self.param_groups for parameter in group["params"] if parameter.requires_grad]
        before = [parameter.detach().clone() for parameter in parameters]
        loss = self.local_step(closure, *arguments, **options)
        with torch.no_grad():
            changes = [parameter - start for parameter, start in zip(parameters, before)]
            for parameter, start in zip(parameters, before):  # if the exchange fails, no rank has moved alone
                parameter.copy_(start)
            sent = collections.deque()
            try:
                for parameter, change in zip(parameters, changes):
                    tensor, context = self._compression.compress(as_real(change))
                    name = self._parameter_names.setdefault(parameter, f"allreduce.noname.added.{len(self._parameter_names)}")
                    sent.append((allreduce_async_(tensor.contiguous(), name=name, op=Adasum), context))
                sources = list(map(self._source_of, parameters))
                are_open = [self._replicas.is_open(source, True) for source in sources]
                is_due = torch.tensor([sum(are_open)], device="cpu")
                sent.append((allreduce_async_(is_due, name="adasum.due", op=Sum), None))
                for change in changes:
                    handle, context = sent.popleft()
                    store(change, self._compression.decompress(synchronize(handle), context))
                if synchronize(sent.popleft()[0]):
                    digests = [is_open and digest_of_replica(one) for one, is_open in zip(parameters, are_open)]
                    self._replicas.check(sources, digests, [np.ndarray] * len(sources), True, "adasum.replicas")
            except HorovodInternalError:
                for handle, _ in sent:  # or the next step would find their names taken
                    with contextlib.suppress(HorovodInternalError):
                        synchronize(handle)
                raise
            for parameter, change in zip(parameters, changes):
                parameter.add_(change)
        return loss


_torch_private.runs_step_hooks(_DistributedOptimizer.step)
_torch_private.runs_step_hooks(_AdasumOptimizer.step)


def _share_what_is_loaded(*optimizers):
    """load_state_dict() gives an optimizer new groups and state. A scheduler or a wrapper may hold the other optimizer."""
    references = [weakref.ref(optimizer) for optimizer in optimizers]

    def share(loaded):
        for other in filter(None, (reference() for reference in references)):
            other.param_groups, other.state = loaded.param_groups, loaded.state
    optimizers[0].register_load_state_dict_post_hook(share)  # they have their hooks in common


def _made_of(optimizer, kind):
    """An optimizer with the state of the user's one, of a class that is both its class and `kind`."""
    own = type(optimizer)
    if isinstance(optimizer, _Distributed):
        own = own.__bases__[1]
    result = object.__new__(type(own.__name__, (kind, own), {"__module__": own.__module__}))
    result.__dict__.update({name: value for name, value in vars(optimizer).items() if name not in ("step", "zero_grad")})
    result._made_of = optimizer
    if "param_groups" in vars(optimizer):  # not a wrapper, which asks the optimizer inside
        _share_what_is_loaded(result, optimizer)
    return result


def DistributedOptimizer(optimizer, named_parameters=None, compression=Compression.none, backward_passes_per_step=1,
                         op=Average, gradient_predivide_factor=1.0, num_groups=0, groups=None, sparse_as_dense=False,
                         process_set=global_process_set):
    """An optimizer like the given one, whose step() uses the gradients of all ranks. They are combined while the backward
    pass is still running. Clipping and GradScaler work as with any optimizer.

    Gradients may be bfloat16, complex or not contiguous. Closures work, and so do schedulers that were made for the
    given optimizer. A parameter that no rank has used in a step gets no gradient in it.

    If all ranks clear reduced gradients without step(), as in a GAN, error feedback undoes that reduction, so none of
    it reaches the weights. In any other loop that does not apply each reduction once by step(), the model goes on
    without error feedback, and says so.

    Its statistics() returns this rank's totals of `steps`, `sent_bytes`, `dense_bytes` and `host_copy_bytes`.
    `dense_bytes` is what an all-reduce in fp32 would have sent. `host_copy_bytes` is the size of the GPU gradients
    that were reduced in host memory, without the copies for the network or for a compressor that has no GPU kernels.
    An optimizer that combines several ranks by Adasum lacks the method.

    named_parameters: usually model.named_parameters().
    compression: Compression.none, .fp16, one of your own, or a compressor of Tersum, as
        Compression.spec("topk:ratio=0.01+ef"). TERSUM_COMPRESSOR takes the place of .none and .fp16.
    backward_passes_per_step: gradients of so many passes are added up first.
    op: Average, Sum or Adasum.
    gradient_predivide_factor: of an average: gradients are divided by it before they are added, and the rest after.
    groups: number of groups of gradients that travel together, or a list of lists of parameters.
    sparse_as_dense: sends sparse gradients as dense ones.
    process_set: the ranks that take part."""
    watch()
    if gradient_predivide_factor != 1.0 and op != Average:
        raise ValueError("gradient_predivide_factor is for op=hvd.Average")
    if num_groups != 0:
        warnings.warn("the argument num_groups is deprecated: use groups", DeprecationWarning, stacklevel=2)
        groups = num_groups if groups is None else groups
    if backward_passes_per_step <= 0:
        raise ValueError(f"backward_passes_per_step is {backward_passes_per_step}: it must be at least 1")
    if op == Adasum and size() > 1:
        if process_set != global_process_set:
            raise NotImplementedError("DistributedOptimizer with op=hvd.Adasum takes all ranks, not a process set")
        result = _made_of(optimizer, _AdasumOptimizer)
        result._begin(named_parameters, compression, backward_passes_per_step)
    else:
        is_asked = is_lossy("TERSUM_COMPRESSOR") or is_lossy("TERSUM_COMPRESSOR_RULES")
        if is_overruled(compression, op) or (is_asked and compression is Compression.none and op in (Average, Sum)):
            compression = Spec("")
        elif compression is Compression.none and op in (Average, Sum):
            warn_of_auto(_job.job().sets[0].communicator)
        if isinstance(compression, Spec):  # also on a rank that sends nothing, as outside the process set
            note_exchange(compression.text, None)
        result = _made_of(optimizer, _DistributedOptimizer)
        result._begin(named_parameters, compression, backward_passes_per_step, op, gradient_predivide_factor, groups,
                      sparse_as_dense, process_set)
    return result
