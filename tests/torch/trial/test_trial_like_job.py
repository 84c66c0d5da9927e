"""The trial works with the job's sizes, by the library's own account, and in the job's memory."""

import importlib
import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from launching import count_only_bytes
from rank_processes import run_ranks
from tersum.torch import _trial
from tersum.torch._attach.estimates import memory
from tersum.torch._gradients.exchange import Exchange
from tersum.torch._weights.delta import Deltas
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

pytestmark = pytest.mark.long

LEAN, WIDTH, MIB = "preset:lean", 512, 1 << 20
LAYER = 2 * WIDTH**2


def made_by(kind, into):
    """Returns a context in which each new object of a class is added to a list."""
    make = kind.__init__

    def noted(made, *arguments, **options):
        make(made, *arguments, **options)
        into.append(made)

    return mock.patch.object(kind, "__init__", noted)


def trial_and_job(rank):
    """Trains with only the variable. The simulated GPU is slow, so the trial gets patience."""
    count_only_bytes()
    vars(_trial.tersum).update(_RUN_SECONDS=math.inf, _FAST_LINK=1, _LINK_BOUND=0)
    _trial.tersum._MOST_ON_GPUS = LAYER // 2  # The model is small, so the brief call must be, too.
    importlib.import_module("tersum_auto").start()  # as `import torch` would
    dist.init_process_group("simnccl")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(6)))
    for module in *model.to(rank.device), model:
        fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer, exchanges, deltas, found = torch.optim.SGD(model.parameters(), 1e-3), [], [], {}
    run = _trial.run

    def watched(voters, group, shape, device):
        torch.simgpu.empty_cache()
        before, room = torch.simgpu.ledger(), memory.gpu_room(device)
        result = run(voters, group, shape, device)
        peak = torch.simgpu.ledger().device_peak
        found.update(result.reports, shape=shape, room=room)
        found["taken"] = peak - before.device if peak > before.device_peak else 0
        job.enter_context(made_by(Exchange, exchanges))
        job.enter_context(made_by(Deltas, deltas))
        return result

    with mock.patch.object(_trial, "run", watched), count_only_bytes() as job:
        for _ in range(3):
            model(torch.ones(1, WIDTH, device=rank.device)).float().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    (gather,) = deltas
    return found, {one.slices() for one in exchanges}, gather._spec, gather.rounds()


@pytest.mark.long(on="gpus")
@pytest.mark.parametrize(("hosts", "mib"), [("ab", 24576), ("aabb", 24576), ("aabb", 1024)])
def test_rounds_slices_and_calls_are_those_of_the_job(device, hosts, mib):
    if device != "simgpu":
        pytest.skip("it changes the size of the simulated GPU")
    environment = {"SIMGPU_DEVICES": "2", "SIMGPU_LAG_US": "0", "SIMGPU_MIB": str(mib)}
    environment.update(TERSUM_AUTO=LEAN, TERSUM_EMULATE="100mbit")
    options = {"hosts": hosts, "device": device, "backend": None, "environment": environment}
    for trial, slices, spec, rounds in run_ranks(trial_and_job, **options):
        assert slices == {trial[LEAN]} == {trial["none"]}
        assert (trial[LEAN] == (16 * MIB, 64 * MIB)) == (mib > 1024)
        assert trial["shape"].deltas == (spec,)
        assert trial[spec].round_bytes == rounds.round_bytes
        assert rounds.largest_call_bytes == LAYER
        assert trial[spec].largest_call_bytes == pytest.approx(LAYER, rel=0.04)
        assert trial[spec].most_calls > 1 and rounds.most_calls > 1
        assert 0 < trial["taken"] <= trial["room"]
