"""Lets the ranks of a trainer take CPUs for GPUs, and print the bytes of each step."""

import importlib
import os
import sys
from pathlib import Path

if Path(sys.orig_argv[min(1, len(sys.orig_argv) - 1)]).name == "trl":  # It checks the recipe.
    arguments = importlib.import_module("transformers.training_args")
    arguments.is_torch_bf16_gpu_available = lambda: True
elif "LOCAL_RANK" in os.environ and "RANK_HAS_STAND_INS" not in os.environ:
    os.environ["RANK_HAS_STAND_INS"] = "1"  # The rank's own child processes need none.
    sys.path.append(str(Path(__file__).parents[4] / "bench/torch"))
    import as_on_gpus
    import torch
    from accelerate.parallelism_config import ParallelismConfig

    # axolotl asks for CUDA by name.
    torch.cuda.can_device_access_peer = lambda *_: True
    build_mesh = ParallelismConfig.build_device_mesh
    ParallelismConfig.build_device_mesh = lambda config, _: build_mesh(config, "cpu")
    as_on_gpus.take_cpus_for_gpus()
    as_on_gpus.multiply_in_fp32()
    # ms-swift replaces the Trainer's default callbacks.
    handler = importlib.import_module("transformers.trainer_callback").CallbackHandler
    handler.__init__ = lambda self, callbacks, *more, init=handler.__init__: init(
        self, [*callbacks, as_on_gpus.Report], *more
    )
