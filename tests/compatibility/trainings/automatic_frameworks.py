"""Programs of 23f7a59e for TERSUM_AUTO: ZeRO with micro-batches, and trainers under DDP."""

import sys

import deepspeed
import deepspeed.runtime.zero.stage3

from . import frameworks
from .common import MIDDLE, gradient, sgd, weights_of
from .reducers import Layers

MICRO_BATCHES = 2


def _zero(run, stage):
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # no all-reduce of its own
    for module in "engine", "zero.stage_1_and_2", "zero.stage3", "zero.parameter_offload":
        # These only print, but collect garbage first.
        sys.modules[f"deepspeed.runtime.{module}"].see_memory_usage = lambda *_, **__: None
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    model = Layers()
    zero = {"stage": stage, "reduce_bucket_size": 1100}  # the model needs two buckets
    if stage == 3:
        zero.update(stage3_param_persistence_threshold=100, stage3_max_reuse_distance=0)
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 0.0,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=sgd(model), config=config)
    if run.resumes:
        engine.load_checkpoint(run.folder)
    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            engine.save_checkpoint(run.folder)
        for micro in range(MICRO_BATCHES):
            engine.backward(engine(gradient(run.rank + 2 * micro, step)))
            engine.step()
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        return weights_of(model)


def trainer(run):
    return frameworks.trainer_unchanged(run)


def accelerator(run):
    return frameworks.accelerator_unchanged(run)


def lightning_trainer(run):
    return frameworks.lightning_trainer_unchanged(run)


def zero1(run):
    return _zero(run, 1)


def zero2(run):
    return _zero(run, 2)


def zero3(run):
    return _zero(run, 3)
