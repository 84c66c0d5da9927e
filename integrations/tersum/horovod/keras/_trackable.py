"""Keeps a model's residuals in TensorFlow's own formats.

In a checkpoint they are one more child of the model. A SavedModel of tf-keras has them, and the
optimizers' options, as files in assets.extra, which TensorFlow leaves to others.
"""

from __future__ import annotations

import base64
import functools
import json
import os
import weakref
from collections.abc import Sequence
from typing import Any

import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

from .._host import checkpoints
from ._backend import weights_of
from ._files import OPTIONS, RESIDUALS, distribute_again, optimizers_described, residuals_of

_WRITTEN_BYTES = 1 << 24  # GFile copies what it is given.


class _Residuals(tf.train.experimental.PythonState):
    """Fetches the residuals when a checkpoint is written. TensorFlow stores them as text."""

    def __init__(self, model: Any) -> None:
        self._model = weakref.ref(model)

    def serialize(self) -> str:
        try:
            return base64.b64encode(b"".join(residuals_of(self._model()))).decode()
        except MemoryError as error:
            return base64.b64encode(checkpoints.failure_entry(error)).decode()

    def deserialize(self, string_value: str) -> None:
        def load() -> bool:
            model = self._model()
            if model is not None and model.built:
                checkpoints.from_bytes(base64.b64decode(string_value), weights_of(model))
            return model is None or bool(model.built)

        checkpoints.deferred.append(load)
        checkpoints.load_deferred()


_children: weakref.WeakKeyDictionary[Any, _Residuals] = weakref.WeakKeyDictionary()


def _child_of(model: Any) -> _Residuals:
    return _children.setdefault(model, _Residuals(model))


def with_child(children_of: Any) -> Any:
    """Returns a _trackable_children() that includes the residuals of a model that has some."""

    @functools.wraps(children_of)
    def children(model: Any, save_type: Any = "checkpoint", **options: Any) -> Any:
        found = children_of(model, save_type, **options)
        if save_type == "checkpoint" and checkpoints.has_state(weights_of(model)):
            return {**found, RESIDUALS: _child_of(model)}
        return found

    return children


def finding_child(look_up: Any) -> Any:
    """Returns a _lookup_dependency() that has a place for a checkpoint's residuals."""

    @functools.wraps(look_up)
    def find(model: Any, name: str, *arguments: Any, **options: Any) -> Any:
        return (
            _child_of(model) if name == RESIDUALS else look_up(model, name, *arguments, **options)
        )

    return find


def _extra(folder: Any, name: str) -> str:
    return os.path.join(os.fspath(folder), "assets.extra", name)


def write_file(path: str, pieces: Sequence[Any]) -> None:
    """Writes these buffers on any file system of TensorFlow. Without any it removes the file."""
    if pieces:
        tf.io.gfile.makedirs(os.path.dirname(path) or ".")
        with tf.io.gfile.GFile(path, "wb") as file:
            for piece in pieces:
                for start in range(0, len(piece), _WRITTEN_BYTES):
                    file.write(bytes(piece[start : start + _WRITTEN_BYTES]))
    elif tf.io.gfile.exists(path):
        tf.io.gfile.remove(path)


def read_file(path: str) -> bytes:
    """Returns what write_file() has written."""
    if not tf.io.gfile.exists(path):
        return b""
    with tf.io.gfile.GFile(path, "rb") as file:
        return bytes(file.read())


def saved_model_written(_: None, arguments: dict[str, Any]) -> None:
    """Adds the residuals and the options to a SavedModel, in place of those of an earlier one."""
    model, folder = arguments["model"], arguments["filepath"]
    write_file(_extra(folder, RESIDUALS), residuals_of(model))
    options = optimizers_described(model)
    write_file(_extra(folder, OPTIONS), [json.dumps(options).encode()] if options else [])


def saved_model_read(model: Any, arguments: dict[str, Any]) -> None:
    """Takes the residuals and the options from a SavedModel."""
    folder = arguments["path"]
    checkpoints.from_bytes(read_file(_extra(folder, RESIDUALS)), weights_of(model))
    distribute_again(model, json.loads(read_file(_extra(folder, OPTIONS)) or "null"))
