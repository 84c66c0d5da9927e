"""tersum.torch.DeMo: its mathematics, its bytes and its checkpoints."""

import copy
import io
from pathlib import Path

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from demo_support import Model, Reference, drawn_gradient, train, weights
from tersum.torch._feedback import fetching
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

SETTINGS = [
    {"k": 32, "beta": 0.999, "alpha": 1.0, "update": "sign", "average": "senders"},
    {"k": 300, "beta": 0.9, "alpha": 0.2, "update": "orthogonal", "average": "all"},
]
RATES = [0.01, 0.005, 0.0025, 0.00125]


def step_by_drawn_gradients(rank, settings):
    model = Model(seed=rank.rank).to(rank.device)
    optimizer = tt.DeMo(model, RATES[0], weight_decay=0.1, **settings)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    for step in range(len(RATES)):
        for p in model.parameters():
            p.grad = drawn_gradient(p.shape, rank.rank, step).to(rank.device)
        optimizer.step()
        scheduler.step()
    return {name: value.cpu() for name, value in model.state_dict().items()}


@pytest.mark.everyday
@pytest.mark.parametrize("settings", SETTINGS)
def test_all_ranks_have_the_weights_of_the_reference(job, settings):
    # Neither of these may change an optimizer's mathematics.
    environment = {"TERSUM_COMPRESS_MIN_BYTES": "1000000", "TERSUM_PLAN": "auto"}
    first, *others = job(step_by_drawn_gradients, settings, ranks=3, environment=environment)
    assert all(torch.equal(other[name], first[name]) for other in others for name in first)
    for name, start in Model().named_parameters():
        if not start.numel():
            continue
        reference = Reference(start.detach(), 3, {**settings, "weight_decay": 0.1})
        for step, rate in enumerate(RATES):
            reference.step([drawn_gradient(start.shape, r, step) for r in range(3)], rate)
        error = (first[name] - reference.weight).abs()
        if settings["update"] == "sign":  # rounding may flip the sign of a number near 0
            assert (error > 1e-6).double().mean() < 1e-3, name
        else:  # a card orthogonalises in bf16
            assert error.norm() < 0.03 * (start - reference.weight).norm(), name


def learn(rank):
    model = Model().to(rank.device)
    optimizer = tt.DeMo(model, 3e-3)
    tokens = torch.arange(131).to(rank.device)[:24]
    before = model(tokens).item()
    for _ in range(30):
        optimizer.zero_grad()
        model(tokens).backward()
        optimizer.step()
    return model(tokens).item() / before


def test_it_lowers_the_loss(job):
    assert max(job(learn)) < 0.5


def count_bytes(rank):
    model = torch.nn.Linear(256, 128, bias=False).to(rank.device)
    optimizer = tt.DeMo(model, k=16)
    for step in range(2):
        model.weight.grad = drawn_gradient((128, 256), rank.rank, step).to(rank.device)
        optimizer.step()
    assert torch.equal(model.weight.grad.cpu(), drawn_gradient((128, 256), rank.rank, 1))
    return optimizer.statistics()


def test_it_counts_its_bytes(job):
    for counters in job(count_bytes, ranks=3):
        assert (counters["steps"], counters["skipped_steps"]) == (2, 0)
        assert counters["sent_bytes"] == 2 * 2 * (8 * 16 * 3.5 + 4)  # steps, peers, tiles, a hash
        assert counters["dense_bytes"] == pytest.approx(2 * 4 / 3 * 4 * 128 * 256, abs=2)
        assert counters["setup_bytes"] > 0


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def make(rank, seed=0, dtype=torch.float32):
    model = Model(seed).to(rank.device, dtype)
    groups = [{"params": model.table.parameters(), "k": 8, "update": "orthogonal"}]
    groups.append({"params": [p for p in model.parameters() if p is not model.table.weight]})
    return model, tt.DeMo(model, 0.01, alpha=0.5, params=groups)


def resume(rank, folder):
    for dtype, way in (torch.bfloat16, "own"), (torch.float32, "all"), (torch.float32, "dcp"):
        model, optimizer = make(rank, 0, dtype)
        train(model, optimizer, rank, range(3))
        if way == "dcp":
            dcp.save(dict(zip("mo", get_state_dict(model, optimizer))), checkpoint_id=folder)
        else:
            saved = through_a_file([model.state_dict(), optimizer.state_dict(way == "all")])
        train(model, optimizer, rank, range(3, 6))

        again, resumed = make(rank, 1, dtype)
        if way == "dcp":
            state = dict(zip("mo", get_state_dict(again, resumed)))
            dcp.load(state, checkpoint_id=folder)
            set_state_dict(again, resumed, model_state_dict=state["m"], optim_state_dict=state["o"])
        else:
            train(again, resumed, rank, [9])  # loading forgets it
            again.load_state_dict(saved[0])
            resumed.load_state_dict(saved[1])
        resumed.load_state_dict(resumed.state_dict())  # as Accelerate does
        train(again, resumed, rank, range(3, 6))
        assert torch.equal(weights(again), weights(model)), way
        assert resumed.state[again.scale]["step"] == 6


@pytest.mark.ci
def test_it_resumes_bit_for_bit(job, device, tmp_path):
    if device == "cpu" or torch.accelerator.device_count() < 2:
        job(resume, tmp_path)
    else:  # where the GPUs of a host share the residuals of other compressors
        job(resume, tmp_path, ranks=4, hosts="aabb")


def walked(value):
    if isinstance(value, dict):
        return {key: walked(one) for key, one in value.items()}
    if isinstance(value, list):
        return list(map(walked, value))
    return value.cpu().clone() if isinstance(value, torch.Tensor) else value


def saved_by_rank_0(rank):
    """The other ranks go on to their next step."""
    model, optimizer = make(rank)
    files = []
    for step, way in enumerate([dict, copy.deepcopy, walked], 1):
        train(model, optimizer, rank, [step])
        if rank.rank == 0:
            files.append([copy.deepcopy(model.state_dict()), way(optimizer.state_dict())])
            files[0] = through_a_file(files[0])
    train(model, optimizer, rank, range(4, 6))
    files = [through_a_file(walked(files))]
    dist.broadcast_object_list(files)
    for step, (of_model, of_optimizer) in enumerate(files[0], 1):
        again, resumed = make(rank, 1)
        again.load_state_dict(of_model)
        if rank.rank == 0 or step > 1:  # Before the first step, one rank's load is enough.
            resumed.load_state_dict(of_optimizer)
        train(again, resumed, rank, range(step + 1, 6))
        assert torch.equal(weights(again), weights(model)), step


def test_the_file_of_rank_0_has_all_momenta(job, capfd):
    job(saved_by_rank_0, ranks=3)
    assert "momenta" not in capfd.readouterr().err


def as_their_parent(rank):
    fetching.has_started_others = lambda _: rank.rank == 0
    model, optimizer = make(rank)
    train(model, optimizer, rank, range(2))
    dist.destroy_process_group()
    return [one["rank"] for one in through_a_file(optimizer.state_dict())["tersum"]["0"]]


def test_a_rank_0_that_has_started_the_others_fetches_before_it_lets_them_go(job):
    assert job(as_their_parent) == [[0, 1], [1]]


def save_all(rank, folder):
    model, optimizer = make(rank)
    train(model, optimizer, rank, range(3))
    dcp.save({"optimizer": optimizer}, checkpoint_id=folder)
    every, own = optimizer.state_dict(all_ranks=True), through_a_file(optimizer.state_dict())
    dist.barrier()
    return through_a_file(model.cpu().state_dict()), every, own


def go_on(rank, model_state, *states):
    results = []
    for state in states:
        model, optimizer = make(rank)
        model.load_state_dict(model_state)
        if isinstance(state, Path):
            dcp.load({"optimizer": optimizer}, checkpoint_id=state)
        elif state is not None:
            optimizer.load_state_dict(state)
        train(model, optimizer, rank, range(3, 5))
        results.append(weights(model))
    return results


def test_other_ranks_take_on_the_momenta_of_all_or_say_which_they_lack(job, tmp_path, capfd):
    (model, every, of_0), (_, _, of_1) = job(save_all, tmp_path)
    without = {key: one for key, one in every.items() if key != "tersum"}
    ranks = job(go_on, model, every, of_0, tmp_path, of_1, without, None, ranks=3)
    for *whole, with_one, with_none, fresh in ranks:
        assert all(torch.equal(one, ranks[0][0]) for one in whole)
        assert torch.equal(with_none, fresh)
        assert not any(torch.equal(with_one, other) for other in (whole[0], fresh))
    lines = [line for line in capfd.readouterr().err.splitlines() if "momenta" in line]
    assert len(lines) == 2 and "rank 0" in lines[0] and "the checkpoint lacks them" in lines[1]


def step_on_both_devices(rank):
    results = []
    for device in "cpu", rank.device:
        own = type(rank)(rank.rank, rank.size, torch.device(device))
        results.append(step_by_drawn_gradients(own, SETTINGS[0]))
    dist.barrier()
    return results


def test_a_gpu_gives_the_bits_of_the_cpu(job, device):
    if device == "cpu":
        pytest.skip("needs a GPU")
    on_cpu, on_gpu = job(step_on_both_devices)[0]
    assert all(torch.equal(on_cpu[name], on_gpu[name]) for name in on_cpu)
