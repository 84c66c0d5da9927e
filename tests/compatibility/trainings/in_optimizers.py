"""Programs that save only the model and the optimizer, whose state carries the residuals."""

import tersum.torch as tt
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import SIGN, TOPK, Local, Net, checkpoint, sgd, sharded, train, weights_of


def _ddp(run, spec, by_rank_0):
    model = DDP(Net())
    optimizer = sgd(model, 0.5)
    tt.compress(model, spec)
    train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=by_rank_0))
    return weights_of(model)


def each_rank_saves(run):
    return _ddp(run, TOPK, by_rank_0=False)


def rank_0_saves(run):
    return _ddp(run, SIGN, by_rank_0=True)


def fsdp2(run):
    model = sharded((2,))
    optimizer = sgd(model)
    tt.compress(model, TOPK)
    train(run, model, optimizer, checkpoint(run, Local(model), optimizer))
    return weights_of(model)


def horovod_rank_0_saves(run):
    import tersum.horovod.torch as hvd

    hvd.init()
    model = Net()
    optimizer = hvd.DistributedOptimizer(
        sgd(model), model.named_parameters(), compression=hvd.Compression.spec(TOPK)
    )
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    train(run, model, optimizer, checkpoint(run, model, optimizer, by_rank_0=True))
    return weights_of(model)
