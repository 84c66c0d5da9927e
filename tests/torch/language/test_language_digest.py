"""tersum-compare reuses no result of a user's task after what that loads has changed."""

import argparse

import pytest
import torch
from tersum.compare.language._command import _settings
from tersum.compare.language._digest import digest_of
from tersum.compare.language._task import load_task

TASK = """
import pathlib, torch
DATA = torch.load(pathlib.Path(__file__).with_name("data.pt"))
def model():
    result = torch.nn.Linear(4, 4)
    result.bias.data = DATA["bias"]
    return result
def batch(generator):
    return {"x": DATA["train"][torch.randint(8, (1,), generator=generator)]}
def held_out(split):
    return DATA[split].bfloat16().split(2)
def loss(model, batch): ...
"""
PARTS = "bias", "train", "validation", "test"


def write_task(folder, changed=None):
    data = {name: torch.zeros(4 if name == "bias" else (8, 4)) for name in PARTS}
    if changed:
        data[changed].view(-1)[-1] = 1
    torch.save(data, folder / "data.pt")
    (folder / "task.py").write_text(TASK)
    return str(folder / "task.py")


def test_one_changed_number_changes_the_digest(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)  # So the path is restored afterwards.
    first, again, *changed = (
        digest_of(load_task(write_task(tmp_path, part), None), 100) for part in (None, None, *PARTS)
    )
    assert first == again and len({first, *changed}) == 1 + len(PARTS)


@pytest.mark.long
def test_results_belong_to_the_data_that_the_file_loads(tmp_path):
    def settings(changed):
        model = write_task(tmp_path, changed)
        options = {"data": None, "device": "cpu", "steps": 100, "output": tmp_path / "results"}
        return _settings(argparse.Namespace(model=model, **options))

    assert settings(None) != settings("train")
