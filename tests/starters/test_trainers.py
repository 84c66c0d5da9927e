"""Trainers with their own pins and sharded recipes, with the wheel and TERSUM_AUTO."""

import json
import re
from typing import NamedTuple

import pytest
from recipes import RECIPES, SAVED, STEPS
from starting import PROGRAMS, limit_link, start


class Run(NamedTuple):
    said: str
    sent: float  # by both hosts in the last step, in MB
    losses: list  # of each step, and then of each evaluation


def train(nodes, name, label, checkpoint=None, **variables):
    folder, (recipe, how), output = nodes[0].cluster.folder, RECIPES[name], f"{name}-{label}"
    *command, files = recipe(how, output, checkpoint)
    for file, content in files.items():
        text = json.dumps({key: one for key, one in content.items() if one is not None})
        (folder / file).write_text(text.replace("2e-05", "0.00002"))  # YAML would read a string.
    processes = start(nodes, *command, PYTHONPATH=PROGRAMS / "gpus", **variables)
    said = "".join(process.end() for process in processes)
    sent = re.findall(rf"# step {STEPS}: ([\d.]+) MB", said)
    assert len(sent) == len(nodes), said
    state = json.loads((folder / output / f"checkpoint-{STEPS}/trainer_state.json").read_text())
    logged = {(key, one["step"]): one[key] for one in state["log_history"] for key in one}
    losses = [logged["loss", step] for step in range(1, STEPS + 1)]
    losses += [logged["eval_loss", step] for step in (SAVED, STEPS)]
    return Run(said, sum(map(float, sent)), losses)


@pytest.mark.parametrize("name", RECIPES)
def test_a_sharded_recipe_trains_evaluates_saves_and_resumes(nodes, name):
    limit_link(nodes, "20mbit")  # On a faster link, so small a model needs no compressor.
    plain = train(nodes, name, "plain")
    assert "tersum:" not in plain.said

    lean = train(nodes, name, "lean", TERSUM_AUTO="preset:lean")
    print(f"\n{name}: a step sends {lean.sent:.2f} MB in place of {plain.sent:.2f}")
    print(*re.findall("tersum: .*", lean.said), sep="\n")
    assert "TERSUM_COMPRESSOR=preset:lean" in lean.said or "lora" in name
    assert lean.sent <= plain.sent / 4
    assert lean.losses == pytest.approx(plain.losses, rel=5e-3)

    checkpoint = f"{name}-lean/checkpoint-{SAVED}"
    resumed = train(nodes, name, "resumed", checkpoint, TERSUM_AUTO="preset:lean")
    assert "# step 1:" not in resumed.said and resumed.sent <= plain.sent / 4
    assert resumed.losses == pytest.approx(lean.losses, rel=1e-3)

    lossless = train(nodes, name, "none", TERSUM_AUTO="none")
    print("losses:", plain.losses, lossless.losses, lean.losses, resumed.losses, sep="\n")
    assert "tersum: takes over" in lossless.said
    assert lossless.losses == pytest.approx(plain.losses, rel=1e-3)
