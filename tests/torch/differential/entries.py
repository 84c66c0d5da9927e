"""The lines that a user adds to a program for each entry point of Tersum."""

import contextlib
import functools
import os
from unittest import mock

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
from launching import count_only_bytes
from tersum.torch import _launcher, _votes

from . import references
from .optimizers import inner
from .program import SIGN


def _one_or_all(optimizers):
    return optimizers[0] if len(optimizers) == 1 else list(optimizers)


@functools.cache
def _group_with(backend, *settings):
    """Tersum reads its variables once for each process group."""
    return dist.new_group(backend=backend)


@contextlib.contextmanager
def _with_variables(entry, variables):
    """The context of a whole program."""
    program, variables = entry.program, {name: one for name, one in variables.items() if one}
    if program.weights:  # only between hosts do weights travel by their changes
        variables["TERSUM_HOST_ID"] = "ab"[entry.rank % 2]
    if program.accumulation:  # Each data-parallel group spans hosts, and some share one.
        variables["TERSUM_HOST_ID"] = "abba"[entry.rank]
    if program.mesh:  # or most vectors would be too short to be compressed
        variables["TERSUM_COMPRESS_MIN_BYTES"] = "1"
    with mock.patch.dict(os.environ, variables):
        if variables:
            compressor = variables.get("TERSUM_COMPRESSOR")
            settings = compressor, program.weights, program.mesh, bool(program.accumulation)
            entry.group = _group_with(program.group, *settings)
        yield


class Compressed:
    """compress(), for DDP and fully_shard(). Without a compressor the backend works alone."""

    is_closed = False

    def process(self):
        return _with_variables(self, {})

    def connect_teacher(self, training):
        if self.program.compressor is not None:
            tt.compress(training.teacher, "none", weights=self.program.weights or "")

    def connect(self, training):
        program, hints = self.program, {}
        if program.compressor is None or self.is_closed:
            return
        if program.hints or program.compressor == SIGN:
            hints["optimizer"] = _one_or_all(training.optimizers)
        if training.scaler and (program.hints or "+ef" in program.compressor):
            hints["scaler"] = training.scaler
        if program.weights:
            hints["weights"] = program.weights
        if program.accumulation:
            hints["accumulation"] = program.accumulation
        self.reducer = tt.compress(training.model, program.compressor, **hints)

    def close(self, training):
        self.reducer.close()
        self.is_closed = True

    def state_dict(self, training):
        if self.program.compressor is None or self.is_closed:
            return None
        return tt.state_dict(training.model, all_ranks=self.program.all_ranks_state)

    def load_state_dict(self, training, state):
        if state is not None:
            tt.load_state_dict(training.model, state)


class Ddp(Compressed, references.Ddp):
    pass


class Fsdp(Compressed, references.Fsdp):
    def after_update(self, training):
        if not self.program.weights or self.is_closed:
            return
        (deltas,) = self.reducer._source._deltas.values()
        if self.program.failed_gather and training.step == 1:
            output = torch.ones(self.program.ranks, 64, device=self.device)
            with pytest.raises(dist.DistBackendError, match="the keys differ"):
                deltas.all_gather("last" if self.rank else "root", output, output[self.rank]).wait()


class Overlap(Ddp):
    def attach(self, training):
        if self.is_closed:
            return
        for i in range(len(training.optimizers) if self.program.overlap_all else 1):
            training.optimizers[i] = tt.overlap(training.optimizers[i], training.model)


class Lossy(Compressed):
    """The call that must give the launcher's bits."""

    carries_state = False  # as under the launcher
    options = {}

    def connect(self, training):
        optimizer = _one_or_all(training.optimizers)
        options = {"weights": self.program.weights or ""} if self.program.sharded else {}
        options.update(self.options, optimizer=optimizer)
        options["accumulation"] = self.program.accumulation or ""
        tt.compress(training.model, self.program.compressor, **options)

    def attach(self, training):
        if self.program.overlapped:
            training.optimizers = [tt.overlap(one, training.model) for one in training.optimizers]


class LossyDdp(Lossy, references.Ddp):
    def state_dict(self, training):
        # With other layers in the first step, loading adds residuals up. The optimizer's state has
        # them scaled for clipping before that, and the reducer's after it, which rounds otherwise.
        if self.program.branch and self.program.clip and not self.program.lean:
            return None
        return super().state_dict(training)


class LossyFsdp(Lossy, references.Fsdp):
    pass


class Launched:
    """No line at all: the program runs under the launcher."""

    def variables(self):
        overlap = str(int(self.program.overlapped))
        return {
            "TERSUM_COMPRESSOR": self.program.compressor,
            "TERSUM_TORCH_OVERLAP": overlap,
            "TERSUM_TORCH_WEIGHTS": self.program.weights,
            "TERSUM_TORCH_ACCUMULATION": self.program.accumulation,
        }

    @contextlib.contextmanager
    def process(self):
        with _with_variables(self, self.variables()):
            _launcher.install()
            try:
                yield
            finally:
                tt.unpatch()

    def finish(self, training):
        if self.program.compressor not in (None, "none"):
            assert tt.statistics(training.model)["steps"] > 0, "the launcher has left the model"
        if self.program.teacher:
            assert tt.statistics(training.teacher)["dense_bytes"] > 0, "it has left the teacher"


class LaunchedDdp(Launched, references.Ddp):
    pass


class LaunchedFsdp(Launched, references.Fsdp):
    pass


class Auto:
    """No line at all, and no variable but TERSUM_AUTO and those that emulate a cluster."""

    @contextlib.contextmanager
    def process(self):
        program, variables = self.program, {"TERSUM_AUTO": "none"}
        if program.hosts:
            variables["TERSUM_HOST_ID"] = program.hosts[self.rank]
            variables["TERSUM_EMULATE"] = program.link or ""
        with mock.patch.dict(os.environ, variables), count_only_bytes():
            cluster = program.hosts, program.link, program.sides
            self.group = _group_with(program.group, "auto", *cluster)
            _launcher.install()
            try:
                yield
            finally:
                tt.unpatch()

    def finish(self, training):
        assert not _votes.has_withdrawn(), "an error of Tersum's has left the job alone"
        try:
            self.is_taken = tt.statistics(training.wrapped)["dense_bytes"] > 0
        except ValueError:
            self.is_taken = False


class AutoDdp(Auto, references.Ddp):
    pass


class AutoFsdp(Auto, references.Fsdp):
    pass


class AutoFsdp1(Auto, references.Fsdp1):
    pass


def _method(program):
    method = program.method
    if method != "bsp":
        method += f":steps={program.period}"
    if program.method == "postlocal":
        method += f",warmup={references.warmup_steps(program)}"
    if program.method == "diloco" and not references.outer_momentum(program):
        method += ",outer=sgd,rate=0.7"
    return f"{method}|{program.compressor}" if program.compressor else method


class Sync(references.Entry):
    def attach(self, training):
        method = _method(self.program)
        self.sync = tt.sync(training.model, _one_or_all(training.optimizers), method, self.group)

    def before_evaluation(self, training):
        if references.averages_before_evaluation(training):
            self.sync.average()

    def finish(self, training):
        self.sync.average()

    def state_dict(self, training):
        return self.sync.state_dict()

    def load_state_dict(self, training, state):
        self.sync.load_state_dict(state)


class SyncInDdp(Sync, references.Ddp):
    has_fixed_parameters = False  # DDP exchanges nothing


class _Served:
    """What parameter_server() returns, with the part of an optimizer that the loop uses."""

    def __init__(self, served, rate):
        self.served, self.zero_grad = served, served.zero_grad
        self.defaults, self.param_groups = {"lr": rate}, [{"lr": rate}]

    def step(self):
        self.served.step(self.param_groups[0]["lr"] / self.defaults["lr"])

    def add_param_group(self, _):
        """The servers train whatever the model has."""


class Server(references.Entry):
    def distribute(self, optimizer, training):
        given = optimizer.defaults
        if "betas" in given:
            spec = f"adam:epsilon={given['eps']}"
        else:
            spec = f"sgd:momentum={given['momentum']}"
        spec += f",lr={given['lr']},decay={given['weight_decay']}"
        compressors = self.program.compressor and {
            name: self.program.compressor for name, _ in training.model.named_parameters()
        }
        served = tt.parameter_server(training.model, spec, compressors=compressors)
        return _Served(served, given["lr"])

    def finish(self, training):
        training.optimizers[0].served.close()


class Horovod(references.Entry):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        import tersum.horovod.torch as hvd

        hvd.init()
        self.hvd = hvd

    def distribute(self, optimizer, training):
        compression, spec = self.hvd.Compression, self.program.compressor
        return self.hvd.DistributedOptimizer(
            optimizer,
            training.model.named_parameters(),
            compression=compression.spec(spec) if spec else compression.none,
            backward_passes_per_step=self.program.passes,
            groups=self.program.horovod_groups,
        )

    def connect(self, training):
        self.hvd.broadcast_parameters(training.model.state_dict(), root_rank=0)

    def after_backward(self, training):
        if self.program.synchronize:
            for optimizer in training.optimizers:
                inner(optimizer).synchronize()

    def stepping(self, optimizer):
        return (
            optimizer.skip_synchronize() if self.program.synchronize else contextlib.nullcontext()
        )

    def mean(self, tensor):
        return self.hvd.allreduce(tensor, name="loss")

    def finish(self, training):
        if self.program.uneven:
            self.hvd.join()
            self.connect(training)


def _launched(program, *arguments):
    return (LaunchedFsdp if program.sharded else LaunchedDdp)(program, *arguments)


def _lossy(program, *arguments):
    return (LossyFsdp if program.sharded else LossyDdp)(program, *arguments)


def _auto(program, *arguments):
    return {None: AutoDdp, 1: AutoFsdp1, 2: AutoFsdp}[program.fsdp](program, *arguments)


def _synced(program, *arguments):
    kind = {None: Sync, "ddp": SyncInDdp}[program.sync_in]
    return kind(program, *arguments)


PRODUCTS = {
    "backend": Ddp,
    "compress": Ddp,
    "overlap": Overlap,
    "fsdp": Fsdp,
    "sync": _synced,
    "server": Server,
    "horovod": Horovod,
    "launcher": _launched,
    "lossy": _lossy,  # beside the launcher
    "auto": _auto,
}
