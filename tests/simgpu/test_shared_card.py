"""Tersum keeps to the rank's own GPU, and to the memory that it has taken at the setup."""

import contextlib
import importlib
import importlib.util
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from launching import count_only_bytes
from rank_processes import Rank, collect_until, preload, run_ranks
from tersum import _library
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

pytestmark = pytest.mark.long

preload("deepspeed.runtime.zero.stage3", "deepspeed.runtime.zero.muon.muon_optimizer")
preload("deepspeed.module_inject.auto_ep_layer")

WIDTH, LEAN = 128, "preset:lean"
ENVIRONMENT = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0"}


def trainer(entry: str, device: torch.device) -> tuple[Any, Callable[[], float]]:
    """Returns a model in bf16, and a function that trains it for a step and returns the loss."""
    torch.manual_seed(0)
    model: Any = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(2)))
    model.to(device, torch.bfloat16)
    torch.manual_seed(dist.get_rank())
    inputs = torch.randn(2, WIDTH).to(device, torch.bfloat16)
    if entry == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif entry == "fsdp2":
        mesh = init_device_mesh(device.type, (dist.get_world_size(),))
        for module in (*model, model):
            fsdp.fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    if entry == "zero2":
        config = {
            "train_micro_batch_size_per_gpu": 2,
            "gradient_accumulation_steps": 3,
            "bf16": {"enabled": True},
            "zero_allow_untested_optimizer": True,
            "zero_optimization": {"stage": 2, "reduce_bucket_size": WIDTH**2},
        }
        deepspeed = importlib.import_module("engines").deepspeed()
        model = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def step() -> float:
        for _ in range(3 if entry == "zero2" else 1):
            loss = model(inputs).float().square().mean()
            if entry == "zero2":
                model.backward(loss)
                model.step()
            else:
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        return float(loss.item())

    return model, step


def library_bytes() -> int:
    return int(torch.simgpu.ledger().device - torch.accelerator.memory_reserved())


def contexts_after_the_trial(rank: Rank, entry: str) -> list[int]:
    count_only_bytes()
    importlib.import_module("tersum_auto").start()  # as `import torch` would
    dist.init_process_group("simnccl")
    _, step = trainer(entry, rank.device)
    step()
    if entry == "ddp":  # It is left alone, and another thread frees what the trial has taken.
        assert collect_until(lambda: library_bytes() == 0)
    step()
    return [index for index in range(2) if torch.simgpu.has_context(index)]


@pytest.mark.ci(only=["ddp-aa-peers"])
@pytest.mark.parametrize("peer_access", ["1", "0"], ids=["peers", "no-peers"])
@pytest.mark.parametrize(("entry", "hosts"), [("ddp", "aa"), ("fsdp2", "aabb")])
def test_a_rank_has_a_context_only_on_its_own_gpu(
    job: Any, capfd: Any, entry: str, hosts: str, peer_access: str
) -> None:
    environment = {**ENVIRONMENT, "SIMGPU_PEER_ACCESS": peer_access, "TERSUM_AUTO": LEAN}
    environment.update({"TERSUM_EMULATE": "20mbit"} if entry == "fsdp2" else {})
    found = job(contexts_after_the_trial, entry, hosts=hosts, backend=None, environment=environment)
    assert found == [[0], [1]] * (len(hosts) // 2)
    assert (
        "takes over" if entry == "fsdp2" else "alone and uncompressed"
    ) in capfd.readouterr().err


def use_the_other_gpu_in_a_thread(rank: Rank) -> None:
    with ThreadPoolExecutor() as thread:
        thread.submit(torch.ones, 1, device=f"simgpu:{1 - rank.device.index}").result()


def test_every_job_fails_with_a_context_that_its_main_thread_has_not_chosen() -> None:
    options: dict[str, Any] = {"ranks": 1, "device": "simgpu", "backend": None}
    with pytest.raises(AssertionError, match="context on GPU 1"):
        run_ranks(use_the_other_gpu_in_a_thread, **options, environment=ENVIRONMENT)
    allowed = {**ENVIRONMENT, "SIMGPU_CHECK_CONTEXTS": "0"}
    run_ranks(use_the_other_gpu_in_a_thread, **options, environment=allowed)


@contextlib.contextmanager
def around_setups(before: Callable[[], Any], after: Callable[[int], Any]) -> Iterator[None]:
    """Calls these around the making of each exchange and DeltaGather. `after` gets the code."""

    def wrapped(function: Any) -> Any:
        def call(*arguments: Any) -> Any:
            before()
            after(code := function(*arguments))
            return code

        return call

    names = "tersum_exchange_replan", "tersum_delta_create"
    functions = {name: wrapped(getattr(_library._functions, name)) for name in names}
    with mock.patch.multiple(_library._functions, **functions):
        yield


def train_on_a_full_card(rank: Rank, entry: str, choices: dict[str, str]) -> list[float]:
    model, step = trainer(entry, rank.device)
    with around_setups(torch.simgpu.empty_cache, lambda _: torch.simgpu.fill_cache()):
        tersum.torch.compress(model, LEAN, **choices)
        losses = [step() for _ in range(3)]
    assert torch.accelerator.get_memory_info()[0] == 0
    return losses


@pytest.mark.ci(only=["zero2"])
@pytest.mark.parametrize(
    ("entry", "choices"),
    [("zero2", {"accumulation": "local"}), ("fsdp2", {"weights": "delta:share=gpu"})],
    ids=["zero2", "fsdp2"],
)
def test_training_goes_on_when_the_cache_fills_the_card_after_the_setup(
    job: Any, capfd: Any, entry: str, choices: dict[str, str]
) -> None:
    if entry == "zero2" and not importlib.util.find_spec("deepspeed"):
        pytest.skip("needs DeepSpeed")
    environment = {**ENVIRONMENT, "TERSUM_LOG": "debug"}
    options = {"hosts": "aabb", "backend": "simnccl", "environment": environment}
    for first, _, last in job(train_on_a_full_card, entry, choices, **options):
        assert last < 0.9 * first
    assert "buffers for slices are full" not in capfd.readouterr().err


def set_up_without_room(rank: Rank, free: int) -> list[str] | list[float]:
    """Returns the losses, or else the errors of the setups, for which rank 1 has `free` bytes."""
    model, step = trainer("ddp", rank.device)
    kept, errors = [], []

    def fill() -> None:
        if rank.rank == 1:
            size = (torch.accelerator.get_memory_info()[0] - free) // 512 * 512
            kept.append(torch.empty(size, dtype=torch.uint8, device=rank.device))

    def note(code: int) -> None:
        errors.append(_library._functions.tersum_error_name(code).decode())
        kept.clear()

    failure = contextlib.nullcontext() if free else pytest.raises(Exception, match="OutOfMemory")
    with around_setups(fill, note), failure:
        tersum.torch.compress(model, LEAN)
        return [step() for _ in range(3)]
    return errors


@pytest.mark.ci
def test_all_ranks_hear_that_one_has_no_room_at_the_setup(job: Any) -> None:
    options = {"hosts": "ab", "backend": "simnccl", "environment": ENVIRONMENT, "timeout": 60}
    assert job(set_up_without_room, 0, **options) == [["OutOfMemory"]] * 2


@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_the_cpu_compresses_if_a_gpu_has_no_room_for_the_buffers(
    job: Any, capfd: Any, hosts: str
) -> None:
    """With 65 KiB the status words of an exchange fit, and its buffers do not."""
    options = {"hosts": hosts, "backend": "simnccl", "environment": ENVIRONMENT, "timeout": 60}
    for first, _, last in job(set_up_without_room, 65 << 10, **options):
        assert last < 0.9 * first
    assert capfd.readouterr().err.count("a GPU has no room for lean") == 1


def bytes_of_delta_gathers(rank: Rank) -> list[int]:
    sizes, gathers = [], []
    with tersum.Communicator() as communicator:
        for round_bytes in (0, 2 << 20):
            before = library_bytes()
            gathers.append(tersum.DeltaGather(communicator, {}, 0, "pinned", round_bytes))
            sizes.append(library_bytes() - before)
        with pytest.raises(tersum.InvalidArgument, match="round_bytes"):
            tersum.DeltaGather(communicator, round_bytes=-1)
    return sizes


def test_shorter_rounds_shrink_the_buffers_of_a_delta_gather(job: Any) -> None:
    options = {"hosts": "aabb", "backend": None, "environment": ENVIRONMENT}
    for usual, short in job(bytes_of_delta_gathers, **options):
        assert usual > 9 * (16 << 20) and short < 11 * (2 << 20)
