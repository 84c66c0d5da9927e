"""Compresses the gradients of DeepSpeed's ZeRO, through its private attributes.

DeepSpeed has no communication hook, so methods of one engine and its optimizer are replaced. The
whole model has one exchange, which makes a step in each backward pass whose gradients DeepSpeed
reduces.
"""

from __future__ import annotations

from typing import Any

from ..._counters import Hosts
from ..._gradients.local import spec_of
from ..._gradients.partitions import Partitions
from ..._gradients.rules import Choice
from ..._gradients.source import Request
from ..._weights import delta_spec_of, require_same
from . import checkpoints, weights
from .all_reduce import AllReduce
from .partitioned import Partitioned
from .private import has_partitions, is_stage3, refuse_unsupported, trains, warn_if_untested
from .stage3 import Stage3, Untrained


def attach_weights(engine: Any, weight_spec: str) -> Partitions:
    """Takes over only the weight all-gathers of `engine`, as attach() would. Collective.

    DeepSpeed keeps its gradients, its optimizer step and its checkpoints.
    """
    refuse_unsupported(engine)
    warn_if_untested()
    require_same(weight_spec, [engine.seq_data_parallel_group])
    partitions = Partitions([], engine.seq_data_parallel_group)
    made = weights.attach(engine, partitions, Hosts(), weight_spec)
    partitions.replace(engine, _tersum_weights=made)  # so that it lives as long as the engine
    return partitions


def attach(engine: Any, choice: Choice, weight_spec: str, accumulation: str = "") -> Partitions:
    """Compresses the gradients of `engine`, and puts residuals into its checkpoints. Collective.

    Returns the object that holds the compression state, and whose close() undoes this. Raises
    ValueError for an unsupported configuration, or if `weight_spec` differs between ranks.

    choice: The compressor, and the rules for single parameters.
    weight_spec: A spec such as "delta", with which the all-gathers of weights send only their
        changes, or empty to keep DeepSpeed's own all-gathers.
    accumulation: A validated spec that keeps micro-batches inside each host, or empty.
    """
    refuse_unsupported(engine, accumulation)
    warn_if_untested()
    require_same(weight_spec, [engine.seq_data_parallel_group])
    kind: Any = Partitioned if has_partitions(engine) else AllReduce
    if is_stage3(engine):
        kind = Stage3 if trains(engine) else Untrained
    made = kind(engine, choice, weight_spec)
    if accumulation and trains(engine) and engine.zero_optimization_stage() >= 2:
        made.accumulate_locally(accumulation)
    partitions: Partitions = made.partitions
    partitions.replace(
        engine,
        save_checkpoint=checkpoints.saving(engine, partitions, choice.spec or "none"),
        # This cannot be load_checkpoint(), which is running when the launcher calls compress().
        _load_checkpoint=checkpoints.loading(engine._load_checkpoint, partitions),
    )
    return partitions


def make_source(engine: Any, request: Request) -> Partitions:
    """Implements compress() for DeepSpeed. Collective."""
    weights, accumulation = delta_spec_of(request.weights), spec_of(request.accumulation)
    return attach(engine, request.choice, weights, accumulation)


def gather_weights(engine: Any, weights: str) -> Partitions:
    """Takes over only the all-gathers of the weights. Collective."""
    return attach_weights(engine, delta_spec_of(weights))
