"""Ranks that tell each other their handles through files, so that any of them may die."""

import datetime
import os
import signal

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

LONG = datetime.timedelta(seconds=60)


class Process:
    """One of the processes of a test. `number` is its first rank, and never changes."""

    def __init__(self, rank, folder):
        self.number, self.count, self.device = rank.rank, rank.size, rank.device
        self.board = dist.FileStore(str(folder / "board"), -1)
        self.board.set_timeout(LONG)

    def init(self, backend="tersum", **options):
        options = {"timeout": LONG, "enable_reconfigure": True, **options}
        dist.init_process_group(backend, **options)
        self.backend = dist.get_backend_impl(dist.group.WORLD, self.device)
        return self

    def gather(self, name, text="", among=None):
        """The texts of these processes, by default of all. `name` is used once."""
        self.board.set(f"{name}/{self.number}", text)
        numbers = range(self.count) if among is None else among
        return [self.board.get(f"{name}/{number}").decode() for number in numbers]

    def handles(self, name, among=None):
        return self.gather(name, dist._get_reconfigure_handle(), among)

    def form(self, uuid, members):
        """If this process is among `members`, they become the group, in this order."""
        members = list(members)
        if self.number in members:
            dist._reconfigure(uuid, self.handles(uuid, members), timeout=LONG).wait()
            self.require(members)

    def require(self, members, group=None):
        """The group works, and its ranks are these processes."""
        members = list(members)
        assert dist.get_world_size(group) == len(members)
        assert dist.get_rank(group) == members.index(self.number)
        numbers = torch.zeros(len(members), device=self.device)
        numbers[members.index(self.number)] = self.number
        dist.all_reduce(numbers, group=group)
        assert numbers.tolist() == members

    def die(self, name):
        """When all have come to gather(name)."""
        self.gather(name)
        os.kill(os.getpid(), signal.SIGKILL)

    def network(self):
        torch.manual_seed(0)
        return nn.Linear(4096, 1, bias=False).to(self.device)

    def ddp(self):
        return DistributedDataParallel(self.network())

    def gradient(self, model):
        """Of a step in which this process's own gradient is its number everywhere."""
        model.zero_grad()
        model(torch.full((1, 4096), float(self.number), device=self.device)).sum().backward()
        (value,) = next(model.parameters()).grad.cpu().unique().tolist()
        return value
