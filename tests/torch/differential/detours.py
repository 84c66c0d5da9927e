"""What programs do beside their training. Only a lone backward pass may change the weights."""

import copy
import dataclasses
import gc

import torch
import torch.distributed as dist

from .model import batch

RANGE_STEP = 8  # the first step of a range test, whose data are not those of the training


def _short(program):
    short = dataclasses.replace(program.without_detours(), steps=2)
    short.reset("uneven", "restore", "compiled", "range_test", "swap", "lone")
    short.reset("compiled_model", "second_group", "dropped")
    return short


def train_in_another_group(training):
    """As a first stage of training, whose process group is destroyed afterwards."""
    entry, short = training.entry, _short(training.program)
    other = entry.another(short)
    other.group = dist.new_group(backend=dist.get_backend(entry.group))
    weights, _ = type(training)(short, other).run()
    training.observed.update({f"{name} of the first stage": one for name, one in weights.items()})
    dist.barrier()
    dist.destroy_process_group(other.group)


def train_an_earlier_model(training):
    """As for folds or trials. Nothing is closed, and ranks may free it at different times."""
    program, entry = training.program, training.entry
    short = _short(program)
    training.earlier = type(training)(short, entry.another(short))
    training.earlier.run()
    if program.earlier_model == "freed" or (program.earlier_model != "kept" and entry.rank == 0):
        _free_the_earlier_model(training)


def _free_the_earlier_model(training):
    training.earlier = None
    gc.collect()


def range_test(training):
    """Trains with a rising rate, and loads the state from before.

    At the start that is only PyTorch's state, as in a script that knows nothing of Tersum."""
    program, entry = training.program, training.entry
    is_first = program.range_test == "first"
    states = copy.deepcopy([part.state_dict() for part in training.parts()])
    own = None if is_first else copy.deepcopy(entry.state_dict(training))
    kept = training.step, training.hook_calls, dict(training.observed)
    without_gradient = [p for p in training.net.parameters() if p.grad is None]
    for number in range(2 * program.period):  # whole rounds, also of optimizers that take turns
        training.step = RANGE_STEP + number
        for group in training.optimizers[0].param_groups:
            group["lr"] *= 1.3
        training.update()
    training.step, training.hook_calls, training.observed = kept
    training.model.zero_grad(set_to_none=program.zero_grad != "to_zero")
    for parameter in without_gradient:
        parameter.grad = None
    for part, state in zip(training.parts(), states):
        part.load_state_dict(state)
    if is_first:
        entry.after_rollback(training)
    else:
        entry.load_state_dict(training, own)


@torch.no_grad()
def _put(net, weights, loads):
    if loads:
        net.load_state_dict(weights, strict=False)
    else:
        for name, parameter in net.named_parameters():
            parameter.copy_(weights[name])


def evaluate_averages(training):
    """Swaps a moving average of the weights in, evaluates it, and swaps it out."""
    program, net = training.program, training.net
    kept = {name: p.detach().clone() for name, p in net.named_parameters()}
    training.averages = {n: (training.averages.get(n, 0) + p) / 2 for n, p in kept.items()}
    _put(net, training.averages, program.swap == "loaded")
    net.eval()
    with torch.no_grad():
        output = net(*batch(program, 7, training.step, 1, training.device)[0])
    training.observed[f"a detour's output before step {training.step}"] = output
    net.train()
    training.entry.after_evaluation(training)
    _put(net, kept, program.swap != "copied")


def run_alone(training):
    """One rank runs the model, as for a summary, a sample or a saliency map."""
    program, net = training.program, training.net
    if training.rank != program.seed % program.ranks:
        return
    model = training.model if program.alone.startswith("wrapper") else net
    arguments, _ = batch(program, training.rank, training.step, 3, training.device)
    net.eval()
    with torch.set_grad_enabled(program.alone in ("backward", "wrapper_with_grad")):
        output = model(*arguments)
    if program.alone == "backward":
        gradients = {p: p.grad for p in net.parameters()}
        net.zero_grad()
        output.sum().backward()
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
    net.train()
    training.observed["a detour's output on one rank"] = output.detach()


def run_lone_pass(training):
    """One rank, or one replica of HSDP, runs the wrapped model. The others wait at a barrier."""
    program, entry = training.program, training.entry
    size = 2 if program.lone_replica else 1
    if program.fsdp == 2 and not program.lone_replica:
        entry.unshard(training)
    if training.rank // size == program.seed % (program.ranks // size):
        arguments, target = batch(program, training.rank, training.step, 3, training.device)
        if program.lone == "backward":  # its gradients count, unless the step clears them
            with entry.no_sync(training):
                output = training.model(*arguments)
                (output - target).square().mean().backward()
        else:
            training.model.eval()
            with torch.set_grad_enabled(program.lone == "with_grad"):
                output = training.model(*arguments)
            training.model.train()
        training.observed["the output of a lone pass"] = output.detach()
    dist.barrier()
    entry.after_evaluation(training)


def _generate(training, passes):
    x, *rest = batch(training.program, 7, training.step, 2, training.device)[0]
    training.net.eval()
    for _ in range(passes):
        x = training.net(x, *rest).tanh()
    training.net.train()
    training.entry.after_evaluation(training)
    return x


@torch.no_grad()
def edit_shards(training):
    """Looks at weights that have changed behind the back of FSDP and of version counters."""
    edit, net = training.program.edit, training.net
    shard = net.first.weight.data.to_local()
    kept = shard.clone()
    if edit == "specials":
        for value in 0.0, -0.0, float("nan"):
            shard[0, :2] = value
            net.unshard()
            whole = net.first.weight.cpu()
            found = 2 * whole.isnan() + (whole.signbit() & (whole == 0))
            training.observed[f"where {value} is before step {training.step}"] = found.float()
            net.reshard()
    else:
        if edit == "data":
            shard *= 0.9
        elif edit == "merged":  # as an adapter of rank 1
            shard += kept[:, :1] * kept[:1]
        output = _generate(training, 3 if edit == "generation" else 1)
        training.observed[f"a sample before step {training.step}"] = output
    if edit != "data":
        shard.copy_(kept)


def between_steps(training):
    program, step = training.program, training.step
    if program.edit and step % 2 == 1:
        edit_shards(training)
    if program.range_test and step == (0 if program.range_test == "first" else 2):
        range_test(training)
    if program.swap and step % 3 != 2 and (training.rank == 0 or not program.swaps_alone):
        evaluate_averages(training)
    if program.earlier_model == "freed_by_one" and step == 1:
        _free_the_earlier_model(training)
