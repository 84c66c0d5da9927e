"""What only some ranks do, and the models and states that a program drops or replaces."""

import contextlib
import copy
import gc
import io
import json

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

from .model import WIDTH, batch, make_teacher


@contextlib.contextmanager
def collector(training):
    """With the habit `collections`, only between_steps() collects garbage."""
    was_enabled = gc.isenabled()
    if training.program.collections:
        gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _collect(training):
    habit, rank = training.program.collections, dist.get_rank()
    if (habit == "never_and_always" and rank > 0) or (
        habit == "in_turns" and (rank + training.step) % 2
    ):
        gc.collect()


def _inputs(training, number):
    return batch(training.program, training.rank, number, 2, training.device)[0][0]


def _learn(training, model, steps):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(steps):
        optimizer.zero_grad()
        model(_inputs(training, number)).square().mean().backward()
        optimizer.step()


def _small_model(training):
    return make_teacher(training.program).requires_grad_(True).to(training.device)


def _reshape_under_ddp(training):
    net, group = _small_model(training), training.entry.group
    _learn(training, DistributedDataParallel(net, process_group=group), 3)
    for parameter in net[2].parameters():
        parameter.data, parameter.grad = torch.cat([parameter.data] * 2), None
    _learn(training, DistributedDataParallel(net, process_group=group), 1)
    training.observed["a detour's loss with a new shape"] = net(_inputs(training, 0)).mean()


def drop_a_model(training):
    """Each rank's collector finds the model at another time."""
    habit, entry = training.program.dropped, training.entry
    if habit == "reshaped":
        return _reshape_under_ddp(training)
    model = entry.wrap_teacher(_small_model(training))
    _learn(training, model, 2)
    if habit == "unfinished":
        model = entry.wrap_teacher(_small_model(training))
        for module in model[0], model:
            module.unshard()
        model(_inputs(training, 0))
    del model
    _collect(training)
    if habit == "scored":
        scorer = entry.wrap_teacher(_small_model(training))
        with torch.no_grad():
            scores = [scorer(_inputs(training, number)) for number in range(3)]
        training.observed["the scores of a later model"] = torch.stack(scores)


@torch.no_grad()
def run_before_training(training):
    """generate() of Transformers calls the module inside a wrapper."""
    program, model, view = training.program, training.model, contextlib.nullcontext()
    if program.first == "generates":
        model = training.net
        if program.is_fsdp1:
            view = FullyShardedDataParallel.summon_full_params(training.wrapped, recurse=False)
    x, *rest = batch(program, 7, 0, 2, training.device)[0]
    training.model.eval()
    with view:
        for _ in range(3):
            x = model(x, *rest).tanh()
    training.model.train()
    training.entry.after_evaluation(training)
    training.observed["the output before the training"] = x


def _work_alone(training):
    habit = training.program.extra_work
    if habit == "log":
        json.dumps([{"tokens": [number]} for number in range(5000)])
    elif habit == "save":
        torch.save([one.state_dict() for one in training.optimizers], io.BytesIO())
    else:
        with torch.random.fork_rng(devices=[]):
            _learn(training, nn.Linear(WIDTH, 1).to(training.device), 2)


def _reload(training):
    habit = training.program.reloaded
    for optimizer in training.optimizers:
        if habit == "broadcast":
            states = [optimizer.state_dict() if dist.get_rank() == 0 else None]
            dist.broadcast_object_list(states)
            optimizer.load_state_dict(states[0])
        elif habit == "own" or dist.get_rank() == training.program.seed % 2:
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))


def between_steps(training):
    program = training.program
    if program.extra_work and dist.get_rank() == program.seed % 2:
        _work_alone(training)
    if program.reloaded and training.step % 2 == 1:
        _reload(training)
    _collect(training)
