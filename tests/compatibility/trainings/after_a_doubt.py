"""Programs that save after giving up error feedback, before an update has got the residuals."""

import tersum.torch as tt
from torch.nn.parallel import DistributedDataParallel

from .common import MIDDLE, TOPK, Local, Net, checkpoint, gradient, sgd, sharded, weights_of


def _train(run, model, optimizer, save):
    """From the middle on the gradients are zero, so only what was owed moves the weights."""

    def cleared_pass():
        model(gradient(run.rank, 0)).backward()
        getattr(optimizer, "synchronize", bool)()
        optimizer.zero_grad()

    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            cleared_pass()
            for part in Local(model).parts:
                part.detach().add_(1)  # as an update by hand
            cleared_pass()
            save()
        model(gradient(run.rank, step) * (step < MIDDLE)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weights_of(model)


def ddp(run):
    model = DistributedDataParallel(Net())
    optimizer = sgd(model)
    tt.compress(model, TOPK)
    return _train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=True))


def fsdp2(run):
    model = sharded((2,))
    optimizer = sgd(model)
    tt.compress(model, TOPK)
    return _train(run, model, optimizer, checkpoint(run, Local(model), optimizer))


def horovod(run):
    import tersum.horovod.torch as hvd  # noqa: PLC0415

    hvd.init()
    model = Net()
    optimizer = hvd.DistributedOptimizer(
        sgd(model), model.named_parameters(), compression=hvd.Compression.spec(TOPK)
    )
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    return _train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=True))
