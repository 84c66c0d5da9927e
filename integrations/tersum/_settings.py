"""Reads TERSUM_* variables as the library does, so that all their spellings work in Python too."""

from __future__ import annotations

import ctypes
import os

from ._library import InvalidArgument, call


def variable(name: str) -> str:
    """Returns the value of an environment variable in its usual spelling, or "" if it is not set.

    So " INFO" is "info", "1.5mb" is "1536K", and a switch is "1" or "0". An invalid value is only
    trimmed, and is reported by whoever uses it. Raises InvalidArgument if `name` is misspelt.
    """
    return spelling(name, os.environ[name]) if name in os.environ else ""


def spelling(name: str, value: str) -> str:
    """Returns the usual spelling of `value` for the variable `name`."""
    usual = ctypes.c_char_p()
    call("setting_spelling", os.fsencode(name), os.fsencode(value), ctypes.byref(usual))
    return os.fsdecode(usual.value or b"")


def number(name: str) -> int:
    """Returns a setting of the library that is a count, a size in bytes or a time in its own unit.

    It is the default if the variable is unset or invalid. Connecting reports an invalid value.
    """
    try:
        return _number(name, os.environ.get(name, ""))
    except InvalidArgument:
        return default(name)


def default(name: str) -> int:
    """Returns what number() returns if the variable is not set."""
    return _number(name, "")


def switch(name: str) -> bool | None:
    """Returns whether a variable such as TERSUM_TORCH_OVERLAP is on. One that is unset is off.

    The result is None if the value is no word for on or off.
    """
    try:
        return bool(_number(name, os.environ.get(name, "")))
    except InvalidArgument:
        return None


def _number(name: str, value: str) -> int:
    result = ctypes.c_int64()
    call("setting_number", os.fsencode(name), os.fsencode(value), ctypes.byref(result))
    return result.value


def check_torch_variables() -> None:
    """Raises InvalidArgument if the name of a TERSUM_TORCH_* variable is misspelt.

    The library leaves that to the package, because these variables mean nothing to other programs.
    """
    for name in [name for name in os.environ if name.startswith("TERSUM_TORCH_")]:
        try:
            variable(name)
        except InvalidArgument as error:
            advice = str(error).partition("; ")[2]
            raise InvalidArgument(f"{name} is not a known setting; {advice}") from None
