"""A training program as a set of habits, drawn from a seed.

Rules here only keep out what plain PyTorch rejects, and what has no single right result.
"""

from __future__ import annotations

import dataclasses
import random

from .fit_auto import fit_auto, fit_reloading

ENTRIES = (
    "backend",
    "compress",
    "fsdp",
    "overlap",
    "sync",
    "server",
    "horovod",
    "launcher",
    "lossy",
    "auto",
)
LAUNCHED = ("launcher", "lossy", "auto")
SIGN = "sign+ef"  # lossless on the model that it gets, and takes the momentum of SGD over
LEAN = "preset:lean"
TOP_ALL = "topk:ratio=1+ef"


def habit(default, chance=0.0, *others):
    """A field that has one of the other values with that chance."""
    return dataclasses.field(default=default, metadata={"chance": chance, "others": others})


@dataclasses.dataclass
class Program:
    seed: int
    entry: str
    ranks: int = habit(2, 0.2, 3)
    steps: int = habit(4, 0.5, 5, 6)
    # How Tersum is called
    group: str = habit("gloo", 0.2, "tersum")
    compressor: str | None = habit("none", 0.45, SIGN, SIGN, SIGN, TOP_ALL, TOP_ALL, None)
    hints: bool = habit(True, 0.3, False)  # compress() is given the optimizer and the scaler
    overlap_all: bool = habit(True, 0.4, False)  # or only the first optimizer
    method: str = habit("bsp", 0.6, "local", "local", "postlocal", "diloco", "diloco")
    period: int = habit(2, 0.5, 1, 3)
    synchronize: bool = habit(False, 0.4, True)  # Horovod's call before gradients are read
    horovod_groups: int | None = habit(None, 0.15, 1, 2)
    # The model
    own_seeds: bool = habit(False, 0.5, True)  # ranks begin with different weights and buffers
    holder: bool = habit(False, 0.12, True)  # a framework's module around the model
    tied: bool = habit(False, 0.12, True)
    odd: str | None = habit(None, 0.25, "empty", "complex", "scalar", "strided")
    embedding: str | None = habit(None, 0.15, "sparse", "sparse", "sparse_adam", "dense")
    convolution: str | None = habit(None, 0.15, "channels_last", "channels_last", "contiguous")
    buffers: str | None = habit(None, 0.2, "batch_norm", "projection")
    last_dtype: str | None = habit(None, 0.1, "float64", "bfloat16")
    branch: str | None = habit(None, 0.22, "never", "vanishes", "appears", "by_step", "by_rank")
    checkpoint: str | None = habit(None, 0.15, "reentrant", "non_reentrant")
    # DDP and FSDP
    graph: str | None = habit(None, 0.2, "find_unused", "static")
    bucket_views: bool = habit(False, 0.3, True)
    small_buckets: bool = habit(False, 0.4, True)
    broadcast_buffers: bool = habit(True, 0.2, False)
    reshard: bool = habit(True, 0.3, False)
    # The optimizer
    optimizer: str = habit(
        "momentum", 0.65, "sgd", "nesterov", "adamw", "adamw", "adam", "rmsprop", "muon", "coupled"
    )
    lbfgs: bool = habit(False, 0.02, True)
    split: str | None = habit(None, 0.3, "groups", "two_optimizers")
    decay: bool = habit(False, 0.4, True)
    foreach: bool = habit(False, 0.2, True)
    wrapper: str | None = habit(None, 0.18, "accumulating", "accumulating", "zero")
    schedule: str | None = habit(None, 0.4, "one_cycle", "cosine", "by_hand")
    schedule_first: bool = habit(False, 0.5, True)  # it is made before Tersum is called
    step_hook: bool = habit(False, 0.15, True)
    # A step
    closure: bool = habit(False, 0.12, True)
    zero_grad: str = habit("before", 0.5, "after", "model", "to_zero")
    passes: int = habit(1, 0.3, 2, 2, 3)
    no_sync: bool = habit(True, 0.4, False)
    clip: str | None = habit(None, 0.25, "norm", "norm", "value")
    autocast: str | None = habit(None, 0.15, "bfloat16", "float16")
    scaler: str | None = habit(None, 0.15, "finite", "one_overflows", "all_overflow")
    reads: str | None = habit(None, 0.25, "gradient_norm", "weight_average", "mean_loss")
    # Events, and the steps before which they happen
    change: str | None = habit(
        None, 0.35, "freeze", "thaw", "unfreeze", "frozen", "add", "new_optimizer"
    )
    change_at: int = habit(2, 0.6, 1, 3)
    restore: str | None = habit(None, 0.25, "weights", "resume")
    restore_at: int = habit(2, 0.7, 0, 1, 3)
    all_ranks_state: bool = habit(False, 0.4, True)
    evaluate: str | None = habit(None, 0.2, "no_grad", "inference_mode")
    uneven: str | None = habit(None, 0.07, "initial_size", "current_size")
    # What frameworks and longer scripts do
    toggled: bool = habit(False, 0.1, True)  # optimizers take turns, and the others' layers freeze
    flags: str | None = habit(None, 0.15, "by_hand", "manual_backward")  # those of DDP
    compiled: str | None = habit(None, 0.015, "always", "later")  # optimizer.step()
    closes_at: int | None = habit(None, 0.1, 1, 2, 3)  # what compress() has returned
    # Detours, which must leave no trace in the training
    range_test: str | None = habit(None, 0.1, "first", "first", "later")
    swap: str | None = habit(None, 0.15, "copied", "loaded", "loaded", "copied_and_loaded")
    swaps_alone: bool = habit(False, 0.4, True)
    alone: str | None = habit(None, 0.2, "module", "backward", "wrapper", "wrapper_with_grad")
    alone_at: int = habit(2, 0.5, 0)
    earlier_model: str | None = habit(None, 0.08, "freed", "kept", "freed_by_one")
    # The launcher
    sharded: bool = habit(False, 0.25, True)  # fully_shard() in place of DDP
    overlapped: bool = habit(False, 0.2, True)
    sync_in: str | None = habit(None, 0.4, "ddp")  # sync() of a model in DDP
    lossy: str = habit("topk:ratio=0.1+ef", 0.6, "preset:small", "preset:tiny", "qint:bits=3+ef")
    detours_in: str = habit("launcher", 0.5, "compress")  # the other of the two runs makes none
    spike: bool = habit(False, 0.35, True)  # one step's gradient is far too long, and is clipped
    # Sharded weights
    weights: str | None = habit(None, 0.6, "delta")
    edit: str | None = habit(None, 0.6, "data", "merged", "generation", "specials")
    failed_gather: bool = habit(False, 0.3, True)  # ranks disagree about one, and go on
    # A second dimension of the mesh, and a second model
    mesh: str | None = habit(None, 0.1, "tensor", "tensor", "by_hand", "hybrid")
    teacher: str | None = habit(None, 0.15, "frozen", "no_grad", "in_the_graph", "moving")
    lean: bool = habit(False, 0.3, True)  # preset:lean in place of `lossy`
    accumulation: str | None = habit(None, 0.4, "local", "local", "local:share=gpu")
    # Only under TERSUM_AUTO: the cluster, and FSDP's version
    hosts: str | None = habit(None, 0.9, "abab", "abab", "abab", "abcd", "aabb")  # of the ranks
    link: str | None = habit("20mbit", 0.1, None)  # between them
    fsdp: int | None = habit(None, 0.55, 2, 2, 1)
    # What becomes of .grad between micro-batches, and whether Accelerate says that more follow
    between: str | None = habit(
        None, 0.5, "read", "read", "scale", "clip", "move", "move_and_zero", "clear", "zero"
    )
    accelerate: bool = habit(False, 0.6, True)
    # Passes that only some ranks run
    lone: str | None = habit(None, 0.35, "no_grad", "with_grad", "backward")
    lone_at: int = habit(0, 0.5, 1, 2, 3)
    lone_replica: bool = habit(False, 0.25, True)  # one of HSDP, in place of one rank
    uneven_passes: bool = habit(False, 0.15, True)  # ranks have other numbers of micro-batches
    # The program's communication hook
    hook: str | None = habit(None, 0.3, "own", "own", "pytorch")
    hook_at: int = habit(0, 0.6, 1, 2, 3)
    hook_form: str | None = habit(None, 0.6, "fp16", "wrapped", "wrapped", "subgroup")  # under DDP
    # Habits of programs that Tersum must not disturb while it looks
    compiled_model: str | None = habit(None, 0.12, "inside", "outside", "blocks", "step")
    lookahead: bool = habit(False, 0.15, True)  # a wrapper without Optimizer.__init__()
    iterators: bool = habit(False, 0.25, True)  # as arguments of backward() and of clipping
    mixed: str | None = habit(None, 0.3, "param_dtype", "reduce_dtype")  # FSDP's precision
    second_group: bool = habit(
        False, 0.1, True
    )  # An earlier model has a group, which is destroyed.
    # What the ranks do not share, and what changes in the middle of a run
    extra_work: str | None = habit(None, 0.3, "log", "probe", "save")  # of one rank
    collections: str | None = habit(None, 0.5, "never_and_always", "in_turns")
    dropped: str | None = habit(None, 0.35, "scored", "scored", "unfinished", "reshaped")
    wrapped_again: bool = habit(False, 0.15, True)  # DDP, before step 2
    reloaded: str | None = habit(None, 0.3, "own", "broadcast", "one_rank")  # the optimizers
    head_first: bool = habit(False, 0.2, True)  # The other layers are unfrozen later.
    first: str | None = habit(None, 0.3, "scores", "generates")
    uneven_hosts: str | None = habit(None, 0.15, "abbb", "aaba")

    def reset(self, *names):
        for name in names:
            setattr(self, name, _DEFAULTS[name])

    def avoid(self, name, *values):
        if getattr(self, name) in values:
            self.reset(name)

    def habits(self):
        """Those that differ from the plainest program."""
        return {k: getattr(self, k) for k, v in _DEFAULTS.items() if getattr(self, k) != v}

    def without_detours(self):
        program = dataclasses.replace(self)
        program.reset("alone", "earlier_model")
        if (self.swap, self.change) != ("copied_and_loaded", "new_optimizer"):  # that is a rollback
            program.reset("swap")
        # Else a new model differs in PyTorch; or its first pass shows other layers, and so gives
        # the exchange another plan.
        has_one_plan = self.branch in (None, "never")
        if not self.buffers and self.zero_grad != "to_zero" and has_one_plan:
            program.avoid("restore", "resume")
        if has_one_plan or self.restore != "resume":  # the first pass may be the range test's
            program.reset("range_test")
        return program

    @property
    def sides(self):
        """The ranks that have the same data. Each side has a data-parallel group."""
        return 2 if self.mesh in ("tensor", "by_hand") else 1

    @property
    def processes(self):
        return self.ranks * self.sides

    @property
    def split_layers(self):
        """Those whose weights differ between the sides."""
        if self.mesh == "by_hand":
            return ["own"]
        return [] if self.sides == 1 else ["last"] if self.tied else ["last", "first"]

    @property
    def is_fsdp(self):
        return self.entry == "fsdp" or self.sharded

    @property
    def is_fsdp1(self):
        return self.fsdp == 1

    @property
    def is_ddp(self):
        """Whether DDP averages the gradients in plain PyTorch."""
        return self.entry in ("backend", "compress", "overlap", *LAUNCHED) and not self.sharded

    @property
    def sparse(self):
        return self.embedding in ("sparse", "sparse_adam")

    @property
    def same_arithmetic(self):
        """Whether Tersum must round as the reference does: the mean of two numbers is unique."""
        return (
            self.ranks == 2
            and self.compressor != SIGN
            and self.entry != "server"
            and not self.compiled
            and self.method == "bsp"
            and not self.sparse  # rows that occur twice are added in any order
            and (self.passes == 1 or self.no_sync)
            and not self.accumulation
        )

    @property
    def has_16_bits(self):
        is_cast = self.autocast or self.mixed or self.last_dtype == "bfloat16"
        return bool(is_cast or self.optimizer == "muon")


_HABITS = [field for field in dataclasses.fields(Program) if field.metadata]
_DEFAULTS = {field.name: field.default for field in _HABITS}
_DDP_OPTIONS = ("graph", "bucket_views", "small_buckets", "broadcast_buffers")


def _fit_entry(p):
    """Drops the habits that the entry point has no counterpart of."""
    if p.entry not in LAUNCHED:
        p.reset("sharded", "overlapped")
    if not p.is_ddp:
        p.reset(*_DDP_OPTIONS, "lbfgs")
        p.avoid("wrapper", "zero")
    if p.entry != "sync":
        p.reset("method", "period", "sync_in")
    if p.entry != "horovod":
        p.reset("synchronize", "horovod_groups")
    if p.entry != "overlap":
        p.reset("overlap_all")
    if not p.is_fsdp:
        p.reset("reshard")
    if p.entry not in ("fsdp", "auto"):
        p.reset("edit")
    if p.entry in ("sync", "server", "horovod"):
        p.reset("mesh", "teacher")
    if p.entry != "lossy":
        p.reset("lean")
    is_launched_beside_teacher = p.entry in LAUNCHED and p.teacher
    if not is_launched_beside_teacher and (p.entry != "fsdp" or p.compressor is None):
        p.reset("weights")
    if not p.weights or p.entry != "fsdp":
        p.reset("failed_gather")
    if p.entry == "compress":
        p.avoid("compressor", None)
    if p.entry == "backend":
        p.compressor = None
        p.reset("hints", "all_ranks_state")
    if p.entry == "backend" or (p.entry, p.compressor) == ("fsdp", None):
        p.group = "tersum"
    if p.entry in ("server", "horovod"):
        p.reset("group")
    if p.entry == "lossy":
        if p.restore == "resume" and p.scaler and p.passes > 1 and not p.no_sync:
            p.avoid("lossy", "preset:small")  # after a skipped step, a resume has other draws
        p.compressor = LEAN if p.lean else p.lossy
        p.clip = "norm" if p.spike else p.clip
        if p.change in ("unfreeze", "add") and p.restore_at == p.change_at:
            p.restore_at -= 1  # it is open whether a checkpoint is for the old wrapper or the new
        p.reset("lbfgs")  # its line search has no meaning with such gradients
    else:
        p.reset("detours_in")
    p.reset("lossy")
    if not p.is_fsdp or p.compressor is None:
        p.reset("accumulation")
    if p.accumulation:
        p.passes = max(p.passes, 2)
    if p.entry in LAUNCHED:
        p.reset("hints")
    if p.entry not in ("compress", "overlap", "fsdp") or p.compressor is None:
        p.reset("closes_at")
    if not (p.is_ddp or p.sync_in):
        p.reset("flags")
    if p.entry in ("sync", "server", "horovod"):
        p.reset("no_sync", "hints", "all_ranks_state")
    if (p.is_fsdp or p.entry == "sync") and p.compressor == SIGN:
        p.compressor = TOP_ALL  # they may code several parameters as one tensor


def _fit_method(p):
    """The same for the ways in which ranks work together without DDP."""
    if p.is_fsdp:
        p.reset("own_seeds", "odd", "uneven", "alone", "swaps_alone", "overlapped")
        p.avoid("embedding", "sparse", "sparse_adam")
        p.avoid("convolution", "channels_last")
        p.avoid("branch", "by_rank")
        p.avoid("change", "add")
        p.avoid("optimizer", "muon", "coupled")
        p.avoid("evaluate", "inference_mode")
    elif p.entry == "sync":
        p.reset("uneven")
        if p.method == "bsp":
            p.reset("period")
        else:
            p.avoid("change", "new_optimizer")  # a new sync() counts its steps anew
        if p.method == "postlocal" and p.range_test:
            p.range_test = (
                "later"  # without the state of sync() it is open whether it warms up again
            )
        if p.method == "diloco" and p.restore == "weights":
            p.restore_at = 0  # later it is open what becomes of the outer momentum
    elif p.entry == "server":  # the servers are the optimizer
        p.optimizer = {"sgd": "sgd", "adamw": "adamw", "adam": "adamw"}.get(p.optimizer, "momentum")
        p.schedule = p.schedule and "by_hand"
        p.reset("own_seeds", "split", "foreach", "wrapper", "step_hook", "closure", "scaler")
        p.reset("uneven", "schedule_first", "toggled", "compiled", "range_test")
        p.avoid("embedding", "sparse_adam")
        p.avoid("zero_grad", "to_zero")
        p.avoid("change", "new_optimizer")
        p.avoid("restore", "resume")
    elif p.entry == "horovod":
        p.reset("schedule_first")  # DistributedOptimizer() makes a new optimizer
        p.uneven = p.uneven and "initial_size"
        p.avoid("alone", "backward")  # in Horovod each backward pass is a collective call
        if p.sparse:
            p.reset("horovod_groups")


def _fit_mesh(p):
    """Sides must not depend on each other's gradients, and a teacher's passes are collective."""
    if p.teacher:
        p.reset("uneven")
    if p.mesh and not p.is_fsdp:
        p.mesh = "by_hand"  # DDP hides the parameters of tensor parallelism from the program
    if p.mesh:
        p.ranks = 4 if p.mesh == "hybrid" else 2
        p.reset("failed_gather")
    if p.sides > 1:
        p.reset("lbfgs")
        p.avoid("clip", "norm")
        p.avoid("optimizer", "coupled")
    if p.mesh == "by_hand" and p.is_fsdp and "+ef" in (p.compressor or ""):  # That is refused.
        p.lean = p.entry == "lossy"
        p.compressor = LEAN if p.lean else "none"
    if p.mesh == "tensor":  # PyTorch cannot mix meshes in one operation
        p.reset("foreach", "scaler", "compiled", "edit")


def _fit_frameworks(p):
    """What PyTorch asks of toggled optimizers, compiled steps, DDP's flags and detours."""
    if p.toggled:
        p.split = "two_optimizers"
        p.reset("change", "lbfgs", "uneven")
        if p.is_ddp:
            p.avoid("embedding", "sparse", "sparse_adam")  # DDP wants their gradient in each pass
        p.avoid("wrapper", "zero")
    if p.compiled:
        p.reset("closure", "scaler", "lbfgs", "step_hook")
        p.avoid("wrapper", "zero")
    if p.range_test:
        p.avoid("wrapper", "zero")  # only one rank has its state
    if p.range_test or p.flags or p.alone:
        p.reset("uneven")
    if p.flags == "manual_backward" or p.alone not in (None, "module"):
        p.avoid("graph", "static")  # it counts the passes
    if p.alone in ("wrapper", "wrapper_with_grad") and p.is_ddp and p.buffers:
        p.broadcast_buffers = False
    is_wrapped_anew = (p.restore, p.restore_at) == ("resume", 1) or (
        p.change in ("unfreeze", "add") and p.change_at == 1
    )
    if p.alone == "wrapper_with_grad" and p.is_ddp and p.passes > 1 and p.no_sync:
        p.alone = "wrapper"  # DDP would exchange the next pass of that rank, in spite of no_sync()
    if p.alone == "wrapper_with_grad" and is_wrapped_anew:
        p.alone_at = 0  # in its second pass DDP makes new buckets, with all ranks
    if not p.alone:
        p.reset("alone_at")
    if not p.swap:
        p.reset("swaps_alone")


def _fit_pytorch(p):
    """Drops the habits that PyTorch does not allow together."""
    if p.compressor == SIGN:
        p.reset("embedding", "convolution", "last_dtype")
        p.avoid("odd", "complex")
        p.avoid("buffers", "batch_norm")
    if p.lbfgs and p.same_arithmetic:
        p.closure = True
        p.reset("optimizer", "split", "wrapper", "schedule", "scaler", "last_dtype", "odd")
        p.reset("convolution", "change", "uneven", "reads", "clip", "decay", "foreach")
    else:
        p.reset("lbfgs")
    if p.optimizer == "muon":
        p.split = "two_optimizers"
    if p.closure:
        p.reset("scaler")
        p.avoid("wrapper", "accumulating")
    if p.odd == "complex":
        p.reset("scaler")
        p.avoid("clip", "value")
    if p.odd == "empty":
        p.avoid("wrapper", "zero")
    if p.last_dtype:
        p.reset("autocast", "scaler")
        p.avoid("wrapper", "zero")
    if not p.same_arithmetic:
        p.avoid("last_dtype", "bfloat16")  # one rounding of such a weight is as large as a step
    if p.wrapper == "zero":
        p.reset("split", "uneven", "scaler")
        p.avoid("optimizer", "muon", "coupled")
        p.avoid("restore", "resume")
        p.avoid("change", "add")
    if p.change == "add":
        p.schedule = p.schedule and "by_hand"
    if p.uneven:  # whatever all ranks must do together
        p.reset("evaluate", "restore", "change")
        p.closes_at = p.closes_at and min(p.closes_at, p.steps - 3)
        p.avoid("reads", "mean_loss")
        p.avoid("graph", "static")
    if p.is_ddp:
        if p.toggled or p.change in ("freeze", "thaw") or p.branch not in (None, "never"):
            p.graph = "find_unused"
        elif p.branch and not p.graph:
            p.graph = "find_unused"
        if p.graph == "static" and (p.passes > 1 or p.sparse):
            p.graph = "find_unused"
        if p.sparse:
            p.reset("bucket_views")
    if p.checkpoint == "reentrant" and (p.tied or p.graph == "find_unused"):
        p.checkpoint = "non_reentrant"
    if p.clip != "norm" or p.autocast == "float16":
        p.reset("spike")
    if p.passes == 1:
        p.reset("no_sync")
    if p.change in (None, "frozen"):
        p.reset("change_at")
    if not p.restore:
        p.reset("restore_at")
    if p.restore != "resume":
        p.reset("all_ranks_state")


def compose(seed, entry, device="cpu", without=(), given=None):
    """The program of a seed, as far as the entry point allows it.

    without: habits to leave out, as "clip" or "optimizer=muon".
    given: values of habits, in place of those that are drawn."""
    generator = random.Random(seed)
    program = Program(seed, entry)
    for field in _HABITS:
        drawn, which = generator.random(), generator.random()
        others = field.metadata["others"]
        value = others[int(which * len(others))]
        left_out = field.name in without or f"{field.name}={value}" in without
        if drawn < field.metadata["chance"] and not left_out:
            setattr(program, field.name, value)
    program = dataclasses.replace(program, **given or {})
    if device != "cpu":
        program.reset("mesh", "teacher")
        program.reset("lbfgs")  # both need the reference's bits
        program.avoid("last_dtype", "bfloat16")
    fit_auto(program, device)
    for fit in _fit_entry, _fit_method, _fit_mesh, _fit_frameworks, _fit_pytorch:
        fit(program)
    fit_reloading(program)
    if device == "simgpu" and (entry != "sync" or program.sync_in):
        program.group = "tersum"  # DDP and FSDP use the group themselves, and Gloo lacks the device
    if device != "cpu" and entry == "auto":  # NCCL itself would need a GPU for each rank
        program.group = "simnccl" if device == "simgpu" else "tersum"
    return program
