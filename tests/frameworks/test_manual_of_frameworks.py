"""The code of docs/guide/frameworks.md runs."""

import re
from pathlib import Path

import pytest
from launching import launch

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[2] / "docs/guide/frameworks.md").read_text()
BEFORE = """
import os, sys, lightning, torch
from accelerate import Accelerator
from small_gpt import TEXT, SmallGpt, batch, write_result
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

os.chdir(sys.argv[1])
model = SmallGpt()
optimizer = torch.optim.AdamW(model.parameters())
"""
LOOP = """
for step in range(4):
    {0}.backward(model(batch(step)))
    optimizer.step()
    optimizer.zero_grad()
"""
# What each section takes for granted, what follows it, and what has the counters.
SECTIONS = {
    "Hugging Face's Trainer": (
        """
model = GPT2LMHeadModel(GPT2Config(vocab_size=128, n_positions=16, n_embd=192, n_layer=1))
arguments = TrainingArguments("out", use_cpu=True, max_steps=4, report_to="none")
data = [{"input_ids": row, "labels": row} for row in TEXT]
""",
        "",
        "callback",
    ),
    "Accelerate": ("accelerator = Accelerator(cpu=True)", LOOP.format("accelerator"), "attached"),
    "Lightning": (
        """
class Module(lightning.LightningModule):
    def training_step(self, text, _):
        return self.net(text)

    def configure_optimizers(self):
        return optimizer

module, loader = Module(), torch.utils.data.DataLoader(TEXT, 2)
module.net = model
""",
        "",
        "strategy",
    ),
    "Fabric": ("", LOOP.format("fabric"), "strategy"),
}


@pytest.mark.parametrize("section", SECTIONS)
def test_section(tmp_path, section):
    before, after, counted = SECTIONS[section]
    code = re.search(rf"^### {section}\n\n```python\n(.*?)^```", PAGE, re.S | re.M)[1]
    end = f"write_result(sys.argv[1], model, **{counted}.statistics())"
    (tmp_path / "program.py").write_text("\n".join([BEFORE, before, code, after, end]))
    result = launch(tmp_path / "program.py", tmp_path, plain=True)
    assert len(set(result.hashes)) == 1
    assert result.first["steps"] == 4
    assert round(result.first["dense_bytes"] / result.first["sent_bytes"]) == 7
