"""Batch normalisation over the batches of all ranks."""

import itertools

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from .mpi_ops import Sum, global_process_set, size, start_allreduce, synchronize

_numbers = itertools.count()


def _total(name, *sums):
    """The sums of all ranks, in one exact call."""
    joined = torch.cat([part.reshape(-1) for part in sums])
    synchronize(start_allreduce("allreduce", [joined], [joined], name, Sum, (1.0, 1.0), global_process_set))
    return joined.split([part.numel() for part in sums])


def _per_channel(values, like):
    return values.view(1, -1, *[1] * (like.dim() - 2))


class _Normalize(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, weight, bias, eps, name):
        dims = [d for d in range(x.dim()) if d != 1]
        wide = x.float() if x.dtype in (torch.float16, torch.bfloat16) else x
        own = wide.new_full((1,), x.numel() / max(1, x.shape[1]))
        count, total = _total(f"{name}.mean", own, wide.sum(dims))
        mean = total / count
        centered = wide - _per_channel(mean, x)
        variance = _total(f"{name}.variance", (centered * centered).sum(dims))[0] / count
        inverse = torch.rsqrt(variance + eps)
        normal = centered * _per_channel(inverse, x)
        ctx.save_for_backward(normal, inverse, count, weight)
        ctx.dims, ctx.name = dims, name
        ctx.mark_non_differentiable(mean, variance, count)
        result = normal if weight is None else normal * _per_channel(weight, x) + _per_channel(bias, x)
        return result.to(x.dtype), mean, variance, count

    @staticmethod
    def backward(ctx, gradient, *_):
        normal, inverse, count, weight = ctx.saved_tensors
        wide = gradient.to(normal.dtype)
        bias_gradient = wide.sum(ctx.dims)
        weight_gradient = (wide * normal).sum(ctx.dims)
        sums = _total(f"{ctx.name}.gradient", bias_gradient, weight_gradient)
        mean, slope = (_per_channel(part / count, gradient) for part in sums)
        scale = inverse if weight is None else inverse * weight
        x_gradient = (wide - mean - normal * slope) * _per_channel(scale, gradient)
        has_weight = weight is not None
        return (x_gradient.to(gradient.dtype), weight_gradient if has_weight else None,
                bias_gradient if has_weight else None, None, None)


class SyncBatchNorm(_BatchNorm):
    """torch.nn.BatchNorm1d, 2d or 3d, with the mean and variance of all ranks' batches, which may differ in size."""

    def __init__(self, num_features, eps=1e-5, momentum=0.1, affine=True, track_running_stats=True):
        super().__init__(num_features, eps, momentum, affine, track_running_stats)
        self._name = f"sync_batch_norm.{next(_numbers)}"

    def _check_input_dim(self, input):
        if input.dim() < 2:
            raise ValueError(f"SyncBatchNorm takes at least 2 dimensions, not {input.dim()}")

    def forward(self, input):
        self._check_input_dim(input)
        if not (self.training and size() > 1):
            return super().forward(input)
        result, mean, variance, count = _Normalize.apply(input, self.weight, self.bias, self.eps, self._name)
        if self.track_running_stats:
            self.num_batches_tracked += 1
            momentum = 1 / self.num_batches_tracked.item() if self.momentum is None else self.momentum
            unbiased = variance * count / (count - 1).clamp(min=1)
            for running, value in ((self.running_mean, mean), (self.running_var, unbiased)):
                running.mul_(1 - momentum).add_(momentum * value.to(running.dtype))
        return result
