"""Implements one optimizer that uses Muon for a model's hidden matrices and AdamW for the rest.

Sources: Jordan et al. 2024, "Muon: an optimizer for hidden layers in neural networks"; Liu et al.
2025 (arXiv 2502.16982) for the scale of the update. torch.optim.Muon does the same for matrices
alone, always in bf16, which is slow on most CPUs.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.optim.adamw import adamw as adamw_step

from ..._names import pattern_of
from .._replicas import has_flat_shards, is_spread

_EMBEDDING = re.compile(r"embed|(^|_)(emb|pos|positions?|wte|wpe)($|_)")
_HEADS = frozenset({"lm_head", "classifier", "score", "unembed"})


def _embeddings_and_heads(model: nn.Module) -> set[torch.Tensor]:
    """Returns the parameters of the model's embeddings and output layers.

    It finds them by module type, by usual names such as "lm_head", and by get_output_embeddings().
    The model's last Linear counts too, unless it is inside a ModuleList.
    """
    modules = dict(model.named_modules())
    tables = nn.Embedding, nn.EmbeddingBag
    chosen: list[nn.Module] = [m for m in modules.values() if isinstance(m, tables)]
    chosen += [m for name, m in modules.items() if name.rpartition(".")[2] in _HEADS]
    heads = (getattr(m, "get_output_embeddings", lambda: None)() for m in modules.values())
    chosen += [m for m in heads if isinstance(m, nn.Module)]
    lists = [m for m in modules.values() if isinstance(m, nn.ModuleList)]
    in_blocks = {inner for blocks in lists for inner in blocks.modules()}
    last = [m for m in modules.values() if isinstance(m, nn.Linear)][-1:]
    chosen += [m for m in last if m not in in_blocks]
    by_name = {
        p for name, p in model.named_parameters() if _EMBEDDING.search(name.rpartition(".")[2])
    }
    return by_name | {p for module in chosen for p in module.parameters()}


def split_for_muon(
    model: nn.Module, adamw: Iterable[str] = ()
) -> tuple[dict[str, nn.Parameter], dict[str, nn.Parameter]]:
    """Splits the model's trainable parameters into those for Muon and those for AdamW.

    Muon gets the matrices, except for embeddings, the output layer, and weights tied to these.

    model: the model whose parameters are split.
    adamw: name patterns of further parameters for AdamW, such as "*.router.weight". As in
        rules, only * and ? are wildcards.

    Returns two dicts from names to parameters: Muon's first, then AdamW's. Raises TypeError if
    `model` is not a module, and ValueError if a pattern matches nothing or the model uses
    FullyShardedDataParallel.

    Example:

        hidden, rest = tersum.torch.split_for_muon(model)
        optimizers = [torch.optim.Muon(hidden.values()), torch.optim.AdamW(rest.values())]
    """
    if not isinstance(model, nn.Module):
        raise TypeError(
            f"Muon selects parameters by layer: pass the model, not a {type(model).__name__}"
        )
    if has_flat_shards(model):
        raise ValueError(
            "FullyShardedDataParallel flattens the matrices that Muon needs: use fully_shard()"
        )
    named = dict(model.named_parameters())
    others = _embeddings_and_heads(model)
    for pattern in [adamw] if isinstance(adamw, str) else adamw:
        every_name = model.named_parameters(remove_duplicate=False)
        matched = [p for name, p in every_name if pattern_of(pattern).fullmatch(name)]
        if not matched:
            raise ValueError(
                f"adamw={pattern!r} matches no parameter. Names look like "
                f"{', '.join(list(named)[:3])}, and * matches any text"
            )
        others.update(matched)
    trained = {name: p for name, p in named.items() if p.requires_grad}
    hidden = {n: p for n, p in trained.items() if _is_matrix(p) and p not in others}
    return hidden, {name: p for name, p in trained.items() if name not in hidden}


def _is_matrix(parameter: torch.Tensor) -> bool:
    """Returns whether this is a real 2-D tensor with more than one row and column."""
    return parameter.dim() == 2 and min(parameter.shape) > 1 and not parameter.is_complex()


def orthogonalized(matrix: torch.Tensor) -> torch.Tensor:
    """Returns a new matrix whose singular values five Newton-Schulz steps have brought near 1.

    It computes and returns bf16 on a GPU, and fp32 on the CPU. A DTensor is all-gathered, which is
    collective, and the result is sharded like it.
    """
    if is_spread(matrix):  # each rank gathers it, and keeps its own part of the result
        from torch.distributed.tensor import distribute_tensor

        spread: Any = matrix
        whole = orthogonalized(spread.full_tensor()).contiguous()
        return distribute_tensor(whole, spread.device_mesh, spread.placements, src_data_rank=None)
    is_tall = matrix.shape[0] > matrix.shape[1]
    x = (matrix.T if is_tall else matrix).float()
    x = x / x.norm().clamp(min=1e-20)
    x = x.bfloat16() if x.is_cuda else x
    for _ in range(5):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x.T if is_tall else x


class MuonAdamW(torch.optim.Optimizer):
    """An optimizer that uses Muon for a model's hidden matrices and AdamW for the rest.

    Muon's update is scaled to the size of AdamW's, so one learning rate serves both. The key "muon"
    of each parameter group tells which of the two updates it.

    model: the model to train. split_for_muon() divides its trainable parameters.
    lr: the learning rate.
    weight_decay: decoupled weight decay, for all parameters.
    momentum: Muon's Nesterov momentum.
    betas, eps: AdamW's hyperparameters.
    adamw: name patterns of further parameters for AdamW, as for split_for_muon().

    Raises ValueError if a hyperparameter is out of range, and whatever split_for_muon() raises.

    Example:

        optimizer = tersum.torch.MuonAdamW(model, lr=1e-3, weight_decay=0.1)
    """

    def __init__(
        self,
        model: nn.Module,
        lr: float = 1e-3,
        *,
        weight_decay: float = 0.0,
        momentum: float = 0.9,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        adamw: Iterable[str] = (),
    ) -> None:
        """Creates a parameter group for Muon and one for AdamW, but omits an empty one."""
        for name, value in {"lr": lr, "weight_decay": weight_decay, "eps": eps}.items():
            if not 0 <= value < math.inf:
                raise ValueError(f"{name} is {value}: it must be 0 or more")
        if len(betas) != 2 or not all(0 <= value < 1 for value in (momentum, *betas)):
            raise ValueError(
                f"momentum is {momentum} and betas is {betas}: momentum and both betas must be at "
                "least 0 and less than 1"
            )
        groups = [
            {"params": list(named.values()), "muon": is_muon}
            for named, is_muon in zip(split_for_muon(model, adamw), (True, False))
            if named
        ]
        shared = {"lr": lr, "weight_decay": weight_decay, "muon": False}
        super().__init__(groups, {**shared, "momentum": momentum, "betas": betas, "eps": eps})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a parameter group, which AdamW updates unless it has "muon": True.

        Raises ValueError if a group for Muon has a parameter that is not a real matrix.
        """
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        for parameter in group["params"]:
            if group["muon"] and not _is_matrix(parameter):
                self.param_groups.pop()
                raise ValueError(
                    f"Muon updates only real matrices, but this parameter is {parameter.dtype} "
                    f'{list(parameter.shape)}: put it in a group without "muon"'
                )

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Updates the parameters that have a gradient.

        closure: an optional function that computes the loss and its gradients.

        Returns the closure's loss, or None. Raises RuntimeError if a gradient is sparse.
        """
        with torch.enable_grad():
            loss = closure() if closure is not None else None
        stepped = [[p for p in g["params"] if p.grad is not None] for g in self.param_groups]
        if any(p.grad.is_sparse for parameters in stepped for p in parameters):
            raise RuntimeError("MuonAdamW needs dense gradients: use Embedding(sparse=False)")
        with torch.no_grad():
            for group, parameters in zip(self.param_groups, stepped):
                (self._muon if group["muon"] else self._adamw)(group, parameters)
        return loss

    def _muon(self, group: dict[str, Any], parameters: list[Any]) -> None:
        """Applies one Muon update to these parameters, with the hyperparameters of `group`."""
        rate, momentum = float(group["lr"]), group["momentum"]
        for parameter in parameters:
            state = self.state[parameter]
            if not state:
                state["momentum_buffer"] = torch.zeros_like(parameter)
            mean = state["momentum_buffer"].lerp_(parameter.grad, 1 - momentum)
            update = orthogonalized(parameter.grad.lerp(mean, momentum))
            if group["weight_decay"]:
                parameter.mul_(1 - rate * group["weight_decay"])
            parameter.add_(update, alpha=-0.2 * rate * math.sqrt(max(parameter.shape)))

    def _adamw(self, group: dict[str, Any], parameters: list[Any]) -> None:
        """Applies one AdamW update to these parameters, with the hyperparameters of `group`."""
        states = [self.state[parameter] for parameter in parameters]
        for parameter, state in zip(parameters, states):
            if not state:
                state["step"] = torch.zeros((), dtype=torch.float32, device="cpu")
                state["exp_avg"] = torch.zeros_like(parameter)
                state["exp_avg_sq"] = torch.zeros_like(parameter)
        adamw_step(
            parameters,
            [parameter.grad for parameter in parameters],
            [state["exp_avg"] for state in states],
            [state["exp_avg_sq"] for state in states],
            [],
            [state["step"] for state in states],
            has_complex=any(parameter.is_complex() for parameter in parameters),
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )
