"""Turns the residuals of a model's variables into bytes for its file, and back.

The bytes are an .npz archive. Its array "index" is JSON, which describes each exchange that has
reduced some of the variables, and names the variables by their positions in the model.
"""

from __future__ import annotations

import dataclasses
import hashlib
import io
import json
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from tersum._exchange.kept import Planned
from tersum._exchange.layouts import planned_shape

from .calls import Array
from .sources import Source, known_source, source_of

_FORMAT = 2  # In format 1 the planned shapes are those of the variables.


@dataclasses.dataclass(eq=False)
class Saved:
    """The state of one exchange, on its way to a file or from one."""

    planned: list[Planned]
    states: list[Any]  # the library's bytes: this rank's, and on rank 0 those of the others
    scale: float  # the loss scale that the residuals have
    velocities: dict[str, Array]
    names: Mapping[Source, str]  # of the variables in `planned`
    failure: str = ""  # why there are no states
    has_state = True

    def saved(self) -> Saved:
        """Returns itself: a model may be saved again before a step has taken what it has loaded."""
        return self


# One exchange may serve several models, whose files then hold the same state. The key is its hash.
_waiting: weakref.WeakValueDictionary[bytes, Saved] = weakref.WeakValueDictionary()
# Each of these loads residuals into a model that was not built yet, and returns whether it is done.
deferred: list[Callable[[], bool]] = []


def load_deferred() -> None:
    """Loads the residuals of the models that have been built since their checkpoints were read."""
    deferred[:] = [load for load in deferred if not load()]


def _keepers(sources: Iterable[Source]) -> list[Any]:
    """Returns the Plans, and the states yet to be taken, that have residuals of these variables."""
    keepers = dict.fromkeys(source.loaded or source.plan() for source in sources)
    return [keeper for keeper in keepers if keeper and keeper.has_state]


def has_state(variables: Sequence[Any]) -> bool:
    """Returns whether to_bytes() would return anything. It asks no other rank."""
    return bool(_keepers(filter(None, map(known_source, variables))))


def to_bytes(variables: Sequence[Any]) -> bytes:
    """Returns the entry for a model's file, or b"" if no compressor has a state for its variables.

    On rank 0 of a process set it fetches the other ranks' residuals. It is not collective.
    """
    sources = {i: source for i, v in enumerate(variables) if (source := known_source(v))}
    index: list[dict[str, Any]] = []
    arrays = {}
    for saved in filter(None, (keeper.saved() for keeper in _keepers(sources.values()))):
        parts = [np.frombuffer(state, np.uint8) for state in saved.states]
        parts += [np.ravel(velocity).view(np.uint8) for velocity in saved.velocities.values()]
        arrays.update({f"{len(index)}.{number}": part for number, part in enumerate(parts)})
        index.append(
            {
                "planned": [one[:4] for one in saved.planned],
                "states": len(saved.states),
                "scale": saved.scale,
                "velocities": {k: (v.shape, v.dtype.name) for k, v in saved.velocities.items()},
                "names": [(i, saved.names[s]) for i, s in sources.items() if s in saved.names],
                "failure": saved.failure,
            }
        )
    if not index:
        return b""
    file, text = io.BytesIO(), json.dumps({"format": _FORMAT, "exchanges": index})
    arrays["index"] = np.frombuffer(text.encode(), np.uint8)
    np.savez(file, **arrays)  # type: ignore[arg-type, unused-ignore]
    return file.getvalue()


def from_bytes(data: bytes, variables: Sequence[Any]) -> None:
    """Leaves the result of to_bytes() with a model's variables, for the next step that has them."""
    for source in filter(None, map(known_source, variables)):
        source.loaded = None
    if not data:
        return
    arrays = np.load(io.BytesIO(data), allow_pickle=False)
    index = json.loads(arrays["index"].tobytes())
    if index["format"] > _FORMAT:
        raise ValueError("a newer Tersum has saved the residuals in this file: upgrade Tersum")
    for number, entry in enumerate(index["exchanges"]):
        if entry["failure"]:
            message = f"training resumes without the residuals of compression: {entry['failure']}"
            warnings.warn(message, stacklevel=2)
            continue
        count = entry["states"] + len(entry["velocities"])
        _attach(entry, [arrays[f"{number}.{part}"] for part in range(count)], variables)


def _fits(variable: Any, planned: tuple[int, ...]) -> bool:
    """An exchange that has resumed from format 1 keeps its shapes, since its state has them."""
    shape = tuple(variable.shape)
    return planned in (shape, planned_shape(shape))


def _attach(entry: dict[str, Any], parts: list[Array], variables: Sequence[Any]) -> None:
    """Gives the state of one exchange to those of its variables that have kept their shapes."""
    planned = [Planned(name, tuple(shape), *rest) for name, shape, *rest in entry["planned"]]
    shapes = {one.name: one.shape for one in planned}
    names = {
        source_of(variables[position]): name
        for position, name in entry["names"]
        if position < len(variables) and _fits(variables[position], shapes[name])
    }
    states, key = parts[: entry["states"]], hashlib.blake2b(parts[0].data).digest()
    saved = _waiting.get(key)
    owners = {name: source for source, name in saved.names.items()} if saved else {}
    if saved is None or any(
        owners.get(name, source) is not source for source, name in names.items()
    ):
        velocities = {
            name: part.view(dtype).reshape(shape)
            for (name, (shape, dtype)), part in zip(
                entry["velocities"].items(), parts[len(states) :]
            )
        }
        saved = _waiting[key] = Saved(planned, states, entry["scale"], velocities, {})
    saved.names = weakref.WeakKeyDictionary({**saved.names, **names})
    for source in names:
        source.loaded = saved
