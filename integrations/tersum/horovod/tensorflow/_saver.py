"""Keeps the residuals beside each checkpoint of tf.compat.v1's Saver, in PREFIX.tersum_residuals.

A SaveableObject would not do: a Saver that has one refuses every checkpoint without its key, a
Saver with a list of variables leaves it out, and its nodes fail in an imported graph.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from .._bridges.tensorflow import tf
from .._host import checkpoints
from .._operator import host
from ..keras import _patches
from ..keras._files import RESIDUALS
from ..keras._trackable import read_file, write_file

_SUFFIX = f".{RESIDUALS}"


def _variables_of(saver: Any) -> dict[str, Any]:
    """Returns a Saver's trainable variables by their names in its checkpoints."""
    given = getattr(saver, "_var_list", None) or ()  # One of an imported graph has none.
    pairs = given.items() if isinstance(given, Mapping) else ((None, one) for one in given)
    found = {}
    for name, entry in pairs:
        if isinstance(entry, tf.Variable):
            found[name or entry.name.rpartition(":")[0]] = entry
        elif isinstance(entry, (list, tuple)) or hasattr(entry, "_get_variable_list"):
            found.update({part.name.rpartition(":")[0]: part for part in entry})  # partitions
    return {name: one for name, one in found.items() if getattr(one, "trainable", False)}


def _digest(prefix: str) -> bytes:
    """Identifies a checkpoint's contents, since its index has a checksum of each tensor."""
    return hashlib.blake2b(read_file(f"{prefix}.index")).digest()


def _saved(prefix: str | None, arguments: dict[str, Any]) -> None:
    """Writes the residuals, and removes those whose checkpoints the Saver has removed."""
    pieces = checkpoints.to_pieces(_variables_of(arguments["self"])) if prefix else []
    if not (prefix and pieces):
        return
    write_file(partial := f"{prefix}{_SUFFIX}.tmp", [_digest(prefix), *pieces])
    tf.io.gfile.rename(partial, prefix + _SUFFIX, overwrite=True)
    for path in tf.io.gfile.glob(f"{tf.compat.as_text(arguments['save_path'])}*{_SUFFIX}"):
        other = path.removesuffix(_SUFFIX)
        if other != prefix and not any(map(tf.io.gfile.exists, [f"{other}.index", other])):
            tf.io.gfile.remove(path)


def _restored(_: None, arguments: dict[str, Any]) -> None:
    """Takes the residuals, unless a program without them has since overwritten the checkpoint."""
    host.start_dispatching()  # The graph may be an imported one.
    if not (variables := _variables_of(arguments["self"])):
        return
    prefix = tf.compat.as_text(arguments["save_path"])
    data = read_file(prefix + _SUFFIX)
    if data and data.startswith(digest := _digest(prefix)):
        checkpoints.from_bytes(data[len(digest) :], variables)
    else:
        checkpoints.note_load_without_residuals(variables.values())


_patches.patch_saver(tf.compat.v1.train.Saver, _saved, _restored)
