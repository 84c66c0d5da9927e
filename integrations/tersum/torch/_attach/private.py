"""Where the adapters and the launcher reach into PyTorch, for lack of a hook."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad


def before(owner: Any, name: str, call: Callable[..., None]) -> None:
    """From now on `call` gets the arguments of owner.name before that does."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def both(*arguments: Any, **keywords: Any) -> Any:
        call(*arguments, **keywords)
        return original(*arguments, **keywords)

    setattr(owner, name, both)


def after(kind: type, name: str, call: Callable[[Any, Any], None]) -> None:
    """From now on `call` gets each object whose method `name` has ended, and its result."""
    original = getattr(kind, name)

    @functools.wraps(original)
    def both(self: Any, *arguments: Any, **keywords: Any) -> Any:
        result = original(self, *arguments, **keywords)
        call(self, result)
        return result

    setattr(kind, name, both)


def replace_everywhere(original: Any, replacement: Any, *packages: str) -> None:
    """Replaces a function under all names that the loaded modules of `packages` have for it."""
    for module_name, module in list(sys.modules.items()):
        if module is not None and module_name.startswith(packages):
            for name in [name for name, value in vars(module).items() if value is original]:
                setattr(module, name, replacement)


def uncompiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """torch.compiler.disable(), without importing the compiler before the first call."""
    result: Callable[..., Any] = torch._disable_dynamo(function)
    return result


def choose_limits(choose: Callable[[list[Tensor], float, Tensor], float]) -> None:
    """From now on gradients are clipped to choose(parameters, max_norm, total_norm)."""
    original = clip_grad._clip_grads_with_norm_

    @functools.wraps(original)
    def clipping(parameters: Any, max_norm: Any, total_norm: Any, *more: Any, **named: Any) -> Any:
        listed = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        limit = choose(listed, float(max_norm), total_norm)
        return original(listed, limit, total_norm, *more, **named)

    replace_everywhere(original, clipping, "torch.nn.utils")


def before_ddp_forward(call: Callable[[Any], None]) -> None:
    """call(model) before each forward pass of any DDP, also through model.forward()."""
    before(DistributedDataParallel, "_pre_forward", uncompiled(lambda m, /, *_, **__: call(m)))


def before_sharded_forward(call: Callable[[Any], None]) -> None:
    """call(root) before each forward pass of any model of FSDP, the older one included."""
    from torch.distributed.fsdp import FullyShardedDataParallel
    from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState

    def of_state(state: Any, module: Any, *_: Any, **__: Any) -> None:
        if state._is_root is not False and state._state_ctx.iter_forward_root is None:
            call(state._modules[0])

    def of_wrapper(model: Any, /, *_: Any, **__: Any) -> None:
        if model._is_root is not False:
            call(model)

    before(FSDPState, "_root_pre_forward", uncompiled(of_state))
    before(FullyShardedDataParallel, "forward", uncompiled(of_wrapper))


def communication_hooks(model: Any) -> list[Any]:
    """Those that were registered with a DDP."""
    return [hook for hook, _ in getattr(model, "_comm_hooks", ())]
