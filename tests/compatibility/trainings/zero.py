"""Programs of 8793d78 with each stage of ZeRO, which keep their state in DeepSpeed's checkpoint."""

import sys

import deepspeed
import deepspeed.runtime.zero.stage3
import tersum.torch as tt

from .common import MIDDLE, TOPK, gradient, sgd, weights_of
from .reducers import Layers


def _train(run, stage, compressor, weights="", **config):
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # no all-reduce of its own
    for module in "stage_1_and_2", "stage3", "parameter_offload":
        # These only print, but collect garbage first.
        sys.modules[f"deepspeed.runtime.zero.{module}"].see_memory_usage = lambda *_, **__: None
    sys.modules["deepspeed.runtime.engine"].see_memory_usage = lambda *_, **__: None
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    model = Layers()
    zero = {"stage": stage, "reduce_bucket_size": 1100}  # the model needs two buckets
    if stage == 3:
        zero.update(stage3_param_persistence_threshold=100, stage3_max_reuse_distance=0)
    config.update(
        train_micro_batch_size_per_gpu=1,
        gradient_clipping=0.0,
        zero_optimization=zero,
        zero_allow_untested_optimizer=True,
    )
    engine, *_ = deepspeed.initialize(model=model, optimizer=sgd(model), config=config)
    tt.compress(engine, compressor, weights=weights)
    if run.resumes:
        engine.load_checkpoint(run.folder)
    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            engine.save_checkpoint(run.folder)
        engine.backward(engine(gradient(run.rank, step)))
        engine.step()
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        return weights_of(model)


def _lean_delta(run, stage):
    return _train(run, stage, "preset:lean", "delta", bf16={"enabled": True})


def zero1(run):
    return _train(run, 1, TOPK)


def zero2(run):
    return _train(run, 2, TOPK)


def zero3(run):
    return _train(run, 3, TOPK)


def zero1_lean_delta(run):
    return _lean_delta(run, 1)


def zero2_lean_delta(run):
    return _lean_delta(run, 2)


def zero3_lean_delta(run):
    return _lean_delta(run, 3)
