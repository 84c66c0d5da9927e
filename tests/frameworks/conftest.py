"""Ranks are forked from a process that has imported the frameworks, which takes seconds."""

import importlib.util
import sys
from pathlib import Path

import pytest
import rank_processes

NEEDED = "accelerate", "deepspeed", "lightning", "peft", "transformers"
FOR_JAX = "jax", "optax"
JAX_TESTS = Path(__file__).resolve().parent / "jax"
SKIPPED = 77  # exit status

rank_processes.preload("accelerate", "deepspeed", "lightning", "peft", "transformers.trainer")
rank_processes.preload("transformers.models.gpt2.modeling_gpt2", "warm_frameworks")
rank_processes.preload("deepspeed.runtime.zero.muon.muon_optimizer")  # every engine imports it
rank_processes.preload("deepspeed.runtime.zero.stage3", "deepspeed.module_inject.auto_ep_layer")
rank_processes.preload("torch.export._trace", "torch.distributed.tensor.experimental")  # to compile


def pytest_collection(session):
    paths = [Path(one.split("::")[0]).resolve() for one in session.config.args]
    needed = () if all(path.is_relative_to(JAX_TESTS) for path in paths) else NEEDED
    if any(path.is_relative_to(JAX_TESTS) or JAX_TESTS.is_relative_to(path) for path in paths):
        needed += FOR_JAX
    missing = [name for name in needed if importlib.util.find_spec(name) is None]
    if missing:
        remedy = f"{sys.executable} -m pip install -r tests/frameworks/requirements.txt"
        pytest.exit(f"this Python lacks {', '.join(missing)}: {remedy}", SKIPPED)
