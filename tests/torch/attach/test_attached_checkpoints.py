"""What the adapters save for a model, and what they restore or say when they load it."""

import contextlib
import copy
import logging.handlers
import pickle
import signal
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch._attach import Options, attach, checkpoints, lightning
from tersum.torch._sync import own
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

RESIDUALS, STATELESS = {"compressor": "topk:ratio=0.1+ef"}, {"compressor": "preset:lean"}
DENSE, SYNC = {"compressor": "none"}, {"sync": "local:steps=4"}


class Model(nn.Module):
    """Its gradient is its input."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4096))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


class Run:
    def __init__(self, options=None, steps=0):
        self.model = DistributedDataParallel(Model())
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        if options:
            self.attachment = attach(self.model, [self.optimizer], Options.of(**options))
        self.train(range(steps))

    def backward(self, step):
        generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
        self.model(torch.randn(4096, generator=generator)).backward()

    def train(self, steps):
        for step in steps:
            self.optimizer.zero_grad()
            self.backward(step)
            self.optimizer.step()
        return self.model.module.weight.tolist()

    def of_first_rank(self):
        """Returns what a framework saves."""
        saved = [copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))]
        dist.broadcast_object_list(saved)
        return saved[0]

    def load(self, saved):
        self.model.load_state_dict(saved[0])
        self.optimizer.load_state_dict(copy.deepcopy(saved[1]))
        return self


def listen():
    """Returns a function that returns the warnings on checkpoints since its last call."""
    handler = logging.handlers.BufferingHandler(1000)
    logging.getLogger("tersum.torch").addHandler(handler)

    def heard():
        messages = [record.getMessage().removeprefix("tersum: ") for record in handler.buffer]
        handler.flush()
        return [one for one in messages if "checkpoint" in one or "resumes" in one]

    return heard


def in_handler(function):
    results = []
    signal.signal(signal.SIGUSR1, lambda signum, frame: results.append(function()))
    signal.raise_signal(signal.SIGUSR1)
    return results[0]


def resume(me, folder):
    heard = listen()
    for index, options in enumerate([RESIDUALS, SYNC, STATELESS, DENSE]):
        run = Run(options, steps=3)
        checkpoints.save_file(run.attachment, folder / "new", index)
        states, saved = [checkpoints.gather(run.attachment)], run.of_first_rank()
        assert [state["rank"] for state in states[0]] == [[0, 1], [1]][me.rank]
        dist.broadcast_object_list(states)
        right = run.train(range(3, 6))

        run = Run(options).load(saved)
        if found := checkpoints.read_files(run.attachment, folder / "new", index):
            run.attachment.load(found)
        assert run.train(range(3, 6)) == right, options
        if options is SYNC:  # Only Accelerate loads later, and it does not support sync.
            continue

        run = Run(options).load(saved)
        run.attachment.load_later(states[0])
        with torch.no_grad():
            run.attachment.before_forward()
        assert run.attachment.save() is states[0][me.rank]
        assert run.train(range(3, 6)) == right, options
    assert heard() == []


def test_files_and_gathered_states_resume_each_rank_and_only_needed_files_exist(tmp_path):
    run_ranks(resume, tmp_path, backend="gloo")
    names = {f"tersum{index}_state_{rank}.pt" for index in ("", 1) for rank in (0, 1)}
    assert {path.name for path in (tmp_path / "new").iterdir()} == names


def load_unsuitable(me, folder):
    heard = listen()
    residuals, sync, stateless = (Run(one, steps=1) for one in (RESIDUALS, SYNC, STATELESS))

    def warning(run, reason):
        what = "the state of sync()" if run is sync else "the residuals of compression"
        return [f"the run resumes without {what}: {reason}"] * (me.rank == 0)

    for run, state, reason in (
        (residuals, sync.attachment.save(), "used local:steps=4"),
        (residuals, stateless.attachment.save(), "used a stateless compressor"),
        (sync, residuals.attachment.save(), "used compressed gradients"),
        (sync, {**sync.attachment.save(), "size": 3}, "has 3 ranks, not 2"),
    ):
        run.attachment.load([state])
        assert heard() == warning(run, f"the checkpoint {reason}")

    def save():
        checkpoints.save_file(residuals.attachment, folder)
        return checkpoints.gather(residuals.attachment)

    assert len(in_handler(save)) == 2 - me.rank
    # Rank 1 saves inside the optimizer's step.
    residuals.backward(1)
    gathered = []
    residuals.optimizer.register_step_pre_hook(
        lambda *_: gathered.extend(in_handler(save) if me.rank else save())
    )
    residuals.optimizer.step()
    assert len(gathered) == 2 - me.rank
    assert len(checkpoints.read_files(residuals.attachment, folder)) == 1 and not heard()
    # Rank 1 cannot read its state, and must remove its older file.
    failing = mock.patch.object(residuals.attachment, "save", return_value="no memory")
    with failing if me.rank else contextlib.nullcontext():
        assert save() == []
    lack = "this checkpoint lacks the residuals of compression: no memory"
    assert heard() == [lack, lack] * me.rank
    assert (folder / f"tersum_state_{me.rank}.pt").exists() == (me.rank == 0)
    missing = warning(residuals, f"rank 1 finds no tersum_state_1.pt in {folder}")
    assert checkpoints.read_files(residuals.attachment, folder) == [] and heard() == missing


def test_a_state_that_does_not_fit_or_is_not_whole_is_dropped_with_its_reason(tmp_path):
    run_ranks(load_unsuitable, tmp_path, backend="gloo")


def count_steps(me, folder):
    heard, run = listen(), Run(STATELESS, steps=2)
    attachment = run.attachment
    assert [attachment.needs_saving(steps) for steps in (None, 2, 0)] == [False, False, True]
    assert not Run(DENSE, steps=1).attachment.needs_saving(0)
    run.backward(2)
    assert (attachment.save()["step"], in_handler(attachment.save)["step"]) == (3, 2)
    if me.rank == 0:
        checkpoints.save_file(attachment, folder)
    assert [state["step"] for state in checkpoints.read_files(attachment, folder)] == [3]
    attachment.load_later([{**attachment.save(), "step": 9}])
    assert [attachment.needs_saving(steps) for steps in (9, 3)] == [False, True]
    attachment.resume_without("the loaded step overrules this")
    run.backward(0)
    assert attachment.handle.step == 10

    state = run.optimizer.state[run.model.module.weight]
    state["step"].fill_(20 + me.rank)
    attachment.resume_without("no file")
    assert attachment.save()["step"] == 20 + me.rank
    attachment.complete_load()
    assert attachment.handle.step == 21
    state["step"].fill_(21)
    run.train(range(2))
    assert attachment.handle.step == 23 and heard() == []
    attachment.resume_without("no file")
    for _ in range(3):
        run.backward(0)
    assert ["lacks reducer.step" in one for one in heard()] == [True] * (me.rank == 0)


def test_a_stateless_compressor_saves_its_step_only_if_the_optimizers_do_not_tell_it(tmp_path):
    run_ranks(count_steps, tmp_path, backend="gloo")


def copy_own_state(_):
    def made(seed):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))
        model.register_buffer("scratch", torch.randn(1), persistent=False)
        model[0].bias.requires_grad_(False)
        optimizers = [torch.optim.Adam(model[index].parameters()) for index in (0, 2)]
        return model, optimizers

    def step(model, optimizers):
        model(torch.randn(4, 2)).square().sum().backward()
        for optimizer in optimizers:
            optimizer.step()

    model, optimizers = made(0)
    step(model, optimizers)
    saved = own.save(model, optimizers)
    right = copy.deepcopy([model.state_dict(), *(one.state_dict()["state"] for one in optimizers)])
    step(model, optimizers)
    assert set(saved["weights"]) == set(right[0]) - {"0.bias"}
    for has_state in False, True, False:
        model, optimizers = made(1)
        right[0]["0.bias"] = model[0].bias.detach().clone()
        if has_state:
            step(model, optimizers)
            optimizers[0].state[model[0].bias]["stale"] = 1
        model[2].requires_grad_(False)
        own.load(model, optimizers, saved)
        found = [model.state_dict(), *(one.state_dict()["state"] for one in optimizers)]
        torch.testing.assert_close(found, right, rtol=0, atol=0)
        step(model, optimizers)


def test_a_ranks_own_state_has_copies_of_trained_weights_buffers_and_optimizers():
    run_ranks(copy_own_state, ranks=1, backend=None)


def fit(runs, steps, options, loaded=None, stage="fit"):
    """Calls the hooks as Lightning does. Returns the callback and its trainer."""
    events = lightning.Events(Options.of(**options))
    trainer = SimpleNamespace(
        strategy=SimpleNamespace(model=nn.ModuleList(run.model for run in runs)),
        optimizers=[run.optimizer for run in runs],
        state=SimpleNamespace(fn=stage),
        callbacks=["other"],
        fit_loop=SimpleNamespace(epoch_loop=None),
        global_step=0,
        loggers=[],
        save_checkpoint=print,
    )
    for one in events, lightning.Events(Options.of()):
        one.join(trainer)
    assert trainer.callbacks == [events, "other"]
    if loaded is not None:
        events.on_load_checkpoint(trainer, None, loaded)
    events.on_train_start(trainer, None)
    events.on_save_checkpoint(trainer, None, early := {})
    assert set(early) == set(loaded or ()) & {"tersum", "tersum1"}
    for step in steps:
        events.on_train_batch_start(trainer)
        for index, run in enumerate(runs):
            run.train([step + 100 * index])
    return events, trainer


def fit_and_resume(me):
    heard, runs = listen(), [Run(), Run()]
    events, trainer = fit(runs, range(3), RESIDUALS)
    assert events.statistics()["steps"] == 3
    with pytest.raises(ValueError, match="no distributed training has begun"):
        pickle.loads(pickle.dumps(events)).statistics()
    events.on_save_checkpoint(trainer, None, weights_only := {})
    events.on_save_checkpoint(trainer, None, checkpoint := {"optimizer_states": [], "tersum_x": 0})
    assert weights_only == {} and list(checkpoint)[2:] == ["tersum", "tersum1"]
    dist.broadcast_object_list(written := [checkpoint])
    resumed = [Run().load(run.of_first_rank()) for run in runs]
    fit(resumed, range(3, 6), RESIDUALS, written[0])
    right = [run.train(range(3 + 100 * at, 6 + 100 * at)) for at, run in enumerate(runs)]
    assert [run.train([]) for run in resumed] == right and heard() == []

    fit([Run()], [0], RESIDUALS, {}, "validate")
    assert heard() == []
    fit([Run()], [0, 1], RESIDUALS, {})
    assert ["has no Tersum state" in one for one in heard()] == [True] * (me.rank == 0)

    runs = [Run(), Run()]
    events, trainer = fit(runs, [0], SYNC)
    weights = torch.tensor([run.train([]) for run in runs])
    dist.all_reduce(weights)
    events.on_train_end(trainer, None)
    torch.testing.assert_close(torch.tensor([run.train([]) for run in runs]), weights / 2)


def test_the_callback_resumes_each_part_from_its_own_key_and_averages_at_the_end():
    run_ranks(fit_and_resume, backend="gloo")
