"""The state that a newcomer gets: its values, and the host memory that it takes on the way."""

import ctypes
import time
import types
from pathlib import Path

import numpy
import pytest
import tersum.torch as tt
import torch
from members import PATIENT, run, sgd, step
from ports import free_port
from tersum import _library
from tersum._elastic import ElasticJob
from tersum._tensors import digests_of
from tersum.torch._elastic.transfer import Incoming, Outgoing
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

pytestmark = pytest.mark.long

# Large blocks go back to the system when they are freed, so that the peak counts live memory.
M_MMAP_THRESHOLD, THRESHOLD = -3, 1 << 17


def status(name):
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


def joins(host):
    """Returns the peak of further host memory in copies of the state, and a hash of the state."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, THRESHOLD)
    torch.manual_seed(host.index)
    inner = nn.Sequential(*(nn.Linear(1200, 1200) for _ in range(16)), nn.Linear(1200, 1))
    inner[:-1].requires_grad_(False)  # as with LoRA, so that no gradients blur the peak
    # DDP's broadcast makes a copy of the model, which another thread might free too late.
    model = DistributedDataParallel(inner.to(host.device), init_sync=False)
    optimizer = torch.optim.AdamW(inner[-1].parameters())
    if host.index == 0:
        model(torch.ones(1, 1200, device=host.device)).sum().backward()
        optimizer.step()
    job = host.elastic(model, optimizer)
    tt.compress(model, "preset:lean")
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak so far
    before = status("VmRSS")
    for _ in job.steps(1):
        copies = (status("VmHWM") - before) / sum(one.nbytes for one in model.parameters())
        moments = [one for state in optimizer.state.values() for one in state.values()]
        hashes = digests_of([*model.parameters(), *moments]), [one.device.type for one in moments]
        optimizer.zero_grad()
        model(torch.ones(1, 1200, device=host.device)).sum().backward()
        optimizer.step()
    job.close()
    return copies, hashes


def test_each_host_holds_one_copy_of_the_state(job):
    copies, hashes = zip(*run(job, joins))
    assert all(one == hashes[0] for one in hashes)
    print("copies of the state:", copies)
    sender, its_neighbour, newcomer, its_other_rank = copies
    assert 0.9 < sender < 1.4 and 0.9 < newcomer < 1.4, copies
    assert its_neighbour < 0.4 and its_other_rank < 0.4, copies


def comes_late(host, folder):
    """The newcomer gets the state in its first call of steps(), and loads it again in the next."""
    model = host.model("ddp", seed=host.index)
    optimizer, average = sgd(model), AveragedModel(model.module)
    while host.index == 1 and not (folder / "second call").exists():
        time.sleep(0.02)
    job = host.elastic(model, optimizer, min_ranks=2, state={"average": average})
    tt.compress(model, "none")
    for _ in job.steps(1):
        step(model, optimizer, [job.rank])
    if host.index == 1:
        model.module[0].weight.data.zero_()  # which must not count
    for _ in job.steps():
        (folder / "second call").touch()
        step(model, optimizer, [job.rank])
        average.update_parameters(model.module)
        if job.members == 2:
            break
    job.close()
    momenta = [state["momentum_buffer"] for state in optimizer.state.values()]
    return digests_of([*model.parameters(), *average.state_dict().values(), *momenta])


def test_a_newcomer_keeps_the_state_for_a_later_call(job, tmp_path):
    first, *others = run(job, comes_late, tmp_path)
    assert others == [first] * 3


def read_back(state):
    outgoing = Outgoing(state)
    memory = memoryview(bytearray(outgoing.size))
    outgoing.write(memory)
    return memory, Incoming(memory, types.SimpleNamespace(model=None), from_first_rank=False)


def test_tensors_of_every_kind_arrive_as_they_were(device):
    square = torch.arange(36.0, device=device).view(6, 6)
    tensors = {
        "three bytes": torch.tensor([True, False, True]),
        "bf16": square.bfloat16(),
        "square": square,
        "tied": square.detach(),
        "transposed": square.t(),
        "column": square[:, 2:3],
        "expanded": square[0].expand(4, 6),
        "conjugate": torch.tensor([1 + 2j], dtype=torch.complex128).conj(),
        "channels last": torch.rand(2, 3, 4, 5).to(memory_format=torch.channels_last),
        "sparse": torch.eye(3).to_sparse(),
        "parameter": nn.Parameter(torch.ones(2)),
        "scalar": torch.tensor(7),
        "empty": torch.empty(0, 3),
    }
    memory, incoming = read_back({"tensors": tensors, "others": [numpy.arange(3), "text", (1, 2)]})
    state = incoming.restore(incoming.outline, square.device)
    memory[:] = bytes(len(memory))  # as the library frees it
    arrived = state["tensors"]
    for name, tensor in tensors.items():
        assert (type(arrived[name]), arrived[name].device) == (type(tensor), tensor.device), name
        torch.testing.assert_close(arrived[name].cpu(), tensor.cpu(), rtol=0, atol=0)
    assert arrived["tied"] is arrived["square"]
    assert arrived["channels last"].is_contiguous(memory_format=torch.channels_last)
    assert state["others"][0].tolist() == [0, 1, 2] and state["others"][1:] == ["text", (1, 2)]


@pytest.mark.parametrize(
    ("own", "fits"),
    [
        (torch.zeros(2, 3), True),
        (torch.zeros(3, 2).t(), True),
        (torch.zeros(3, 2), False),
        (torch.zeros(2, 3, dtype=torch.int32), False),
    ],
)
def test_a_tensor_takes_the_values_in_place_only_if_it_fits(own, fits):
    sent = torch.arange(1.0, 7).view(2, 3)
    _, incoming = read_back(sent)
    arrived = incoming.restore(incoming.outline, into=own)
    assert torch.equal(arrived, sent)
    assert (arrived is own) == fits == bool(own.any())


def without_write(rank, address):
    """A C program may leave `write` NULL, and point to its own copy of the state."""
    state, loaded = ctypes.create_string_buffer(b"the state", 9), []

    def save(_, data, size):
        data[0], size[0] = ctypes.addressof(state), len(state)
        return 0

    def leave_out(_, *fields):
        options = present(size_of(present), *fields[:-1])
        options.save = _library.SaveState(save)
        return options

    present, size_of = _library.ElasticOptions, ctypes.sizeof
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_library, "ElasticOptions", leave_out)
        patch.setattr(ctypes, "sizeof", lambda kind: 0 if kind is leave_out else size_of(kind))
        where = {"join" if rank.rank else "listen": address}
        job = ElasticJob(None, lambda memory: loaded.append(bytes(memory)), min_ranks=2, **where)
    job.add_exchange({"(one)": ((1,), 0)})
    job.begin_step()
    job.skip(0)
    job.finish_step()
    job.leave()
    return loaded


def test_a_program_without_the_function_write_still_sends_its_state(job):
    address = f"127.0.0.1:{free_port()}"
    loaded = job(without_write, address, backend=None, environment=PATIENT)
    assert loaded == [[], [b"the state"]]
