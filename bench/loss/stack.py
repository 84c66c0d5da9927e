"""Trains many small transformers side by side, so that one batched matrix product serves all."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

CHARACTERS, HEAD_WIDTH = 128, 32
_OUTSIDE_BLOCKS = 3  # the two embeddings and the output layer, which Muon leaves to AdamW
_BETAS, _MOMENTUM = (0.9, 0.95), 0.95


def _orthogonalized(matrices: Tensor) -> Tensor:
    """Returns the result of Muon's five Newton-Schulz steps for each of the matrices."""
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonalized(matrices.mT).mT
    x: Tensor = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=1e-20)
    if x.is_cuda:
        x = x.bfloat16()
    for _ in range(5):
        gram = x @ x.mT
        factor = torch.baddbmm(gram, gram, gram, beta=-4.775, alpha=2.0315)
        x = torch.baddbmm(x, factor, x, beta=3.4445)
    return x


class Stack:
    """Holds a transformer for each seed, with its optimizer. The models predict ASCII characters.

    Each model is one row of `weights`. They compute in bf16 on a GPU, and in fp32 on a CPU.

    has_muon: For each model, whether Muon updates the matrices of its blocks. AdamW updates all
        other weights. Muon's update is scaled to the size of AdamW's, as in MuonAdamW.
    size: The width of a model, its number of blocks, and the length of its sequences.
    """

    def __init__(
        self,
        seeds: Sequence[int],
        has_muon: Sequence[bool],
        size: tuple[int, int, int],
        device: str,
    ) -> None:
        width, blocks, length = size
        self._shapes = [(CHARACTERS, width), (length, width), (width, CHARACTERS)]
        for _ in range(blocks):
            self._shapes += [(width, 3 * width), (width, width)]
            self._shapes += [(width, 4 * width), (4 * width, width)]
        self.weights = torch.stack([self._initial(seed) for seed in seeds]).to(device)
        self._with_muon = torch.tensor(has_muon).nonzero().flatten().to(device)
        self._dtype = torch.bfloat16 if self.weights.is_cuda else torch.float32
        self._mean, self._square = torch.zeros_like(self.weights), torch.zeros_like(self.weights)
        self._momentum = torch.zeros_like(self.weights[self._with_muon])
        self._steps = 0

    def _initial(self, seed: int) -> Tensor:
        """Returns the first weights of one model."""
        draws = torch.Generator().manual_seed(seed)
        scaled = [torch.randn(a * b, generator=draws) / math.sqrt(3 * a) for a, b in self._shapes]
        return torch.cat(scaled)

    def matrices(self, rows: Tensor) -> list[Tensor]:
        """Returns views of rows like those of `weights`, one for each matrix of the models."""
        parts = rows.split([a * b for a, b in self._shapes], dim=1)
        return [part.view(len(rows), *shape) for part, shape in zip(parts, self._shapes)]

    def _losses(self, weights: Tensor, text: Tensor) -> Tensor:
        """Returns the mean loss of each row of `weights` on its own sequences in `text`."""

        def normed(x: Tensor) -> Tensor:
            return F.rms_norm(x, x.shape[-1:], eps=1e-5)

        characters, places, head, *inner = self.matrices(weights)
        inputs, targets = text[..., :-1].flatten(1), text[..., 1:].flatten(1)
        (models, sequences, _), (length, width) = text.shape, places.shape[1:]
        x = F.embedding(inputs, torch.eye(CHARACTERS, device=text.device, dtype=weights.dtype))
        x = ((x @ characters).unflatten(1, (sequences, length)) + places[:, None]).flatten(1, 2)
        for first in range(0, len(inner), 4):
            into, out, up, down = inner[first : first + 4]
            heads = (normed(x) @ into).view(-1, length, 3, width // HEAD_WIDTH, HEAD_WIDTH)
            query, key, value = (one.transpose(1, 2) for one in heads.unbind(2))
            seen = F.scaled_dot_product_attention(query, key, value, is_causal=True)
            x = torch.baddbmm(x, seen.transpose(1, 2).reshape(x.shape), out)
            x = torch.baddbmm(x, (normed(x) @ up).relu_(), down)
        logits = (normed(x) @ head).flatten(0, 1).log_softmax(1, dtype=torch.float32)
        return -logits.gather(1, targets.reshape(-1, 1)).view(models, -1).mean(1)

    def gradients(self, text: Tensor) -> Tensor:
        """Returns for each model and host that host's part of the average gradient, in fp32.

        text: Its dimensions are the models, the hosts, the sequences and their characters.
        """
        models, hosts = text.shape[:2]
        copies = self.weights.to(self._dtype).repeat_interleave(hosts, 0).requires_grad_()
        loss = self._losses(copies, text.flatten(0, 1)).sum() / hosts
        return torch.autograd.grad(loss, copies)[0].view(models, hosts, -1).float()

    def step(self, gradients: Tensor, rates: Tensor) -> None:
        """Clips each model's gradient to a norm of 1, and applies it with that model's rate."""
        gradients = gradients / gradients.norm(dim=1, keepdim=True).clamp(min=1)
        self._steps += 1
        mean = self._mean.lerp_(gradients, 1 - _BETAS[0]) / (1 - _BETAS[0] ** self._steps)
        self._square.lerp_(gradients.square(), 1 - _BETAS[1])
        updates = mean / ((self._square / (1 - _BETAS[1] ** self._steps)).sqrt() + 1e-8)
        own = gradients[self._with_muon]
        directions = own.lerp(self._momentum.lerp_(own, 1 - _MOMENTUM), _MOMENTUM)
        pairs = list(zip(self.matrices(updates), self.matrices(directions)))
        for update, direction in pairs[_OUTSIDE_BLOCKS:]:
            scale = 0.2 * math.sqrt(max(direction.shape[1:]))
            update[self._with_muon] = scale * _orthogonalized(direction).float()
        self.weights -= rates[:, None] * updates

    def held_out_losses(self, text: Tensor) -> list[float]:
        """Returns each model's mean loss on these sequences, computed in fp32."""
        parts = [one.expand(len(self.weights), -1, -1) for one in text.split(32)]
        total = torch.stack([self._losses(self.weights, one) * one.shape[1] for one in parts])
        return list(map(float, total.sum(0) / len(text)))
