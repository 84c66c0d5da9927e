"""Reads the YAML file of `horovodrun --config-file`, and turns its settings into flags."""

from __future__ import annotations

import codecs
import re
import reprlib
from typing import Any

import yaml  # type: ignore[import-untyped, unused-ignore]

_MOST_KIB = 64
# The sections, and what the names of their options begin with.
_SECTIONS = {
    "params": "",
    "autotune": "autotune-",
    "timeline": "timeline-",
    "stall_check": "stall-check-",
    "library_options": "",
    "logging": "log-",
}
_CONTROLLERS = {"gloo": "--gloo", "mpi": "--mpi", "js": "--jsrun"}


def flags_in(path: str, defaults: dict[str, Any]) -> list[str]:
    """Returns the file's settings as flags. Raises ValueError for what could be misread.

    `defaults` has horovodrun's options, with underscores. Those of switches are False.
    """
    flags = []
    for section, (key, node) in _entries(_document(path), "sections such as 'params:'").items():
        if section == "controller":
            flags += _controller(node)
            continue
        if section not in _SECTIONS:
            raise _error(key, f"is none of the sections {', '.join(_SECTIONS)}")
        for name, (setting, value) in _entries(node, "settings of the form 'name: value'").items():
            option = f"{_SECTIONS[section]}{name}".replace("_", "-").removesuffix("-enabled")
            default = {**defaults, "stall_check": False}.get(option.replace("-", "_"), ...)
            if default is ...:
                raise _error(setting, f"is no setting of the section {section}")
            flags += _flags(option, value, is_switch=default is False or option == "no-stall-check")
    return flags


def _document(path: str) -> Any:
    """Returns the tree of nodes. They keep lines, repeated keys, and values as they were typed."""
    try:
        with open(path, "rb") as file:
            data = file.read((_MOST_KIB << 10) + 1)
        if len(data) > _MOST_KIB << 10:
            raise ValueError(f"--config-file {path} is larger than the limit of {_MOST_KIB} KiB")
        # YAML reads UTF-16 by its mark. Elsewhere a byte that is not UTF-8 may be in a comment.
        is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return yaml.compose(data if is_utf16 else data.decode(errors="replace"), yaml.SafeLoader)
    except yaml.reader.ReaderError as error:
        problem = f"it is not text ({error.reason}); save it as UTF-8"
    except RecursionError:
        problem = "it is nested too deeply"
    except yaml.YAMLError as error:
        problem = re.sub(r'in "<\w+ string>", ', "", str(error))[:1000]
        problem += "\nYAML takes no tab and no no-break space in an indent or after a colon."
    except OSError as error:
        problem = str(error.strerror)
    raise ValueError(f"cannot read --config-file {path}: {problem}")


def _error(node: Any, what: str) -> ValueError:
    found = reprlib.repr(node.value) if isinstance(node, yaml.ScalarNode) else f"this {node.id}"
    return ValueError(f"--config-file, line {node.start_mark.line + 1}: {found} {what}")


def _is_empty(node: Any) -> bool:
    return node is None or node.tag.endswith(":null")


def _text(node: Any) -> str:
    if not isinstance(node, yaml.ScalarNode):
        raise _error(node, "stands where a single value belongs")
    if "\ufffd" in node.value:
        raise _error(node, "has a letter in another encoding; save it as UTF-8")
    return str(node.value).strip()  # YAML itself leaves no-break spaces.


def _entries(node: Any, expected: str) -> dict[str, tuple[Any, Any]]:
    """Returns the nodes of a mapping's keys and values, by the keys in lower case."""
    if _is_empty(node):
        return {}
    if not isinstance(node, yaml.MappingNode):
        raise _error(node, f"stands where {expected} belong, with a plain space after the colon")
    entries: dict[str, tuple[Any, Any]] = {}
    for key, value in node.value:
        name = _text(key).lower()
        if name in entries:
            raise _error(key, "stands twice; remove one")
        if key.value[:1].isspace():
            raise _error(key, "is indented with a no-break space; use plain spaces")
        entries[name] = key, value
    return entries


def _controller(node: Any) -> list[str]:
    if _is_empty(node):
        return []
    if flag := _CONTROLLERS.get(_text(node).lower()):
        return [flag]
    raise _error(node, f"is none of the controllers {', '.join(_CONTROLLERS)}")


def _flags(option: str, node: Any, is_switch: bool) -> list[str]:
    if _is_empty(node):
        return []
    if not is_switch:
        if node.tag.endswith(":bool"):
            raise _error(node, f"is a switch in YAML, but --{option} takes a value")
        return [f"--{option}={_text(node)}"]
    is_on = yaml.SafeLoader.bool_values.get(_text(node).lower())
    if is_on is None:
        raise _error(node, "is neither true nor false")
    if is_on:
        return [f"--{option}"]
    return ["--no-stall-check"] if option == "stall-check" else []
