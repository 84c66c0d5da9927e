"""The debug model of torchtitan, with stand-ins for the GPU calls that its trainer makes."""

import sys
import types

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torchtitan.models.common.attention import attention
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


class Cpu:
    """Takes the place of torch.cuda."""

    def __getattr__(self, name):
        results = {
            "device_count": 1,
            "current_device": 0,
            "get_device_name": "cpu",
            "get_device_properties": types.SimpleNamespace(total_memory=1 << 30),
            "memory_stats": {},
        }
        return lambda *_: results.get(name)


def causal_attention(query, key, value, *_, scale=None, **__):
    heads_first = (one.transpose(0, 1).float() for one in (query, key, value))
    result = torch.nn.functional.scaled_dot_product_attention(
        *heads_first, is_causal=True, scale=scale, enable_gqa=True
    )
    return result.transpose(0, 1).to(query.dtype)


def wide_product(first, second, dtype):
    return first.to(dtype) @ second.to(dtype)


def wide_sum(total, first, second, dtype, *, beta=1, alpha=1, out):
    return torch.addmm(total, first.to(dtype), second.to(dtype), beta=beta, alpha=alpha, out=out)


def tiny():
    torch.library.impl("aten::addmm.dtype_out", "cpu", wide_sum)
    torch.library.impl("aten::mm.dtype", "cpu", wide_product)
    for name, module in list(sys.modules.items()):
        names = vars(module) if name.startswith("torchtitan") else {}
        if names.get("device_type") == "cuda":
            names["device_type"] = "cpu"
        if names.get("device_module") is torch.cuda:
            names["device_module"] = Cpu()
    attention.varlen_attn = causal_attention
    divide = FSDPModule.set_gradient_divide_factor  # Gloo cannot scale inside a reduction.
    FSDPModule.set_gradient_divide_factor = lambda module, *factor, **more: (
        divide(module, *factor, **more),
        module.set_force_sum_reduction_for_comms(True),
    )
    barrier = dist.barrier
    dist.barrier = lambda *arguments, device_ids=None, **more: barrier(*arguments, **more)
    config = llama3_debugmodel(seq_len=8)
    config.hf_assets_path = "model"
    config.training.disable_accelerator_graphs = True
    config.optim.optimizer.optimizers[0].lr = 2e-5
    return config
