"""Stands for the helper with which Horovod's optimizers sum backward passes eagerly."""

from .._basics import not_built

LocalGradientAggregationHelperEager = not_built(
    "LocalGradientAggregationHelperEager",
    "the inside of Horovod's optimizers",
    "pass backward_passes_per_step to hvd.DistributedOptimizer()",
)
