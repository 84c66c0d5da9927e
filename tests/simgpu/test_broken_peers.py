"""Training on 2 x 2 GPUs with driver 550 and broken peer access gives the bits of a sound host."""

import importlib
import importlib.util
import logging
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from rank_processes import Rank, preload
from tersum.torch._weights.delta import Deltas
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

pytestmark = pytest.mark.long

sys.path.append(str(Path(__file__).parents[2] / "bench/torch"))
preload("transformers.models.llama.modeling_llama")

SOUND = {"SIMGPU_DRIVER": "13000", "SIMGPU_BROKEN_PEERS": "none"}
BROKEN = {"SIMGPU_DRIVER": "12040", "SIMGPU_BROKEN_PEERS": "all"}
WARNING = "exchange through host memory: peer access is broken"


def on_two_hosts(job: Any, host: dict[str, str], function: Any, *arguments: Any) -> list[Any]:
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0", "TERSUM_LOG": "warn", **host}
    return job(
        function, *arguments, hosts="aabb", backend="simnccl", environment=environment, timeout=600
    )


def bits_of(model: nn.Module) -> bytes:
    """Returns the weights that this rank holds."""
    shards = (getattr(p, "_local_tensor", getattr(p, "ds_tensor", p)) for p in model.parameters())
    return torch.cat([s.detach().cpu().float().flatten() for s in shards]).numpy().tobytes()


def fine_tune_a_llama(rank: Rank) -> tuple[list[float], bytes, int, int]:
    """Returns the losses, the weights, the bytes of weights that the CPU saw, and the contexts."""
    llm = importlib.import_module("llm")
    model = llm.sharded_model("0", [], rank.device, dist.group.WORLD)
    reducer = tersum.torch.compress(model, "preset:tune", weights="delta")
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    generator = torch.Generator().manual_seed(rank.rank)
    tokens = torch.randint(500, (1, 16), generator=generator).to(rank.device)
    losses = []
    gather = Deltas.all_gather
    with mock.patch.object(Deltas, "all_gather", autospec=True, side_effect=gather) as spy:
        for _ in range(3):
            loss = model(input_ids=tokens, labels=tokens).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())
    seen = spy.call_args.args[0].statistics()["cpu_bytes"]
    reducer.close()
    return losses, bits_of(model), seen, torch.simgpu.ledger().contexts


def test_the_main_job_ends_with_the_bits_of_a_sound_host(job: Any, capfd: Any) -> None:
    if not importlib.util.find_spec("transformers"):  # to import it here would take seconds
        pytest.skip("needs Transformers")
    sound = on_two_hosts(job, SOUND, fine_tune_a_llama)
    assert WARNING not in capfd.readouterr().err
    broken = on_two_hosts(job, BROKEN, fine_tune_a_llama)
    assert capfd.readouterr().err.count(WARNING) == 4
    is_equal = broken == sound  # pytest would print all weights
    assert is_equal
    for losses, _, _, contexts in broken:
        assert losses[-1] < losses[0] - 0.3
        assert contexts == 1


def zero_engine(model: nn.Module, stage: int) -> Any:
    deepspeed = importlib.import_module("deepspeed")
    importlib.import_module("simgpu_torch.deepspeed_accelerator").install()
    deepspeed.utils.logger.setLevel(logging.ERROR)
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": stage,
            "reduce_bucket_size": 40_000,
            "stage3_param_persistence_threshold": 200,
        },
    }
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def wrapped(entry: str, device: torch.device) -> tuple[Any, Callable[[Tensor], None]]:
    """Returns a model, and a function that makes a step from its loss."""
    torch.manual_seed(0)
    model: Any = nn.Sequential(*(nn.Linear(160, 160) for _ in range(3))).to(device)
    if entry.startswith("zero"):
        engine = zero_engine(model, int(entry[-1]))
        return engine, lambda loss: (engine.backward(loss), engine.step())[1]
    if entry == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif entry == "fsdp1":
        warnings.filterwarnings("ignore", module="torch")  # of its deprecation
        policy = fsdp.wrap.ModuleWrapPolicy([nn.Linear])
        model = fsdp.FullyShardedDataParallel(model, auto_wrap_policy=policy, device_id=device)
    else:
        mesh = init_device_mesh(device.type, (dist.get_world_size(),))
        for module in (*model, model):
            fsdp.fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return model, lambda loss: (loss.backward(), optimizer.step(), optimizer.zero_grad())[2]


def train_with_residuals(rank: Rank, entry: str, saved: list[Any] | None) -> tuple[bytes, Any]:
    """Trains for three steps. The last begins with the residuals in `saved`, or with its own."""
    model, step = wrapped(entry, rank.device)
    weights = {} if entry == "ddp" else {"weights": "delta:share=gpu"}
    reducer = tersum.torch.compress(model, "preset:small", **weights)
    inputs = torch.randn(4, 160, generator=torch.Generator().manual_seed(rank.rank)).to(rank.device)
    for _ in range(2):
        step(model(inputs).square().mean())
    state = reducer.state_dict()
    reducer.load_state_dict(state if saved is None else saved[rank.rank])
    step(model(inputs).square().mean())
    return bits_of(model), state


@pytest.mark.parametrize("entry", ["ddp", "fsdp2", "fsdp1", "zero2", "zero3"])
def test_a_broken_host_goes_on_from_the_residuals_of_a_sound_one(job: Any, entry: str) -> None:
    if entry.startswith("zero") and not importlib.util.find_spec("deepspeed"):
        pytest.skip("needs DeepSpeed")
    sound, saved = zip(*on_two_hosts(job, SOUND, train_with_residuals, entry, None))
    broken, _ = zip(*on_two_hosts(job, BROKEN, train_with_residuals, entry, saved))
    assert [one == other for one, other in zip(sound, broken)] == [True] * 4
