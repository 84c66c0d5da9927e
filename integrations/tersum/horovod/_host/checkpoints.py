"""Turns the residuals of a model's variables into bytes for its file, and back.

The bytes are an .npz archive. Its array "index" is JSON, which describes each exchange that has
reduced some of the variables, and names the variables by their keys: their positions in a model, or
their names in a checkpoint.
"""

from __future__ import annotations

import dataclasses
import hashlib
import io
import json
import warnings
import weakref
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

import tersum
from tersum._exchange.kept import Planned
from tersum._exchange.layouts import planned_shape

from .calls import Array
from .sources import Source, known_source, source_of

_FORMAT = 2  # In format 1 the planned shapes are those of the variables.
_SMALL = 1 << 20  # Pieces of an archive with fewer bytes are joined.

Variables = Sequence[Any] | Mapping[str, Any]
Pieces = list[memoryview]  # bytes that are to be written one after the other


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


def _by_key(variables: Variables) -> dict[Any, Any]:
    return dict(variables if isinstance(variables, Mapping) else enumerate(variables))


def has_state(variables: Sequence[Any]) -> bool:
    """Returns whether to_pieces() would return anything. It asks no other rank."""
    return bool(_keepers(filter(None, map(known_source, variables))))


class _Collector:
    """A file that keeps views of the large buffers that are written to it, and no copies."""

    def __init__(self) -> None:
        self.buffers: list[Any] = [bytearray()]

    def write(self, data: Any) -> int:
        if len(data) < _SMALL:
            self.buffers[-1] += data
        else:
            self.buffers += [data, bytearray()]
        return len(data)

    def flush(self) -> None:
        """Does nothing."""


def _archive(index: list[dict[str, Any]], arrays: Mapping[str, Array]) -> Pieces:
    """Returns an .npz archive of arrays of bytes, which shares their memory."""
    text = json.dumps({"format": _FORMAT, "exchanges": index}).encode()
    file: Any = _Collector()
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in {**arrays, "index": np.frombuffer(text, np.uint8)}.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                header = {"descr": "|u1", "fortran_order": False, "shape": array.shape}
                np.lib.format.write_array_header_1_0(member, header)  # type: ignore[no-untyped-call, unused-ignore]
                member.write(array.data)
    return [memoryview(buffer) for buffer in file.buffers if len(buffer)]


def report_failure(error: BaseException) -> str:
    """Says that a checkpoint goes without its residuals, and returns the reason."""
    reason = str(error) or "the host lacks the memory for them"
    warnings.warn(f"the checkpoint lacks the residuals: {reason}", stacklevel=2)
    return reason


def failure_entry(error: BaseException) -> bytes:
    """Calls report_failure(), and returns an entry that lets the resume say so too."""
    return b"".join(_archive([{"failure": report_failure(error)}], {}))


def _saved_by(keeper: Any) -> Saved | None:
    try:
        saved: Saved | None = keeper.saved()
    except (tersum.Error, MemoryError) as error:
        return Saved([], [], 1.0, {}, {}, report_failure(error))
    return saved


def to_pieces(variables: Variables) -> Pieces:
    """Returns the entry for a file, which is empty if no compressor has a state for the variables.

    On rank 0 of a process set it fetches the other ranks' residuals. It is not collective.
    """
    sources = {key: one for key, v in _by_key(variables).items() if (one := known_source(v))}
    index: list[dict[str, Any]] = []
    arrays = {}
    for saved in filter(None, map(_saved_by, _keepers(sources.values()))):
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
    return _archive(index, arrays) if index else []


def note_load_without_residuals(variables: Iterable[Any]) -> None:
    """Lets the first step say that these variables start without residuals, if it needs some."""
    for source in map(source_of, variables):
        source.loaded, source.lacks_residuals = None, True


def from_bytes(data: bytes, variables: Variables) -> None:
    """Leaves an entry of to_pieces() with the variables, for the next step that has them."""
    by_key = _by_key(variables)
    for source in filter(None, map(known_source, by_key.values())):
        source.loaded, source.lacks_residuals = None, False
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
        _attach(entry, [arrays[f"{number}.{part}"] for part in range(count)], by_key)


def _fits(variable: Any, planned: tuple[int, ...]) -> bool:
    """An exchange that has resumed from format 1 keeps its shapes, since its state has them."""
    shape = tuple(variable.shape)
    return planned in (shape, planned_shape(shape))


def _attach(entry: dict[str, Any], parts: list[Array], variables: Mapping[Any, Any]) -> None:
    """Gives the state of one exchange to those of its variables that have kept their shapes."""
    planned = [Planned(name, tuple(shape), *rest) for name, shape, *rest in entry["planned"]]
    shapes = {one.name: one.shape for one in planned}
    found = {name: variables[key] for key, name in entry["names"] if key in variables}
    names = {source_of(one): name for name, one in found.items() if _fits(one, shapes[name])}
    if changed := sorted(found.keys() - names.values()):
        message = f"the saved residuals of {', '.join(changed)} are dropped: the shape has changed"
        warnings.warn(message, stacklevel=2)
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
