"""Loads the operator, and tells it of the job's process sets and of the timeline."""

from __future__ import annotations

import ctypes
from ctypes import c_char_p, c_int, c_size_t, c_void_p
from typing import Any

import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

from tersum import _library, _paths

from .. import _environment, _job, _timeline

_OBSERVER = ctypes.CFUNCTYPE(None, c_char_p, c_int, c_void_p)
_SIGNATURES: dict[str, list[Any]] = {  # the result, and the arguments
    "bind": [c_char_p, c_void_p],
    "add_set": [None, c_int, c_void_p, c_void_p, c_size_t, c_size_t],
    "remove_set": [None, c_int],
    "observe": [None, c_void_p],
    "next": [c_void_p, c_void_p],
    "input": [c_void_p, c_void_p, c_int, c_void_p],
    "free": [None, c_void_p],
    "copy": [c_void_p, c_void_p, c_int, c_void_p, c_size_t, c_void_p],
    "set_output": [None, c_void_p, c_int, c_void_p],
    "end": [None, c_void_p, c_int, c_char_p],
}
_OPERATIONS = {code: kind.replace("_", "") for kind, code in _library.NAMED_KINDS.items()}


def _load() -> tuple[Any, Any]:
    """Returns TensorFlow's wrappers of the operations, and the operator's C functions."""
    path = str(_paths.library().with_name("libtersum_tensorflow.so"))
    wrappers, loaded = tf.load_op_library(path), ctypes.CDLL(path)
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(loaded, f"tersum_tf_{name}")
        function.restype, function.argtypes = result, arguments
    if missing := loaded.tersum_tf_bind(ctypes.CDLL(str(_paths.library()))._handle):
        raise ImportError(
            f"Tersum cannot run on TensorFlow {tf.__version__}, whose C interface lacks "
            f"{missing.decode()}(): install TensorFlow 2.13 or newer"
        )
    return wrappers, loaded


operations, functions = _load()


def _on_set(number: int, members: Any) -> None:
    """Hears of a process set of this rank that has opened, or with None is about to close."""
    if members is None:
        functions.tersum_tf_remove_set(number)
        return
    _library.call("named_set_match_timeout", members._handle, _environment.match_timeout_ms())
    ranks, own = (c_int * len(members.ranks))(*members.ranks), members.communicator.rank
    functions.tersum_tf_add_set(number, members._handle, ranks, len(ranks), own)


@_OBSERVER  # type: ignore[misc, untyped-decorator, unused-ignore]
def _on_call(name: bytes, kind: int, work: int) -> None:
    _timeline.record_handle(name.decode(), _OPERATIONS[kind], c_void_p(work))


_job.watch_sets(_on_set)
_timeline.watch(lambda is_on: functions.tersum_tf_observe(_on_call if is_on else None))
