"""Fits the habits that only the entry `auto` has. It comes before the rules of program.py.

As there, rules only keep out what plain PyTorch rejects, and what has no single right result.
"""

HABITS = ("hosts", "link", "fsdp", "between", "accelerate", "lone", "lone_at", "lone_replica")
HABITS += ("uneven_passes", "hook", "hook_at", "hook_form", "compiled_model", "lookahead")
HABITS += ("iterators", "mixed", "second_group", "extra_work", "collections", "dropped")
HABITS += ("wrapped_again", "head_first", "first", "uneven_hosts")


def _fit_fsdp1(p):
    """Only its wrapper can run the model or load weights, and its parameters are flat pieces."""
    p.reset("swap", "edit")
    p.avoid("restore", "weights")
    p.avoid("mesh", "tensor", "by_hand")
    if p.scaler:  # each optimizer needs a gradient on each rank
        p.reset("split", "toggled")
    if p.mesh:
        p.reset("hook")
    if p.clip == "norm" or p.between == "clip":  # it takes norms in float32
        p.avoid("last_dtype", "float64")
    if p.between == "move" and p.no_sync:  # a whole gradient cannot be assigned to a piece
        p.between = "move_and_zero"
    if p.lone:  # a replica whose weights stay gathered would keep its old gradients
        p.zero_grad = "after"


def _fit_lone_pass(p):
    # FSDP1 cannot run while its weights are summoned.
    p.lone_replica = bool(p.lone and p.sharded and (p.lone_replica or p.is_fsdp1))
    if p.lone_replica:
        p.mesh = "hybrid"
    if not p.lone:
        p.reset("lone_at")
        return
    p.reset("alone", "uneven")
    if p.sharded:
        if p.lone == "backward" and not p.lone_replica:
            p.reshard = False  # or the backward pass would gather the weights
        return
    p.avoid("graph", "static")  # it counts the passes
    if p.buffers:
        p.broadcast_buffers = False
    if p.lone == "with_grad" and p.passes > 1 and p.no_sync:
        p.lone = "no_grad"  # DDP would exchange the next pass of that rank, in spite of no_sync()
    wrapped_at = {0}
    if p.restore == "resume":
        wrapped_at.add(p.restore_at)
    if p.change in ("unfreeze", "add"):
        wrapped_at.add(p.change_at)
    if p.lone != "no_grad" and p.lone_at - 1 in wrapped_at:
        p.lone_at = 0  # in its second pass DDP makes new buckets, with all ranks


def _fit_micro_batches(p):
    if p.between or p.uneven_passes:
        p.passes = max(p.passes, 2)
    if p.passes == 1:
        p.reset("accelerate")
    if p.uneven_passes:  # Nothing but a step's first and last pass may be collective.
        p.no_sync, p.reshard = True, False
        p.reset("teacher", "uneven")
    if p.uneven_passes and (p.between, p.change) == ("clear", "freeze"):
        p.avoid("zero_grad", "to_zero")  # Only some ranks would keep zeros for the frozen layer.
    has_sides = p.mesh and not (p.sharded and p.mesh == "hybrid")
    if p.between == "clip" and (has_sides or (p.sharded and p.uneven_passes)):
        p.between = "scale"  # the norm would mix the sides, or be collective


def _fit_further_habits(p):
    if not p.hook or p.sharded:
        p.reset("hook_form")
    if (
        p.hook_form
    ):  # Such hooks take only dense real tensors, and the replicas of a subgroup drift.
        p.avoid("embedding", "sparse", "sparse_adam")
        p.avoid("odd", "complex")
        p.reset("lbfgs", "scaler")
    if p.hook_form == "subgroup":
        p.reset("uneven", "mesh")
        p.avoid("wrapper", "zero")
    if p.lookahead:
        p.wrapper = "accumulating"
    if not p.sharded or (p.is_fsdp1 and p.lone):  # With both, plain FSDP1 may hang.
        p.reset("mixed")
    if p.mixed:  # FSDP casts only parameters and inputs.
        p.reset("buffers", "last_dtype", "autocast", "edit")
    if p.compiled_model:
        p.reset("flags", "small_buckets")  # The compiler wants no bucket below DDP's first.
    if p.mesh:
        p.reset("second_group")


def _fit_changes(p):
    if p.uneven_hosts and p.hosts:
        p.hosts, p.ranks = p.uneven_hosts, 3
    else:
        p.reset("uneven_hosts")
    if p.head_first:
        p.change = "unfreeze"
        p.reset("toggled", "lbfgs", "uneven")
        p.avoid("checkpoint", "reentrant")  # its inputs need gradients
    if p.sharded or p.lone or p.alone:  # In its second pass, DDP makes new buckets with all ranks.
        p.reset("wrapped_again")
    if p.wrapped_again or p.dropped:
        p.reset("uneven")
    if p.wrapped_again:
        p.avoid("change", "freeze", "thaw")  # DDP leaves out what is frozen when it is made
    if p.mesh:
        p.reset("dropped")


def fit_reloading(p):
    """Comes after all other rules. The launcher has this habit too, since it keeps residuals."""
    if p.entry not in ("auto", "launcher") or p.uneven or p.wrapper == "zero" or p.overlapped:
        p.reset("reloaded")
    if p.reloaded == "broadcast" and (p.sharded or p.mesh or p.hook_form == "subgroup"):
        p.reloaded = "own"  # The ranks have different states.
    if p.wrapper == "zero":  # Its state must be gathered first.
        p.avoid("extra_work", "save")


def fit_auto(p, device):
    if p.entry != "auto":
        p.reset(*HABITS)
        return
    p.reset("group", "compressor", "all_ranks_state", "overlapped", "weights", "accumulation")
    p.sharded = p.sharded or bool(p.fsdp)
    p.fsdp = (p.fsdp or 2) if p.sharded else None
    if not p.hosts:
        p.reset("link")
    if device != "cpu":
        p.avoid("embedding", "sparse", "sparse_adam")  # NCCL takes no sparse tensors
    if p.fsdp != 2:
        p.reset("edit")
    _fit_changes(p)
    _fit_micro_batches(p)
    _fit_lone_pass(p)
    if p.is_fsdp1:
        _fit_fsdp1(p)
    if p.fsdp == 2 or not p.hook:  # fully_shard() has no such hook
        p.reset("hook", "hook_at")
    elif p.uneven:  # all ranks must get as far
        p.hook_at = min(p.hook_at, p.steps - 3)
    _fit_further_habits(p)
