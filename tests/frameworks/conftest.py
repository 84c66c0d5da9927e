"""Ranks are forked from a process that has imported the frameworks, which takes seconds."""

import importlib.util
import sys

import pytest
import rank_processes

NEEDED = "accelerate", "deepspeed", "lightning", "peft", "transformers"
FOR_JAX = "jax", "optax"
SKIPPED = 77  # exit status

rank_processes.preload("accelerate", "deepspeed", "lightning", "peft", "transformers.trainer")
rank_processes.preload("transformers.models.gpt2.modeling_gpt2", "warm_frameworks")
rank_processes.preload("deepspeed.runtime.zero.muon.muon_optimizer")  # every engine imports it
rank_processes.preload("deepspeed.runtime.zero.stage3", "deepspeed.module_inject.auto_ep_layer")
rank_processes.preload("torch.export._trace", "torch.distributed.tensor.experimental")  # to compile


def pytest_collection(session):
    is_whole = any(not one.endswith(".py") or "jax" in one for one in session.config.args)
    missing = [
        name for name in NEEDED + FOR_JAX * is_whole if importlib.util.find_spec(name) is None
    ]
    if missing:
        remedy = f"{sys.executable} -m pip install -r tests/frameworks/requirements.txt"
        pytest.exit(f"this Python lacks {', '.join(missing)}: {remedy}", SKIPPED)
