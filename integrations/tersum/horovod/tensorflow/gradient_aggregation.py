"""Stands for the helper with which Horovod's optimizers sum backward passes in a session."""

from .._basics import not_built

LocalGradientAggregationHelper = not_built(
    "LocalGradientAggregationHelper",
    "the inside of Horovod's optimizers",
    "pass backward_passes_per_step to hvd.DistributedOptimizer()",
)
