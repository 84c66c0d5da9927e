"""Lets the step meter follow what compress(), sync() and the launcher have set up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from .. import _devices, _settings, _torch_steps
from .._steps import Job, counts_of
from . import _agreement, _weights
from ._counters import known_hosts
from ._frameworks import all_parameters, framework_of
from ._gradients import local
from ._gradients.source import Request, Source

_NONE = "none"
Stop = Callable[[], object]


def _follow(model: Any, owner: Any, read: Callable[[Any], Any], job: Job) -> Stop:
    """Follows a model on the device on which it computes, which offloading may hide."""
    devices = [*(param.device for param in all_parameters(model)), getattr(model, "device", None)]
    gpus = (one for one in devices if isinstance(one, torch.device) and _devices.is_gpu(one))
    return _torch_steps.follow(owner, read, job, dist.get_rank(), next(gpus, torch.device("cpu")))


def _job(model: Any, compressor: str, weights: str, accumulation: str) -> Job:
    entry, framework = "compress", framework_of(model)
    if _agreement.is_called_by_launcher():
        entry = "auto" if _settings.variable("TERSUM_AUTO") else "launcher"
    if framework.is_replicated:
        return Job(entry, framework.label(), compressor, hosts=len(known_hosts))
    settings = _weights.spec_of(weights) or _NONE, local.spec_of(accumulation) or _NONE
    return Job(entry, framework.label(), compressor, *settings, hosts=len(known_hosts))


def _counts_of(source: Source) -> dict[str, float]:
    exchanges = source.exchanges()
    bits = max((exchange.element_bits for exchange in exchanges), default=0)
    return {**source.counters.for_meter(source.steps, exchanges), "gradient_bits": bits}


def follow_source(model: Any, source: Source, request: Request) -> Stop:
    """Follows a model whose gradients go through this Source."""
    job = _job(model, request.choice.spec or _NONE, request.weights, request.accumulation)
    return _follow(model, source, _counts_of, job)


def follow_gathers(model: Any, source: Any, weights: str) -> Stop:
    """Follows a model of which Tersum has only the weight all-gathers."""
    job = _job(model, _NONE, weights, _NONE)
    return _follow(model, source, lambda it: it.counters.for_meter(0, ()), job)


def follow_sync(sync: Any) -> Stop:
    """Follows the result of sync(). Its rounds send no micro-batch."""
    job = Job("sync", framework_of(sync.model).label(), sync.method)
    return _follow(sync.model, sync, lambda it: counts_of({**it.statistics(), "steps": 0}), job)
