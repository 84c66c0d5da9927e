"""The trainings of the benchmarks of loss: a model, its text, and its optimizer."""

from __future__ import annotations

import random
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

WARM_UP = 0.05  # share of the steps
CHARACTERS_OF_A_FILE = 20_000
HELD_OUT_TOKENS = 8192
_MOST_OF_A_FILE = 60_000


def rate_factor(step: int, steps: int) -> float:
    """Returns the factor of the learning rate: a linear warm-up, and then a linear decay."""
    return min((step + 1) / (WARM_UP * steps), (1 - step / steps) / (1 - WARM_UP), 1)


def texts(roots: Sequence[str], suffixes: set[str], characters: int) -> list[str]:
    """Returns the beginnings of shuffled files, with so many characters if there are enough."""
    files = sorted(one for root in roots for one in Path(root).rglob("*") if one.suffix in suffixes)
    random.Random(0).shuffle(files)
    found, left = [], characters
    for file in filter(Path.is_file, files):
        found.append(file.read_bytes()[:_MOST_OF_A_FILE].decode(errors="ignore"))
        if (left := left - len(found[-1])) < 0:
            break
    return found


class FineTuning:
    """A pretrained model that learns the source of Python's standard library.

    Every eighth file is held out. The rest is cut into rows of `length` tokens, and a training
    sees each row at most once.
    """

    def __init__(
        self, name: str, length: int, device: str = "cpu", held_out_tokens: int = HELD_OUT_TOKENS
    ) -> None:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(name)

        def rows(files: list[Path]) -> torch.Tensor:
            texts = [file.read_text("utf-8", "ignore")[:CHARACTERS_OF_A_FILE] for file in files]
            encoded = tokenizer(texts, verbose=False)["input_ids"]
            tokens = [token for text in encoded for token in text]
            return torch.tensor(tokens, device=device).unfold(0, length + 1, length)

        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        held_out, count = rows(files[::8]), held_out_tokens // length
        self._held_out = held_out[:: len(held_out) // count][:count]
        self._training = rows([file for index, file in enumerate(files) if index % 8])
        self._name, self._device = name, device

    def model(self, lora: bool = False) -> Any:
        """Loads the model in fp32 and without dropout. `lora` trains only adapters of rank 16."""
        from transformers import AutoModelForCausalLM

        model: Any = AutoModelForCausalLM.from_pretrained(self._name, dtype=torch.float32)
        if lora:
            from peft import LoraConfig, get_peft_model

            config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
            model = get_peft_model(model, config)
        return model.to(self._device).eval()

    def batches(self, seed: int, steps: int, rows: int) -> Iterator[torch.Tensor]:
        """Yields `steps` batches of `rows` rows. Raises ValueError if the text is too short."""
        if steps * rows > len(self._training):
            raise ValueError(
                f"{steps} steps need {steps * rows} rows, and the text has "
                f"{len(self._training)}: take fewer steps or a smaller batch"
            )
        order = torch.randperm(len(self._training), generator=torch.Generator().manual_seed(seed))
        for chosen in order[: steps * rows].split(rows):
            yield self._training[chosen]

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        logits = model(input_ids=batch[:, :-1], use_cache=False).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())

    def held_out_loss(self, model: nn.Module) -> float:
        with torch.no_grad():
            parts = self._held_out.split(8)
            total = sum(float(self.loss(model, part)) * len(part) for part in parts)
        return total / len(self._held_out)
