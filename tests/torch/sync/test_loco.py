"""MuLoCo, SparseLoCo and their presets."""

import copy

import pytest
import tersum
import tersum.torch as tt
import torch
import torch.distributed as dist
from loco_reference import Loco, four_levels, largest_of_chunks, network, optimizer_of
from sync_support import flat, train
from tersum._model_sync import ModelSync
from tersum._tensors import array_of
from tersum.torch._groups import backend_of

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

SMALL = ("0.bias", "2.bias", "4.weight", "4.bias")  # below 4096 bytes
HALVES = (("0.",), ("2.", "4."))
MULOCO = {"code": four_levels, "rate": 0.8, "momentum": 0.9, "memory": 0.9}
CASES = {
    "muloco:steps=4": Loco(**MULOCO, dense=SMALL),
    "muloco:steps=4,min_bytes=0,offload=none;0.*=none": Loco(
        **MULOCO, dense=("0.weight", "0.bias")
    ),
    "muloco:steps=4,fragments=2,delay=3": Loco(**MULOCO, dense=SMALL, fragments=HALVES, delay=3),
    "sparseloco:steps=4": Loco(largest_of_chunks, dense=SMALL),
    "sparseloco:steps=4,tile=64,average=senders,min_bytes=0,rate=0.5,delay=1,offload=outer": Loco(
        largest_of_chunks, tile=64, senders=True, rate=0.5, delay=1
    ),
}
BOTH_KINDS = [
    "preset:hundredth,steps=4",
    "sparseloco:steps=4,tile=64,average=senders,min_bytes=0",
]


def start(rank, method, seed=0, **options):
    model = network(rank.device, seed)
    optimizer = optimizer_of(model)
    return model, optimizer, tt.sync(model, optimizer, method, **options)


def trained(rank, methods):
    return [train(*start(rank, method)[:2], rank.rank, range(13)) for method in methods]


def beside_the_reference(rank):
    device = rank.device if rank.device.type == "cuda" else "cpu"  # for the same inner steps
    expected = [one.run(rank.size, 13, device) for one in CASES.values() if rank.rank == 0]
    return trained(rank, CASES), expected


@pytest.mark.everyday
def test_each_method_is_its_mathematics(job):
    results = job(beside_the_reference, ranks=3)
    for rank, (found, _) in enumerate(results):
        for method, own, expected in zip(CASES, found, results[0][1], strict=True):
            assert (own - expected[rank]).abs().max() < 1e-6, method


def resumes(rank):
    for method in [*CASES, *BOTH_KINDS]:
        model, optimizer, sync = start(rank, method)
        train(model, optimizer, rank.rank, range(4 if "delay=1" in method else 6))  # one in flight
        saved = copy.deepcopy([one.state_dict() for one in (model, optimizer, sync)])
        expected = train(model, optimizer, rank.rank, range(6, 13))
        elsewhere = method.replace("offload=none", "offload=outer")
        model, optimizer, sync = start(rank, elsewhere, seed=1)
        for one, state in zip((model, optimizer, sync), saved):
            one.load_state_dict(state)
        assert torch.equal(train(model, optimizer, rank.rank, range(6, 13)), expected), method


@pytest.mark.ci
def test_a_run_resumes_bit_for_bit_within_a_round(job):
    job(resumes)


def in_each_place(rank, dtype):
    results = []
    for offload in ("none", "outer", "all"):
        for method in BOTH_KINDS:
            model = network(rank.device).to(dtype)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            sync = tt.sync(model, optimizer, f"{method},warmup=1,offload={offload}")
            for step in range(10):
                torch.manual_seed(10 * step + rank.rank)
                for parameter in model.parameters():
                    parameter.grad = torch.randn(parameter.shape).to(parameter)
                optimizer.step()
            (copied, *_) = sync._rounds.parts[0].values.values()
            assert copied.device == (torch.device("cpu") if offload == "all" else rank.device)
            sync.average()
            results.append(flat(model))
    return torch.stack(results).view(3, -1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_place_of_the_state_changes_no_bit(job, dtype):
    first, second = job(in_each_place, dtype)
    assert torch.equal(first, second)
    assert all(torch.equal(one, first[0]) for one in first)


def with_two_optimizers(rank):
    rules = {"2.weight": "qint:bits=8+ef", "*.bias": "bf16"}
    one = train(*start(rank, BOTH_KINDS[0], rules=rules)[:2], rank.rank, range(8))
    model = network(rank.device)
    two = [optimizer_of(model), optimizer_of(model)]
    del two[0].param_groups[1], two[1].param_groups[0]
    tt.sync(model, two, BOTH_KINDS[0], rules=rules)
    assert torch.equal(train(model, two, rank.rank, range(8)), one)
    assert not torch.equal(trained(rank, BOTH_KINDS[:1])[0], one)


def test_muon_beside_adamw_takes_rules_for_both(job, capfd):
    job(with_two_optimizers)
    assert "matches no" not in capfd.readouterr().err


def with_momentum_twice(rank):
    for method in "bsp|dgc", "diloco|dgc", "diloco:outer=sgd|dgc", "diloco|topk+ef", "bsp|topk+ef":
        model = torch.nn.Linear(512, 512, device=rank.device)
        tt.sync(model, torch.optim.SGD(model.parameters(), momentum=0.9), method).close()


def test_a_compressor_with_a_second_momentum_gets_a_warning(job, capfd):
    job(with_momentum_twice)
    said = capfd.readouterr().err
    assert (said.count("SGD with momentum=0"), said.count("outer=sgd")) == (1, 1)


def savings(rank):
    for method, least in ("preset:hundredth", 100), ("preset:thousandth", 1000):
        model = torch.nn.Linear(512, 512, device=rank.device)
        optimizer = torch.optim.SGD(model.parameters())
        sync = tt.sync(model, optimizer, method)
        while sync.statistics()["meetings"] < 2:
            model.weight.grad = torch.randn(512, 512).to(rank.device)
            optimizer.step()
        counters = sync.statistics()
        assert counters["dense_bytes"] >= least * counters["sent_bytes"] > 0


def test_the_presets_save_what_their_names_say(job):
    job(savings, ranks=4)


def refusals(rank):
    for method, words in {
        "preset:small": "bsp|preset:small",
        "preset:hundredth,stepz=3": "steps",
        "hundredth": "write preset:hundredth",
        "preset:hundredth+ef": "presets are",
        "muloco:average=senders": "sends some elements",
        "muloco:offload=disk": "outer",
        "muloco:steps=4,delay=5": "longer than steps",
        "muloco;embed*=none": "matches no parameter",
        "muloco;*.bias": "name=compressor",
        "asp;*.bias=bf16": "of all ranks",
    }.items():
        with pytest.raises(ValueError, match=words.replace("|", r"\|")):
            start(rank, method)
    model = torch.nn.parallel.DistributedDataParallel(network(rank.device))
    with pytest.raises((ValueError, dist.DistBackendError), match=r"a method of sync\(\)"):
        tt.compress(model, "preset:hundredth")


def test_wrong_specs_name_the_remedy(job):
    job(refusals)


def in_wrong_memory(rank):
    def create(method, *devices):
        arrays = {str(one): (array_of(torch.ones(8, device=one)), None) for one in devices}
        ModelSync(world, arrays, method)

    world = backend_of().split()
    with pytest.raises(tersum.InvalidArgument, match="add offload=outer"):
        create("diloco", rank.device)
    with pytest.raises(tersum.InvalidArgument, match="all on one GPU"):
        create("muloco", "cpu", rank.device)
    with pytest.raises(tersum.Mismatch, match="offload=all goes with CPUs"):
        create("muloco", rank.device if rank.rank else "cpu")


def test_the_library_refuses_memory_that_does_not_suit(job, device):
    if device == "cpu":
        pytest.skip("needs a GPU")
    job(in_wrong_memory)
