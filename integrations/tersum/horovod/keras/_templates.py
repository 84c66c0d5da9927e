"""Makes a new optimizer from one that has no state yet, as Horovod does at each wrapping."""

from __future__ import annotations

import re
import warnings
from typing import Any

# These attributes tell what has happened to an optimizer, or to TensorFlow's tracking of it.
_NOT_SETTINGS = "_hyper", "_self_", "_is_wrapped_by_loss_scale_optimizer"
_FUNCTIONS = "gradient_aggregator", "gradient_transformers"


def _has_state(optimizer: Any) -> bool:
    """Returns whether an optimizer is built, or a tf.train.Checkpoint has been read into it."""
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)
    is_built = any(getattr(optimizer, name, None) for name in ("built", "_built", "_weights"))
    is_restored = getattr(optimizer, "_self_update_uid", -1) >= 0
    return is_built or is_restored or any(map(_has_state, getattr(optimizer, "optimizers", ())))


def _is_setting(value: Any) -> bool:
    if isinstance(value, (list, tuple, set, dict)):
        parts = value.values() if isinstance(value, dict) else value
        return bool(value) and all(map(_is_setting, parts))
    return isinstance(value, (int, float, str, re.Pattern))


def _copy_settings(template: Any, copy: Any) -> None:
    """Adds what a configuration lacks, such as the effect of exclude_from_weight_decay()."""
    for name, value in vars(template).items():
        if name in _FUNCTIONS or (_is_setting(value) and not name.startswith(_NOT_SETTINGS)):
            vars(copy)[name] = value
    for pair in zip(getattr(template, "optimizers", ()), getattr(copy, "optimizers", ())):
        _copy_settings(*pair)


def _rebuilt(template: Any) -> Any:
    kind = getattr(template, "_horovod_base", type(template))
    # A legacy optimizer holds the very objects that it was given, until get_config() has run.
    hyper = dict(vars(template).get("_hyper", {}))
    given = {k: v for k, v in hyper.items() if callable(v) or not template._hypers_created}
    config = template.get_config()
    if hasattr(template, "inner_optimizer"):
        del config["inner_optimizer"]
        return kind(_rebuilt(template.inner_optimizer), **config)
    rate = hyper.get("learning_rate", vars(template).get("_learning_rate"))
    if callable(rate) and "learning_rate" in config:
        config["learning_rate"] = rate
    copy = kind.from_config(config)
    _copy_settings(template, copy)
    for name, value in given.items():
        copy._set_hyper(name, value)
    return copy


def fresh_copy(optimizer: Any) -> Any:
    """Returns a new, plain optimizer with the same settings.

    It returns None if that would lose a state, or if the class cannot be built from get_config().
    """
    if _has_state(optimizer):
        return None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Keras warns of what it could not load from a file.
        try:
            return _rebuilt(optimizer)
        except Exception:  # The program's own class may raise anything.
            return None
