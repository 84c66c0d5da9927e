"""A callback of the Trainer that counts bytes."""

import torch.distributed as dist
import transformers
from linked_hosts import link_bytes


class Meter(transformers.TrainerCallback):
    """What the host sends in each step, by the kernel's counter."""

    def __init__(self):
        self.steps = []

    def on_step_begin(self, *_, **__):
        dist.barrier()
        self.before = link_bytes()

    def on_step_end(self, *_, **__):
        dist.barrier()
        self.steps.append(link_bytes() - self.before)
