"""Programs from public threads, which TERSUM_AUTO must neither disturb nor misjudge."""

import copy
import datetime
import functools
import gc
import importlib
import os
import sys
import threading
import time
import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from unchanged import LEAN, LEFT, TAKEN, Net, batch, flat, run, same, train, wrapped

pytestmark = pytest.mark.long

LOSSY = 0.01  # Three steps with 4 bits move no weight further from the plain one.


def halved(_, bucket):
    bucket.buffer().mul_(0.5)
    return default_hooks.allreduce_hook(None, bucket)


def with_hook(rank, form):
    model, state, hook = wrapped("ddp"), None, default_hooks.fp16_compress_hook
    if form == "subgroup":
        state = dist.new_subgroups(group_size=1)[0]
    elif form == "own":
        hook = default_hooks.fp16_compress_wrapper(halved)
    elif form == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        hook = default_hooks.fp16_compress_wrapper(powerSGD_hook.powerSGD_hook)
    model.register_comm_hook(state, hook)
    assert model._get_ddp_logging_data()["comm_hook"] == hook.__qualname__
    return train(model)


def by_hand(rank):
    os.environ["TERSUM_COMPRESSOR"] = LEAN
    importlib.import_module("tersum.torch._launcher").install()


@pytest.mark.parametrize("form", ["subgroup", "own", "powersgd"])
def test_a_hook_that_only_resembles_a_known_one_stays_or_is_refused(form):
    said = same(with_hook, form, auto=LEAN, tolerance=0)
    assert LEFT in said and "replaces" not in said
    with pytest.raises(AssertionError, match="registers the communication hook fp16_compress"):
        run(with_hook, form, before=by_hand)


def with_iterators(rank, kind):
    model = wrapped(kind)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number in range(3):
        optimizer.zero_grad()
        inputs = model.parameters() if kind == "ddp" else None
        torch.autograd.backward(iter([model(batch(number))]), inputs=inputs)
        optimizer.step()
    return flat(model)


@pytest.mark.parametrize(("kind", "hosts"), [("ddp", "ab"), ("hsdp", "aabb")])
def test_iterators_are_neither_used_up_nor_misread(kind, hosts):
    assert TAKEN in same(with_iterators, kind, auto=LEAN, hosts=hosts, tolerance=LOSSY)


class WithTeacher(nn.Module):
    """DDP averages the student's gradients, and ignores the frozen, sharded teacher."""

    def __init__(self):
        super().__init__()
        self.teacher, self.student = wrapped("fsdp2").requires_grad_(False), Net()
        ignored = [f"teacher.{name}" for name, _ in self.teacher.named_parameters()]
        self._ddp_params_and_buffers_to_ignore = ignored

    def forward(self, x):
        with torch.no_grad():
            target = self.teacher(x)
        return (self.student(x) - 2 * target).square()


def with_teacher_inside(rank):
    model = nn.parallel.DistributedDataParallel(WithTeacher())
    train(model)
    return flat(model.module.student)


def test_sharded_modules_that_ddp_ignores_do_not_make_it_a_sharded_model():
    said = same(with_teacher_inside, auto=LEAN, tolerance=LOSSY)
    assert f"{TAKEN} DistributedDataParallel" in said and LEFT not in said


class Wrapper(torch.optim.Optimizer):
    """Like timm's Lookahead, it does not call Optimizer.__init__()."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.state = inner, inner.param_groups, {}
        self.step, self.zero_grad = inner.step, inner.zero_grad

    def state_dict(self):
        return self.inner.state_dict()


def with_early_wrapper(rank):
    net = Net()
    optimizer = Wrapper(torch.optim.SGD(net.parameters(), 0.1))
    dist.init_process_group("gloo")
    model = wrapped("ddp", net)
    weights = train(model, optimizer=optimizer)
    assert ("tersum" in optimizer.state_dict()) == ("TERSUM_AUTO" in os.environ)
    return weights


def test_a_wrapper_of_an_optimizer_may_be_older_than_the_process_group():
    options = {"auto": "qint:bits=4+ef", "backend": None, "tolerance": LOSSY}
    assert TAKEN in same(with_early_wrapper, **options)


def compiled(rank, kind, form, backend=None):
    """Returns its weights, and the sizes of its graphs."""
    graphs, net = [], Net()
    backend = backend or (lambda graph, _: graphs.append(len(graph.graph.nodes)) or graph)
    for module in {"inside": [net], "blocks": net.layers}.get(form, ()):
        module.compile(backend=backend)
    model = wrapped(kind, net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    call = torch.compile(model, backend=backend) if form == "outside" else model

    def step(x):
        call(x).backward()

    step = torch.compile(step, backend=backend) if form == "step" else step
    for number in range(3):
        optimizer.zero_grad()
        step(batch(number))
        optimizer.step()
    return flat(model), torch.tensor(graphs)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
@pytest.mark.parametrize("form", ["inside", "outside", "step"])
def test_a_takeover_compiles_the_graphs_of_the_plain_job(kind, form):
    assert TAKEN in same(compiled, kind, form, auto=LEAN, tolerance=LOSSY)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_model_trains_with_inductor(kind, tmp_path_factory):
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.getbasetemp() / "inductor")}
    ours = run(compiled, kind, "blocks", "inductor", auto=LEAN, environment=cache, timeout=600)
    plain = run(compiled, kind, None)
    torch.testing.assert_close(ours.results, plain.results, rtol=0, atol=LOSSY)
    assert TAKEN in ours.said


def with_two_groups(rank, kind):
    for turn in range(2):
        dist.init_process_group("gloo", f"file://{os.getcwd()}/meeting", rank=rank, world_size=2)
        group = weakref.ref(dist.group.WORLD)
        train(wrapped(kind))
        dist.barrier()
        # If two stores of PyTorch end at once, neither may remove the file. So rank 1's ends later.
        stores = [dist.distributed_c10d._get_default_store()] * rank
        dist.destroy_process_group()
        while group() is not None or os.path.exists("meeting"):  # It goes with its last user.
            if os.path.exists(f"freed-{turn}"):
                stores.clear()
            if rank == 0 and group() is None:
                open(f"freed-{turn}", "w").close()
            gc.collect()
            time.sleep(0.05)
        open(f"{turn}-{rank}", "w").close()
        while not os.path.exists(f"{turn}-{1 - rank}"):
            time.sleep(0.05)
    dist.init_process_group("gloo")


@pytest.mark.parametrize("spec", [LEAN, "qint:bits=4+ef"])
def test_a_destroyed_group_is_freed_and_its_file_serves_again(spec):
    assert run(with_two_groups, "ddp", auto=spec, backend=None).said.count(TAKEN) == 2


def exit_in(thread_name):
    while not any(one.name == thread_name for one in threading.enumerate()):
        time.sleep(0.005)
    os._exit(0)


def loses_a_rank(rank, kind, dying, when):
    """The group's timeout is longer than the test's, so a wait for it fails the test."""
    dist.init_process_group("gloo", timeout=datetime.timedelta(hours=1))
    model = wrapped(kind)
    if rank == dying and when == "before":
        os._exit(0)
    if rank == dying:
        threading.Thread(target=exit_in, args=["tersum-trial"], daemon=True).start()
    with pytest.raises(RuntimeError, match="by peer|Broken pipe"):
        train(model)
    print("the survivor has the backend's error", file=sys.stderr, flush=True)
    os._exit(0)


@pytest.mark.ci(only=["ddp-1-before"])
@pytest.mark.parametrize(
    ("kind", "dying", "when"),
    [
        ("ddp", 1, "before"),
        ("ddp", 0, "before"),
        ("fsdp2", 1, "before"),
        ("ddp", 0, "trial"),
        ("fsdp2", 1, "trial"),
    ],
)
def test_a_dead_rank_gives_the_error_of_the_backend(kind, dying, when):
    said = run(loses_a_rank, kind, dying, when, auto=LEAN, backend=None, may_die=[0, 1]).said
    assert "the survivor has" in said and "Please report" not in said and "firewall" not in said


def with_a_late_rank(rank):
    model = wrapped("ddp")
    vars(sys.modules["tersum.torch._votes"]).update(_HANDSHAKE_SECONDS=2)
    time.sleep(4 * rank)
    train(model)


def test_a_late_rank_is_waited_for():
    assert TAKEN in run(with_a_late_rank, auto=LEAN).said


def with_a_table(rank, is_sparse):
    net = Net()
    net.table = nn.Embedding(100_000, 32, sparse=is_sparse)
    if not is_sparse:
        kind = nn.parallel.DistributedDataParallel
        kind._set_params_and_buffers_to_ignore_for_model(net, ["table.weight"])
    net.register_forward_pre_hook(lambda _, x: x[0] + net.table(torch.arange(8)))
    train(wrapped("ddp", net))


@pytest.mark.parametrize("is_sparse", [True, False])
def test_a_table_that_does_not_travel_densely_is_not_counted(is_sparse):
    count = sum(one.numel() for one in Net().parameters())
    assert f"gradients of {count:,} parameters" in run(with_a_table, is_sparse, auto=LEAN).said


def prepares_alone(rank):
    """It makes the optimizer's state, and warms up without communication."""
    net = Net()
    optimizer = torch.optim.AdamW(net.parameters(), 0)
    train(net, range(5), optimizer)
    optimizer.step()
    train(wrapped("ddp", net), optimizer=optimizer)


def test_steps_before_the_training_bring_no_warning():
    said = run(prepares_alone, auto=LEAN).said
    assert TAKEN in said and "not compressed" not in said


def without_a_root(rank, is_trained):
    net = Net()
    net.layers.extend(type(net.layers[0])() for _ in range(4))
    for layer in net.layers:
        fsdp.fully_shard(layer, reshard_after_forward=True)
    if is_trained:
        train(net, optimizer=torch.optim.SGD(net.layers.parameters(), 0.1, foreach=False))
    for number in range(0 if is_trained else 3):
        torch.no_grad()(net)(batch(number))


@pytest.mark.parametrize(
    ("is_trained", "hosts", "words"),
    [(True, "ab", TAKEN), (False, "ab", TAKEN), (True, "aa", LEFT)],
)
def test_the_blocks_of_one_network_share_their_lines(is_trained, hosts, words):
    said = run(without_a_root, is_trained, auto=LEAN, hosts=hosts).said
    assert said.count(words) == 1 and said.count("does the same for the other") == 1


def fails_to_save(rank):
    model = wrapped("ddp")
    train(model, optimizer=(optimizer := torch.optim.AdamW(model.parameters())))
    sys.modules["tersum.torch._feedback.carrier"].Carrier.index_in = lambda *_: 1 / 0
    with pytest.raises(ZeroDivisionError):
        optimizer.state_dict()


@pytest.mark.ci
def test_an_error_after_a_takeover_is_not_hidden():
    assert LEFT not in run(fails_to_save, auto="qint:bits=4+ef").said


def moves_its_model_after_loading(rank):
    """Module.to() swaps the tensors of fully_shard(), which no weak reference may refer to."""
    model = wrapped("fsdp2")
    make = functools.partial(torch.optim.AdamW, lr=1e-3)
    train(model, range(1), optimizer := make(model.parameters()))
    saved = copy.deepcopy(optimizer.state_dict())
    model = wrapped("fsdp2")
    (optimizer := make(model.parameters())).load_state_dict(saved)
    model.to("cpu", torch.float32)
    return train(model, optimizer=optimizer)


def test_a_model_can_be_moved_between_loading_and_training():
    assert TAKEN in same(moves_its_model_after_loading, auto=LEAN, tolerance=LOSSY)
