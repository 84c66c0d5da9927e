"""The optimizers of a program, their wrappers and schedules."""

import torch
from torch import optim

ADAPTIVE = {"lr": 0.01, "eps": 1e-3}  # a tiny eps would turn rounding errors into whole steps


class Coupled(optim.SGD):
    """SGD with a step that depends on all its gradients, so it cannot be cut into layers."""

    def step(self, closure=None):
        loss = closure() if closure else None
        with torch.no_grad():
            groups = self.param_groups
            moving = [(p, g["lr"]) for g in groups for p in g["params"] if p.grad is not None]
            norm = sum(p.grad.abs().float().square().sum() for p, _ in moving) ** 0.5
            for parameter, rate in moving:
                parameter.sub_(parameter.grad * (rate / (0.5 + norm)))
        return loss


class Accumulating(optim.Optimizer):
    """A wrapper like Accelerate's: it is called after each pass, and acts after the last one."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.sync_gradients = True

    param_groups = property(lambda self: self.optimizer.param_groups)
    state = property(lambda self: self.optimizer.state)
    defaults = property(lambda self: self.optimizer.defaults)

    def step(self, closure=None):
        if self.sync_gradients:
            self.optimizer.step(closure)

    def zero_grad(self, set_to_none=True):
        if self.sync_gradients:
            self.optimizer.zero_grad(set_to_none=set_to_none)

    def add_param_group(self, param_group):
        self.optimizer.add_param_group(param_group)

    def state_dict(self):
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict):
        self.optimizer.load_state_dict(state_dict)


class Lookahead(Accumulating):
    """Also pulls the weights half of the way back to where they were after its last step."""

    def __init__(self, optimizer):
        super().__init__(optimizer)
        self.anchors = {}

    def step(self, closure=None):
        super().step(closure)
        for group in self.param_groups if self.sync_gradients else ():
            for one in group["params"]:
                if one in self.anchors:
                    one.detach().lerp_(self.anchors[one], 0.5)
                self.anchors[one] = one.detach().clone()


def inner(optimizer):
    return optimizer.optimizer if isinstance(optimizer, Accumulating) else optimizer


def settings(program, name):
    """The class of an optimizer, and its arguments."""
    if name == "muon" and not hasattr(optim, "Muon"):  # PyTorch has it from 2.9 on.
        name = "adamw"
    kind, arguments = {
        "sgd": (optim.SGD, {"lr": 0.2}),
        "momentum": (optim.SGD, {"lr": 0.1, "momentum": 0.9}),
        "nesterov": (optim.SGD, {"lr": 0.1, "momentum": 0.8, "nesterov": True}),
        "coupled": (Coupled, {"lr": 0.1}),
        "adam": (optim.Adam, {**ADAPTIVE, "amsgrad": True}),
        "adamw": (optim.AdamW, ADAPTIVE),
        "rmsprop": (optim.RMSprop, {**ADAPTIVE, "lr": 0.002, "momentum": 0.5}),
        "muon": (getattr(optim, "Muon", None), {"lr": 0.02, "ns_steps": 2}),
    }[name]
    arguments = {**arguments, "weight_decay": 0.05 if program.decay else 0.0}
    return kind, arguments if name == "muon" else {**arguments, "foreach": program.foreach}


def make_optimizers(program, net, group):
    named = [(n, p) for n, p in net.named_parameters() if not n.startswith("added.")]
    tables = []
    if program.sparse and program.entry != "server":
        named = [(n, p) for n, p in named if p is not net.table.weight]
        if program.embedding == "sparse":
            tables = [optim.SGD(net.table.parameters(), lr=0.5)]
        else:
            tables = [optim.SparseAdam(net.table.parameters(), **ADAPTIVE)]
    parameters = [p for _, p in named]
    if program.lbfgs:
        return [optim.LBFGS(parameters, lr=0.3, max_iter=2, tolerance_grad=0, tolerance_change=0)]
    kind, arguments = settings(program, program.optimizer)
    matrices = [p for n, p in named if n in ("first.weight", "middle.weight", "last.weight")]
    rest = [p for p in parameters if all(p is not matrix for matrix in matrices)]
    if program.wrapper == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        made = [ZeroRedundancyOptimizer(parameters, kind, process_group=group, **arguments)]
    elif program.split == "two_optimizers":
        second, its_arguments = settings(program, "adamw")
        made = [kind(matrices, **arguments), second(rest, **its_arguments)]
    elif program.split == "groups":
        slower = {"params": rest, "lr": arguments["lr"] / 2, "weight_decay": 0.0}
        made = [kind([{"params": matrices}, slower], **arguments)]
    else:
        made = [kind(parameters, **arguments)]
    if net.added is not None:
        made[0].add_param_group(added_group(program, net))
    return made + tables


def added_group(program, net):
    added = list(net.added.parameters())
    return {"params": added[:1] if program.optimizer == "muon" else added}


def make_schedule(program, optimizer):
    """Of the first optimizer; None if the program has none, or sets the rate by hand."""
    if program.schedule == "cosine":
        return optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)
    if program.schedule == "one_cycle":
        rates = [group["lr"] for group in optimizer.param_groups]
        cycles = bool(optimizer.defaults.get("momentum") or "betas" in optimizer.defaults)
        return optim.lr_scheduler.OneCycleLR(
            optimizer, rates, total_steps=10, div_factor=3, cycle_momentum=cycles
        )
    return None
