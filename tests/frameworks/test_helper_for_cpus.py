"""The guide's helper lets the Trainer shard on CPUs, and changes nothing else."""

import importlib

import pytest
import torch
import transformers
from programs.options import take_cpus_for_gpus
from unchanged import run

pytestmark = pytest.mark.long


def evaluates_and_saves(rank, folder):
    take_cpus_for_gpus()
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=1,
        eval_strategy="steps",
        eval_steps=1,
        save_strategy="no",
        report_to="none",
        fsdp=True,
        fsdp_config={"version": 2},
    )
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 1}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
    data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (16, 8))]
    report = importlib.import_module("as_on_gpus").Report
    trainer = transformers.Trainer(model, arguments, None, data, data, callbacks=[report])
    trainer.train()
    trainer.save_model()


def test_a_sharded_model_is_saved_after_an_evaluation(tmp_path):
    run(evaluates_and_saves, tmp_path)
    assert transformers.GPT2LMHeadModel.from_pretrained(tmp_path).config.n_embd == 16
