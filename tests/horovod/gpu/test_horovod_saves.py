"""A save of a DistributedOptimizer is whole, never fails, and never changes the training."""

import copy
import gc
import io
import json
import threading
import time
import warnings
import weakref
from unittest import mock

import pytest
import saves_anywhere
import tersum.horovod.torch as hvd
import torch
import torch.distributed.checkpoint as dcp
from horovod_support import Given, distributed, run, train
from saves_anywhere import SPEC, FrontEnd, Loop, Net
from tersum._exchange.kept import KeptExchange
from torch.utils._pytree import tree_map_only

pytestmark = pytest.mark.long


class Horovod(FrontEnd):
    beginnings = "", "xz"

    def __init__(self):
        self.model = Net()
        self.optimizer = distributed(self.model, SPEC, settings={"lr": 1})
        clear = self.optimizer.zero_grad

        def zero_grad():
            if self.optimizer._reducer.step is not None:
                self.optimizer.synchronize()
            clear()

        self.optimizer.zero_grad = zero_grad

    def file_for_resume(self, own):
        return hvd.broadcast_object(own)


class Late(Loop):
    """Rank 0 saves after each pass, which the other rank begins earlier or later."""

    def backward(self, number):
        time.sleep(0.05 * (self.rank.rank == number // 2 % 2))
        super().backward(number)
        self.chance = 1
        self.pause()
        self.chance = 0


def on_a_timer(rank):
    loop, is_over, saved = Loop(Horovod(), rank, seed=1, chance=0), threading.Event(), []

    def save():
        while not is_over.wait(0.001):
            torch.save(loop.front.optimizer.state_dict(), io.BytesIO())
            saved.append(True)

    (timer := threading.Thread(target=save)).start()
    weights = loop.run()
    is_over.set()
    timer.join()
    assert saved
    return weights


def outlives_its_optimizer(rank):
    """The collector may free an optimizer while a hook of another model's pass holds its watch."""
    front = Horovod()
    Loop(front, rank, seed=1, chance=0).run()
    watch, plan = front.optimizer._reducer.plan.watch, weakref.ref(front.optimizer._reducer.plan)
    del front
    gc.collect()
    assert plan() is None
    watch.look()


def test_a_freed_optimizer_does_not_fail_a_backward_pass(job):
    run(job, outlives_its_optimizer)


def saves_after_a_doubt(rank):
    loop = Loop(front := Horovod(), rank, seed=0, chance=0)
    loop.letters = "bszbszx"
    loop.run()
    front.optimizer.zero_grad()
    for parameter in front.model.parameters():
        parameter.data.add_(1)  # as an update by hand
    front.model(torch.zeros(2, saves_anywhere.SIZE), lambda: None).backward()
    front.optimizer.synchronize()
    assert not front.optimizer._reducer.plan.watch.has_state
    torch.save(front.optimizer.state_dict(), file := io.BytesIO())
    delivered = saves_anywhere.delivered_after_resume(Horovod(), file.getvalue())
    assert loop.owed.any()
    torch.testing.assert_close(delivered, loop.owed, rtol=0, atol=1e-4)


def test_a_save_has_what_is_still_owed_after_a_doubt(job):
    run(job, saves_after_a_doubt)


def anywhere(rank, seed):
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "the checkpoint")
        saves_anywhere.check(rank, Horovod, seed)
        right = Loop(Horovod(), rank, seed=1, chance=0).run()
        assert torch.equal(Late(Horovod(), rank, seed=1, chance=0).run(), right)
    assert torch.equal(on_a_timer(rank), right)


@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.long) for n in (2, 3, 4))])
def test_saves_at_random_places_change_no_bit_and_lose_no_gradient(job, seed):
    run(job, anywhere, seed)


def trained(rank, spec=SPEC, shapes=((64, 64), (32, 64)), steps=range(2), **settings):
    model = Given(rank.device, shapes)
    optimizer = distributed(model, spec, settings={"lr": 1, **settings})
    train(model, optimizer, rank.rank, steps)
    return model, optimizer


def next_update(rank, model, optimizer):
    for weight in model.weights:
        weight.data.zero_()
    return train(model, optimizer, rank.rank, [2])


def through_json_and_safetensors(state):
    import safetensors.torch

    tensors = {key: one for key, one in state.items() if torch.is_tensor(one)}
    groups = json.loads(json.dumps(state["param_groups"]))
    loaded = safetensors.torch.load(safetensors.torch.save(tensors))
    return {"state": {}, "param_groups": groups, **loaded}


def check_formats(rank, folder):
    lean = trained(rank, "preset:lean")[1]
    plain = torch.optim.SGD(lean.param_groups[0]["params"], 1).state_dict()
    assert copy.deepcopy(lean.state_dict()) == plain

    first = trained(rank)
    live = first[1].state_dict()
    groups = through_json_and_safetensors(live)
    assert groups["param_groups"][0].keys() == plain["param_groups"][0].keys()
    walked = tree_map_only(torch.Tensor, lambda one: one.detach().cpu().clone(), live)
    if rank.rank == 0:
        dcp.save({"optimizer": live}, checkpoint_id=folder, no_dist=True)
    walked = hvd.broadcast_object(walked)
    expected = next_update(rank, *first)

    second = trained(rank, steps=())
    second[1].load_state_dict(walked)
    assert torch.equal(next_update(rank, *second), expected)
    third = trained(rank, steps=())
    dcp.load(state := {"optimizer": third[1].state_dict()}, checkpoint_id=folder, no_dist=True)
    third[1].load_state_dict(state["optimizer"])
    assert torch.equal(next_update(rank, *third), expected)

    first[1].load_state_dict(groups)
    with pytest.warns(UserWarning, match="resumes without the residuals"):
        without = next_update(rank, *first)
    assert torch.equal(without, next_update(rank, *trained(rank, steps=())))


def check_lack_of_memory(rank):
    model, optimizer = trained(rank)
    with mock.patch.object(KeptExchange, "fetch", side_effect=MemoryError):
        with pytest.warns(UserWarning, match="lacks the residuals: the host lacks the memory"):
            state = copy.deepcopy(optimizer.state_dict())
    with pytest.warns(UserWarning, match="resumes without the residuals.*memory"):
        optimizer.load_state_dict(state)
    assert next_update(rank, model, optimizer).isfinite().all()


def check_another_shape(rank):
    """The optimizer has no momentum of its own here, so the state holds all that matters."""
    spec, grown, size = f"{SPEC}+momentum=0.5", ((64, 64), (40, 64)), 64 * 64
    first, second = trained(rank, spec), trained(rank, spec, grown, ())
    second[1].load_state_dict(hvd.broadcast_object(first[1].state_dict()))
    got = next_update(rank, *second)
    assert torch.equal(got[:size], next_update(rank, *first)[:size])
    assert torch.equal(got[size:], next_update(rank, *trained(rank, spec, grown, ()))[size:])


def files(rank, folder):
    check_formats(rank, folder)
    check_lack_of_memory(rank)
    check_another_shape(rank)


def test_a_state_survives_formats_and_a_resume_takes_what_fits(job, tmp_path, capfd):
    pytest.importorskip("safetensors")
    run(job, files, tmp_path)
    assert "weights.1" in capfd.readouterr().err
