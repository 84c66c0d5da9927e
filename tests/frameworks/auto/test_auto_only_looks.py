"""Before a takeover, and after "left alone", a program cannot tell that Tersum is there."""

import functools
import gc
import os
import sys
import weakref

import pytest
import torch
import torch.distributed as dist
from engines import deepspeed, engine_of
from torch.distributed.algorithms._comm_hooks import default_hooks as fsdp1_hooks
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from unchanged import LEAN, LEFT, TAKEN, Net, batch, flat, run, wrapped

pytestmark = pytest.mark.long

KINDS = ["ddp", "fsdp1", "fsdp2", "zero1", "zero2", "zero3"]
GLOBAL_HOOKS = "torch.nn.modules.module", "torch.optim.optimizer"


def hooks_of(model, optimizer):
    """Counts the hooks of all modules, parameters and the optimizer, and the global ones."""
    owners = [*model.modules(), optimizer, *map(sys.modules.get, GLOBAL_HOOKS)]
    tables = [one for owner in owners for name, one in vars(owner).items() if "hooks" in name]
    for one in model.parameters():
        tables += [one._backward_hooks or (), one._post_accumulate_grad_hooks or ()]
    names = [hook.__name__ for hook, _ in getattr(model, "_comm_hooks", ())]
    return [len(one) for one in tables if hasattr(one, "__len__")], names


class Summing:
    def allocate(self, size, **keywords):
        return torch.empty(size, **keywords)

    def __call__(self, output_tensor, input_tensor, group, op, async_op=False):
        dist.all_reduce(input_tensor, group=group)
        output_tensor.copy_(input_tensor.view(2, -1)[group.rank()])


def build(kind, net, is_unsupported=False):
    if kind.startswith("zero"):
        optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.5)
        engine = engine_of(net, int(kind[4]), given=optimizer)
        if is_unsupported:
            deepspeed().__version__ = "0.10.0"
        return engine, optimizer
    model = wrapped(kind, net)
    if kind == "ddp":
        hook = default_hooks.fp16_compress_hook
        model.register_comm_hook(
            None, default_hooks.fp16_compress_wrapper(hook) if is_unsupported else hook
        )
    elif kind == "fsdp1" and is_unsupported:
        state = fsdp1_hooks.DefaultState(dist.group.WORLD)
        model.register_comm_hook(state, fsdp1_hooks.reduce_scatter_hook)
    elif is_unsupported:
        model.set_custom_reduce_scatter(Summing())
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def learn(model, optimizer, loss):
    if hasattr(model, "backward"):
        model.backward(loss)
        model.step()
    else:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def observer(rank, kind, is_unsupported):
    """Returns its weights, its hooks in each pass, its compiled graphs, and what stays alive."""
    graphs, hooks, inputs, net = [], [], [], Net()
    net.layers[0].compile(backend=lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)
    model, optimizer = build(kind, net, is_unsupported)
    gc.disable()
    for number in range(3):
        hooks.append(hooks_of(model, optimizer))
        x = batch(number)
        inputs.append(weakref.ref(x))
        loss = model(x)
        hooks.append(hooks_of(model, optimizer))
        learn(model, optimizer, loss)
        del x, loss
    assert "TERSUM_COMPRESSOR" not in os.environ
    alive = [one() is not None for one in inputs]
    weights, keys = flat(model).tolist(), kind == "zero3" or list(optimizer.state_dict())
    references = list(map(weakref.ref, [model, optimizer, *net.parameters()]))
    del model, optimizer, net
    torch.compiler.reset()
    gc.collect()
    return weights, hooks, graphs, keys, alive + [one() is not None for one in references]


@functools.cache
def plain(function, *arguments):
    return run(function, *arguments).results


def on_a_fast_link(rank):
    """The trial counts only bytes, and the backend has no limit."""
    del os.environ["TERSUM_EMULATE"]


@pytest.mark.ci(only=["share one host-fsdp2"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("why", ["share one host", "no clear speedup", "unsupported"])
def test_a_job_that_is_left_alone_cannot_tell(kind, why):
    options = {"share one host": {"hosts": "aa"}, "no clear speedup": {"before": on_a_fast_link}}
    ours = run(observer, kind, why == "unsupported", auto=LEAN, **options.get(why, {}))
    assert ours.said.count(LEFT) == 1 and TAKEN not in ours.said
    assert (why in ours.said) == (why in options)
    assert ours.results == plain(observer, kind, why == "unsupported")


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "zero3"])
def test_a_takeover_can_be_told_but_compiles_nothing_again(kind):
    ours, right = run(observer, kind, False, auto=LEAN), plain(observer, kind, False)
    assert TAKEN in ours.said and ours.results[0][0] != right[0][0]
    assert kind == "zero3" or ours.results[0][1] != right[0][1]
    assert ours.results[0][2] == right[0][2] != []


def plant(name, ranks, rank):
    """Makes the first call of this function of Tersum's raise an error."""

    def profile(frame, event, _):
        if (
            event == "call"
            and frame.f_code.co_name == name
            and "tersum" in frame.f_code.co_filename
        ):
            raise ZeroDivisionError("planted")

    if rank in ranks:
        sys.setprofile(profile)


def calls_all_patches(rank, kind):
    """It calls each function that Tersum patches for this kind of model, and then trains."""
    model, optimizer = build(kind, Net())
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(torch.ones(1))
    with pytest.raises(SystemExit):
        sys.exit()
    if kind.startswith("zero"):
        model.save_checkpoint("first")
        model.load_checkpoint("first")
    else:
        optimizer.load_state_dict(optimizer.state_dict())
    if kind == "ddp":
        model(batch(9))
    if kind == "fsdp1":
        with pytest.raises(ValueError, match="must be callable"):
            model.register_comm_hook(None, None)
    for number in range(3):
        learn(model, optimizer, model(batch(number)))
    return flat(model).tolist()


LISTENERS = {
    "ddp": """_has_peers install_late on_new_group _watch add _catch_up note on_save on_load
        note_scaler note_exit _on_ddp register _before_forward _before_backward""",
    "fsdp1": "give_way",
    "fsdp2": "_before_sharded",
    "zero2": "_before_deepspeed _load_checkpoint _save_checkpoint",
}


@pytest.mark.parametrize("ranks", [(1,), (0, 1)], ids=["on_one_rank", "on_all_ranks"])
@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, names in LISTENERS.items() for name in names.split()]
)
def test_an_error_in_looking_leaves_the_job_alone(kind, name, ranks):
    before = functools.partial(plant, name, ranks)
    ours = run(calls_all_patches, kind, auto="qint:bits=4+ef", before=before)
    assert "planted" in ours.said and LEFT in ours.said and TAKEN not in ours.said
    assert ours.results == plain(calls_all_patches, kind)


def frozen_for_a_reference_pass(rank, kind):
    """PEFT's disable_adapter() does that. Under DDP the parameters thaw only in the next step."""
    model, optimizer = build(kind, net := Net())
    loss = model(batch(0)) if kind == "ddp" else None
    net.requires_grad_(False)
    if kind == "ddp":
        loss.backward()
    else:
        with torch.no_grad():
            model(batch(9))
    net.requires_grad_(True)
    if kind != "ddp":
        learn(model, optimizer, model(batch(1)))


@pytest.mark.parametrize("kind", ["ddp", "zero3"])
def test_parameters_that_are_frozen_for_a_moment_count(kind):
    said = run(frozen_for_a_reference_pass, kind, auto=LEAN).said
    count = sum(one.numel() for one in Net().parameters())
    assert f"gradients of {count:,} parameters: 4." in said
