"""Programs that save the model and the optimizer with torch.distributed.checkpoint."""

import tersum.torch as tt
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel as DDP

from .common import TOPK, Net, sgd, sharded, train, weights_of


def _through_a_folder(run, model):
    optimizer = sgd(model)
    tt.compress(model, TOPK)

    def state():
        return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer)))

    if run.resumes:
        dcp.load(loaded := state(), checkpoint_id=run.folder)
        set_state_dict(model, optimizer, **loaded)
    train(run, model, optimizer, lambda: dcp.save(state(), checkpoint_id=run.folder))
    return weights_of(model)


def ddp(run):
    return _through_a_folder(run, DDP(Net()))


def fsdp2(run):
    return _through_a_folder(run, sharded((2,)))
