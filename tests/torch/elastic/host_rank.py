"""A rank of test_hosts.py, as torchrun starts it: host_rank.py FOLDER HOST METHOD DEVICE"""

import faulthandler
import gc
import json
import os
import signal
import sys
import time
from pathlib import Path

import tersum.torch as tt
import torch
import torch.distributed as dist
from tersum._tensors import digests_of
from tersum.compare.text import Model, read_text
from tersum.torch._replicas import local
from torch import nn
from torch.distributed.fsdp import fully_shard

SAMPLES, BATCH, CONTEXT, RANKS = 203, 2, 16, 2
ROUND = 8  # steps of preset:hundredth


class Tallied(nn.Module):
    """The gradient of `tally` shows whose samples have reached each rank's shard."""

    def __init__(self, letters):
        super().__init__()
        self.text = Model(letters, CONTEXT, width=32, layers=1)
        self.tally = nn.Parameter(torch.zeros(RANKS, SAMPLES))

    def forward(self, lines, indices):
        scores = self.text(lines[:, :-1]).flatten(0, 1)
        loss = nn.functional.cross_entropy(scores, lines[:, 1:].flatten())
        marks = nn.functional.one_hot(indices.cpu(), SAMPLES).sum(0).to(self.tally)
        tally = (self.tally * marks).sum()
        return loss + (tally - tally.detach())


def main(folder, host, method, kind):
    gc.freeze()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a forked rank has the handler of torchrun
    faulthandler.dump_traceback_later(100)  # says where a rank hangs
    torch.set_num_threads(1)
    rank = int(os.environ["RANK"])
    device = torch.device("cpu")
    if kind != "cpu":
        device = torch.device(kind, rank % torch.accelerator.device_count())
        torch.accelerator.set_device_index(device.index)
        os.environ["NCCL_HOSTID"] = f"{host}-{rank}"  # they may share a card
    dist.init_process_group({"cpu": "gloo", "cuda": "nccl", "simgpu": "simnccl"}[kind])
    text, letters = read_text()
    lines = text.unfold(0, CONTEXT + 1, 64)[:SAMPLES]
    model = Tallied(letters).to(device)
    mesh = dist.init_device_mesh(kind, (RANKS,))
    for module in model.text.layers.layers[0], model:
        fully_shard(module, mesh=mesh)
    is_sync = method == "preset:hundredth"
    adam = torch.optim.AdamW(model.parameters(), 3e-3)
    optimizer = tt.MuonAdamW(model, lr=0.01) if is_sync else adam
    job = tt.elastic(model, optimizer)
    if is_sync:
        tt.sync(model, optimizer, method)
    else:
        tt.compress(model, method, {"tally": "none"})

    name = f"{host}-{os.environ['HOST_START']}-{os.environ['TORCHELASTIC_RESTART_COUNT']}-{rank}"
    with (Path(folder) / f"{name}.log").open("w", buffering=1) as log:

        def say(**entry):
            print(json.dumps(entry), file=log)

        say(pid=os.getpid())
        try:
            for indices in job.batches(range(SAMPLES), BATCH, epochs=10**6):
                step, weights = job.step, hash(tuple(digests_of(model.parameters())))
                place = {"step": step, "epoch": job.epoch, "members": job.members}
                say(**place, samples=indices.tolist(), weights=weights)
                faulthandler.cancel_dump_traceback_later()
                optimizer.zero_grad()
                loss = model(lines[indices].to(device), indices)
                time.sleep(0.05)  # leaves the cores to hosts that start
                loss.backward()
                counted = local(model.tally.grad).cpu()[0].nonzero().flatten().tolist()
                optimizer.step()
                say(done=step, loss=loss.item(), counted=counted)
        except SystemExit as end:
            say(left=end.code)
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
