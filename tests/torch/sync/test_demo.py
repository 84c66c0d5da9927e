"""tersum.torch.DeMo: its mathematics, its bytes and its checkpoints."""

import io
import warnings

import pytest
import tersum.torch as tt
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from demo_support import Model, Reference, drawn_gradient, train, weights
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

pytestmark = [pytest.mark.on_gloo, pytest.mark.on_gpus]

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


def test_it_resumes_bit_for_bit(job, device, tmp_path):
    if device == "cpu" or torch.accelerator.device_count() < 2:
        job(resume, tmp_path)
    else:  # where the GPUs of a host share the residuals of other compressors
        job(resume, tmp_path, ranks=4, hosts="aabb")


def save_all(rank):
    model, optimizer = make(rank)
    train(model, optimizer, rank, range(3))
    every, own = optimizer.state_dict(all_ranks=True), optimizer.state_dict()
    return through_a_file(model.cpu().state_dict()), every, own


def go_on(rank, model_state, *states):
    results = []
    for state in states:
        model, optimizer = make(rank)
        model.load_state_dict(model_state)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            if state is not None:
                optimizer.load_state_dict(state)
        train(model, optimizer, rank, range(3, 5))
        results.append((weights(model), [str(warning.message) for warning in caught]))
    return results


def test_other_ranks_take_on_the_momenta_of_all_or_say_that_they_have_none(job):
    model, every, own = job(save_all)[0]
    ranks = job(go_on, model, every, own, None, ranks=3)
    for with_all, with_one, with_none in ranks:
        assert not with_all[1]
        assert torch.equal(with_all[0], ranks[0][0][0])
        assert not torch.equal(with_all[0], with_none[0])
        assert "those of rank 0 of 2" in with_one[1][0]
        assert torch.equal(with_one[0], with_none[0])
    (first,), (second,) = job(go_on, model, own)
    assert torch.equal(first[0], second[0])
    assert not first[1]
    assert "start from zero on rank 1 of 2" in second[1][0]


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
