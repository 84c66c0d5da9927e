"""Trains one step on Gloo, which never uses RDMA. guest.sh runs it with TERSUM_AUTO."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(512, 512))
model(torch.randn(4, 512)).square().mean().backward()
dist.barrier()
dist.destroy_process_group()
