"""Reads and sets what adapt() has taught a model's preprocessing layers.

They compute with tables and constants, which a broadcast of variables does not reach.
"""

from __future__ import annotations

from typing import Any

from ._backend import has_sessions, to_numpy


def _state_of(layer: Any) -> dict[str, Any] | None:
    if hasattr(layer, "lookup_table") and not getattr(layer, "_has_input_vocabulary", True):
        if not int(layer.lookup_table.size()):
            return None
        state = {"vocabulary": layer.get_vocabulary()}
        if layer.output_mode == "tf_idf":
            state["idf_weights"] = to_numpy(layer.idf_weights)[: len(state["vocabulary"])]
        return state
    if hasattr(layer, "adapt_mean"):
        return {name: to_numpy(getattr(layer, name)) for name in ("adapt_mean", "adapt_variance")}
    if getattr(layer, "num_bins", None) and getattr(layer, "bin_boundaries", None):
        return {"bin_boundaries": list(layer.bin_boundaries)}
    return None


def _layers_of(model: Any) -> list[Any]:
    return [layer for layer in model._flatten_layers() if hasattr(layer, "adapt")]


def adapted_states(model: Any) -> list[Any]:
    """Returns the state of each layer that can adapt, or None for one that has not."""
    return [] if has_sessions() else [_state_of(layer) for layer in _layers_of(model)]


def set_adapted_states(model: Any, states: list[Any]) -> None:
    """Gives a model the result of adapted_states(), and makes it trace its steps again."""
    for layer, state in zip(_layers_of(model), states):
        if state is None:
            continue
        if "vocabulary" in state:
            layer.set_vocabulary(**state)
        elif "bin_boundaries" in state:
            layer.bin_boundaries = state["bin_boundaries"]
        else:
            layer.adapt_mean.assign(state["adapt_mean"])
            layer.adapt_variance.assign(state["adapt_variance"])
            layer.finalize_state()
    model.test_function = model.predict_function = None
    model.make_train_function(force=True)
