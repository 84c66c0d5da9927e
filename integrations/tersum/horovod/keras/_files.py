"""Keeps the residuals, and the options of a distributed optimizer, in the files of Keras.

The residuals lie in an entry beside the weights, which Keras without Tersum never opens. The
options are a further key of the optimizer's and the model's descriptions, which Keras ignores.
"""

from __future__ import annotations

import contextlib
import json
import os
import weakref
from typing import Any

import numpy as np

from .. import _job
from .._compression import Compression, Spec
from .._host import checkpoints
from .._host.options import Options
from .._host.reducer import Reducer
from .._host.sources import known_source, source_of
from ..common.process_sets import ProcessSet, global_process_set
from ._backend import optimizers_of, wait_for_steps, weights_of
from ._distributed import Distributed, distribute, has_muon, new_reducer, reducer_of

RESIDUALS, OPTIONS = "tersum_residuals", "tersum_distributed"
_PART_BYTES = 1 << 30
_PLAIN_OPTIONS = (
    "sparse_as_dense",
    "op",
    "predivide",
    "scale_local_gradients",
    "passes",
    "averages_passes",
    "momentum",
)
# For each loaded optimizer that was distributed, a Reducer with the options that it had.
saved_reducers: weakref.WeakKeyDictionary[Any, Reducer] = weakref.WeakKeyDictionary()


def residuals_of(model: Any) -> checkpoints.Pieces:
    """Returns the residuals of a model's variables, if they have any."""
    wait_for_steps()
    return checkpoints.to_pieces(weights_of(model))


def _write(model: Any, make_group: Any, part_bytes: int = _PART_BYTES) -> None:
    """Writes the residuals, if any, as numbered arrays into the group that `make_group` makes."""
    if pieces := residuals_of(model):
        group = make_group(RESIDUALS)
        parts = (one[i : i + part_bytes] for one in pieces for i in range(0, len(one), part_bytes))
        for number, part in enumerate(parts):
            group[str(number)] = np.frombuffer(part, np.uint8)


def _read(model: Any, group: Any) -> None:
    """Leaves what _write() has put into a group with a model, for its next step."""
    parts = [np.asarray(group[str(number)]).tobytes() for number in range(len(group.keys()))]
    wait_for_steps()
    checkpoints.from_bytes(b"".join(parts), weights_of(model))


def state_saved(_: None, arguments: dict[str, Any]) -> None:
    """Adds the residuals to a .keras or .weights.h5 file, once Keras has written all weights.

    Orbax writes the weights itself, and takes the residuals as one of the model's assets.
    """
    model, store = next(iter(arguments.values())), arguments["weights_store"]
    if arguments["inner_path"]:
        return
    if store:
        _write(model, store.make, int(min(_PART_BYTES, getattr(store, "max_shard_size", np.inf))))
    elif (assets := arguments["assets_store"]) and (pieces := residuals_of(model)):
        with open(os.path.join(assets.working_dir, RESIDUALS), "wb") as file:
            file.writelines(pieces)


def state_loaded(_: None, arguments: dict[str, Any]) -> None:
    """Takes the residuals from where state_saved() has put them, once Keras has read the rest."""
    model, store = next(iter(arguments.values())), arguments["weights_store"]
    if arguments["inner_path"]:
        return
    if store:
        _read(model, store.get(RESIDUALS))
    elif assets := arguments["assets_store"]:
        path = os.path.join(assets.working_dir, RESIDUALS)
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            checkpoints.from_bytes(file.read(), weights_of(model))


def tree_set(_: None, arguments: dict[str, Any]) -> None:
    """Notes that set_state_tree() has loaded weights. Its tree has no place for residuals."""
    if "trainable_variables" in arguments["state_tree"]:
        checkpoints.note_load_without_residuals(arguments["self"].trainable_variables)


def _root_of(weights: Any) -> Any:
    """Returns the group of an .h5 file that has all of a model, given that with its weights."""
    return weights.parent if weights.name.endswith("/model_weights") else weights


def h5_weights_saved(_: None, arguments: dict[str, Any]) -> None:
    """Adds the residuals to a file of the older format, .h5, with or without the whole model."""
    group, model, *_rest = arguments.values()
    _write(model, _root_of(group).create_group)


def h5_weights_loaded(_: None, arguments: dict[str, Any]) -> None:
    """Takes the residuals from such a file."""
    group, model, *_rest = arguments.values()
    _read(model, _root_of(group).get(RESIDUALS, {}))


def h5_layers_loaded(_: None, arguments: dict[str, Any]) -> None:
    """Notes that layers were loaded by name, which does not tell whose the residuals are."""
    group, model, *_rest = arguments.values()
    if RESIDUALS in _root_of(group):
        checkpoints.note_load_without_residuals(weights_of(model, "trainable_weights"))


def _opened(file: Any, mode: str) -> Any:
    import h5py  # type: ignore[import-not-found, import-untyped, unused-ignore]

    return contextlib.nullcontext(file) if isinstance(file, h5py.File) else h5py.File(file, mode)


def h5_saved(_: None, arguments: dict[str, Any]) -> None:
    """Adds the options to the .h5 file of a whole model."""
    if options := optimizers_described(arguments["model"]):
        with _opened(arguments["filepath"], "a") as file:
            file.attrs[OPTIONS] = json.dumps(options)


def h5_loaded(model: Any, arguments: dict[str, Any]) -> None:
    """Takes the options from such a file."""
    with _opened(arguments["filepath"], "r") as file:
        distribute_again(model, json.loads(file.attrs.get(OPTIONS, "null")))


def _described(optimizer: Any, model: Any) -> dict[str, Any]:
    reducer = reducer_of(optimizer)
    options = reducer.options
    sources = map(known_source, weights_of(model))
    is_global = options.process_set is global_process_set
    return {
        **{name: np.asarray(getattr(options, name)).item() for name in _PLAIN_OPTIONS},
        "spec": options.compression.text if isinstance(options.compression, Spec) else None,
        "fp16": options.compression is Compression.fp16,
        "local": [index for index, source in enumerate(sources) if source in reducer.local],
        "ranks": None if is_global else options.process_set.ranks,
    }


def _note_saved(optimizer: Any, model: Any, saved: dict[str, Any] | None) -> None:
    """Distributes a loaded optimizer as it was saved, as soon as the job has the ranks for that."""
    if not saved or not hasattr(optimizer, "apply_gradients") or isinstance(optimizer, Distributed):
        return
    compression: Any = Compression.fp16 if saved["fp16"] else Compression.none
    options = Options(
        compression if saved["spec"] is None else Spec(saved["spec"]),
        process_set=ProcessSet(saved["ranks"]) if saved.get("ranks") else global_process_set,
        has_muon=has_muon(optimizer),
        **{name: saved[name] for name in _PLAIN_OPTIONS},
    )
    reducer = saved_reducers[optimizer] = new_reducer(optimizer, options)
    weights = weights_of(model)
    reducer.local = {source_of(weights[index]) for index in saved["local"] if index < len(weights)}
    for number, members in _job.job().sets.items() if _job.is_initialized() else ():
        _distribute_over(number, members, optimizer)


def _distribute_over(number: int, members: Any, optimizer: Any) -> None:
    """Distributes a loaded optimizer that is still plain, if this is its process set."""
    reducer = saved_reducers[optimizer]
    process_set = reducer.options.process_set
    if isinstance(optimizer, Distributed):
        return
    if process_set is global_process_set:
        if number == 0 and len(members.ranks) > 1:
            distribute(optimizer, reducer)
    elif members.ranks == process_set.ranks:
        process_set.process_set_id = number
        distribute(optimizer, reducer)


def _set_made(number: int, members: Any) -> None:
    """Serves the models that were loaded before hvd.init() or hvd.add_process_set()."""
    for optimizer in list(saved_reducers) if members else ():
        _distribute_over(number, members, optimizer)


_job.watch_sets(_set_made)


def with_members(optimizers: dict[str, Any]) -> dict[str, Any]:
    """Adds the members of each MultiOptimizer to the result of optimizers_of()."""
    members = {
        f"{path}/{index}": member
        for path, optimizer in optimizers.items()
        for index, member in enumerate(getattr(optimizer, "optimizers", ()))
    }
    return {**optimizers, **members}


def optimizers_described(model: Any) -> dict[str, Any]:
    """Describes all distributed optimizers of a model, by their paths. A GAN has several."""
    found = with_members(optimizers_of(model)) if hasattr(model, "compile") else {}
    return {path: _described(o, model) for path, o in found.items() if isinstance(o, Distributed)}


def distribute_again(model: Any, saved: dict[str, Any] | None) -> None:
    """Distributes a loaded model's optimizers as optimizers_described() has described them."""
    if not saved:
        return
    if "sparse_as_dense" in saved:  # Until 2.0.0 most formats described only this one.
        saved = {"optimizer": saved}
    for path, optimizer in with_members(optimizers_of(model)).items():
        _note_saved(optimizer, model, saved.get(path))


def model_described(config: Any, arguments: dict[str, Any]) -> None:
    """Notes the distributed optimizers of a model in its description, as in a .keras file."""
    if saved := optimizers_described(arguments["obj"]):
        config[OPTIONS] = saved


def model_rebuilt(model: Any, arguments: dict[str, Any]) -> None:
    """Distributes the optimizers that model_described() has noted."""
    distribute_again(model, arguments["config"].get(OPTIONS))


def compile_config_made(config: Any, arguments: dict[str, Any]) -> None:
    """Notes in the result of get_compile_config() how the optimizers are distributed."""
    if isinstance(config, dict) and isinstance(config.get("optimizer"), dict):
        if saved := optimizers_described(arguments["self"]):
            config["optimizer"] = {**config["optimizer"], OPTIONS: saved}


def compile_config_used(_: None, arguments: dict[str, Any]) -> None:
    """Distributes the optimizers that compile_from_config() has made, if the saved ones were so."""
    described = arguments["config"].get("optimizer")
    if isinstance(described, dict):
        distribute_again(arguments["self"], described.get(OPTIONS))
