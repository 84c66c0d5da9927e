"""Residuals on a GPU: their checkpoints, their memory, and a change of the loss scale."""

import copy
import io
import lzma
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from gpu_support import ONE_HOST, TWO_HOSTS, TWO_HOSTS_OF_TWO, join_beside_nccl, require_gpus
from moved_specs import ENVIRONMENT, JOBS, SHARED, STORED, Given, Training, in_job
from tersum._exchange import kept
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _needs_the_ledger_and_the_bits_of_the_cpu(device):
    if device != "simgpu":
        pytest.skip("needs the simulated GPU")


class ByRank(kept.ExchangeOptions):
    def __init__(self, **options):
        super().__init__(**{**options, "residuals_by_host": False})


def goes_on(rank, interface, spec, stored):
    def resumed():
        training = Training(rank, interface, spec, rank.device)
        training.load(copy.deepcopy(stored[rank.rank][spec]["state"]))
        return training.train(range(2, 7), scale=0)

    found = resumed()
    if spec not in SHARED:  # The recorded workers were ranks. Hosts select and round differently.
        assert found.isfinite().all(), spec
        with mock.patch.object(kept, "ExchangeOptions", ByRank):
            found = resumed()
    saved, expected = stored[0][spec]["weights"]
    if interface == "horovod" and spec in SHARED:
        assert (found - expected).norm() < 0.03 * (saved - expected).norm(), spec
    elif spec.startswith("lean"):  # The same residuals arrive through another codec.
        assert (found - expected).norm() < 0.01 * (saved - expected).norm(), spec
    elif spec.startswith("dgc"):  # That release rounded differently when it took the momentum out.
        assert (found - expected).norm() < 1e-6 * expected.norm()
    else:
        assert torch.equal(found, expected), spec


@pytest.mark.ci
@pytest.mark.parametrize(("interface", "hosts"), JOBS)
def test_state_of_specs_that_the_cpu_compressed_in_1_7_0(job, interface, hosts):
    require_gpus(hosts)
    stored = torch.load(io.BytesIO(lzma.decompress(STORED.read_bytes())))[interface, hosts]
    job(in_job, interface, goes_on, stored, backend=None, hosts=hosts, environment=ENVIRONMENT)


def takes_turns_with_the_cpu(rank):
    join_beside_nccl(rank)
    places = [("cpu", dist.new_group(backend="gloo")), (rank.device, None)]
    for spec in (
        "lean+ef",
        "qint:block=64+ef=int8",
        "randomk:k=99+ef=int8",
        "randomblock:k=99+ef=int8",
    ):
        for before, after in places, reversed(places):
            first, second = (Training(rank, "ddp", spec, *place) for place in (before, after))
            first.train(range(2))
            second.load(first.state())
            assert torch.equal(second.train(range(2, 6)), first.train(range(2, 6))), spec


@pytest.mark.parametrize("hosts", [ONE_HOST, TWO_HOSTS_OF_TWO])
def test_a_checkpoint_moves_between_cpu_and_gpu_with_all_its_bits(job, hosts):
    require_gpus(hosts)
    job(takes_turns_with_the_cpu, backend=None, hosts=hosts, environment=ENVIRONMENT)


def with_growing_scale(rank, spec, device, group=None):
    """Returns the last gradients, and the bytes that the last step has moved to the host."""
    model = DistributedDataParallel(Given([(131, 401)]).to(device), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.9 * spec.startswith("dgc"))
    scaler = torch.amp.GradScaler(device.type, init_scale=1, growth_factor=3, growth_interval=1)
    tersum.torch.compress(model, spec, optimizer=optimizer)
    for step in range(3):
        optimizer.zero_grad()
        torch.accelerator.synchronize()
        before = torch.simgpu.ledger().to_host
        scaler.scale(model(10 * step + rank.rank, 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    torch.accelerator.synchronize()
    moved = torch.simgpu.ledger().to_host - before
    return model.module.weights[0].grad.cpu(), moved


def rescales(rank):
    join_beside_nccl(rank)
    gloo = dist.new_group(backend="gloo")
    for spec in "topk+ef", "dgc", "sign+ef=int8", "sbc+ef21", "powersgd+ef":
        found, moved = with_growing_scale(rank, spec, rank.device)
        assert torch.equal(found, with_growing_scale(rank, spec, torch.device("cpu"), gloo)[0]), (
            spec
        )
        assert moved < found.numel() / 2, spec


def test_a_new_loss_scale_leaves_the_residuals_on_the_gpu(job):
    job(rescales, backend=None, hosts=TWO_HOSTS)


def bytes_for_each_element(rank, spec):
    join_beside_nccl(rank)
    model = DistributedDataParallel(Given([(512, 512)] * 32).to(rank.device), init_sync=False)
    torch.accelerator.synchronize()
    before = torch.simgpu.ledger().device
    tersum.torch.compress(model, spec)
    return (torch.simgpu.ledger().device - before) / (32 * 512 * 512)


def test_a_method_with_rounds_takes_no_copy_of_the_gradients(job):
    sizes = {"TERSUM_DEVICE_SLICE_BYTES": "1M", "TERSUM_DEVICE_CREDIT_BYTES": "4M"}
    options = {"backend": None, "hosts": TWO_HOSTS, "environment": sizes}
    assert all(8 <= taken < 10 for taken in job(bytes_for_each_element, "gtopk+ef", **options))
