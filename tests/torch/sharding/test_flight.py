"""How long fully_shard() keeps its gradients in flight, and when it stops waiting for them."""

import signal
from unittest import mock

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch._frameworks.fsdp2.flight import Flight
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.long


@pytest.mark.long(on="gpus")
def test_a_small_module_after_a_large_one_frees_the_large_gradient():
    flight, delivered = Flight(), []
    cpu = torch.device("cpu")
    stages = [mock.Mock(is_scatter=True, unit=mock.Mock(device=cpu)) for _ in range(3)]
    with (
        mock.patch("tersum._torch_private.after_backward"),
        mock.patch.object(flight, "_add_result", lambda stage, _: delivered.append(stage)),
    ):
        for stage, size, done in zip(stages, (64 << 20, 8, 8), (0, 1, 1)):
            flight.add(stage, mock.Mock(whole=torch.empty(size, dtype=torch.uint8)), 1)
            assert delivered == stages[:done]
        flight.finish()
    assert delivered == stages


def interrupted_in_backward(me, kind):
    """Rank 1 begins its backward pass only when rank 0 has caught its handler's exception."""

    def interrupt(*_):
        raise kind("from the handler")

    def gradients():
        model.zero_grad()
        model(x).sum().backward()
        return torch.cat([one.grad.to_local().flatten() for one in model.parameters()])

    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(3)))
    mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
    for module in [*model, model]:
        fully_shard(module, mesh=mesh, reshard_after_forward=False)
    tersum.torch.compress(model, "none")
    x = torch.full((16,), me.rank + 1.0)
    wanted, loss = gradients(), model(x).sum()
    if me.rank == 0:
        signal.signal(signal.SIGALRM, interrupt)
        finish = Flight.finish

        def finish_with_alarm(flight):
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            finish(flight)

        with (
            mock.patch.object(Flight, "finish", finish_with_alarm),
            pytest.raises(kind, match="from the handler"),
        ):
            loss.backward()
    dist.barrier()
    if me.rank == 1:
        loss.backward()
    assert torch.equal(gradients(), wanted)


@pytest.mark.parametrize("kind", [SystemExit, RuntimeError])
def test_a_handlers_exception_does_not_wait_for_the_other_gradients(kind):
    run_ranks(interrupted_in_backward, kind, backend="gloo", hosts="ab", timeout=60)
