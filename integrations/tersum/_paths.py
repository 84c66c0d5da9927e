"""The only search for Tersum's library, headers and programs, and for the wheel's UCX.

This module imports nothing of the package: torch/_build.py also loads it where the library cannot
be loaded.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

OLDEST_UCX = (1, 13)


def _candidates() -> list[Path]:
    """pip installs all into the package's folder, CMake into a folder above it."""
    here = Path(__file__).absolute().parent
    # After `pip install -e` the package has two folders: its sources, and what was built of them.
    own = [Path(folder) for folder in sys.modules[__package__].__path__] if __package__ else []
    return list(dict.fromkeys([*own, here, *here.parents]))


def _library_in(folder: Path) -> Path | None:
    found = (*folder.glob("lib*/libtersum.so"), *folder.glob("lib/*/libtersum.so"))
    return found[0] if found else None


def _installation() -> tuple[Path, Path]:
    for folder in _candidates():
        if (folder / "include/tersum/tersum.h").exists() and (found := _library_in(folder)):
            return folder, found
    raise ImportError(
        f"tersum: neither {Path(__file__).parent} nor a folder above it has both "
        "include/tersum/tersum.h and lib/libtersum.so; install Tersum with `pip install .`, "
        "`pip install -e .` or `cmake --install`"
    )


def prefix() -> Path:
    """The folder where Tersum is installed, with include/ and lib/."""
    return _installation()[0]


def library() -> Path:
    """The file libtersum.so."""
    return _installation()[1]


def program(name: str) -> Path:
    """One of Tersum's programs: as installed, as built, or else in PATH."""
    for folder in (prefix() / "bin", library().parent / "tools"):
        if (folder / name).exists():
            return folder / name
    found = shutil.which(name)
    # pip's commands of these names are scripts that come back here.
    if found is None or Path(found).read_bytes().startswith(b"#!"):
        raise FileNotFoundError(
            f"{name} is neither below {prefix()} nor in PATH; build Tersum with TERSUM_TOOLS=ON"
        )
    return Path(found)


def _is_wheel() -> bool:
    """Whether scripts/wheel.sh has built the library. Other builds leave UCX to the loader."""
    return (prefix().parent / "tersum.libs").is_dir()


def _loaded_ucx() -> Path | None:
    """The folder of the UCX in this process. PyTorch may have loaded libucs alone."""
    maps = os.fsdecode(Path("/proc/self/maps").read_bytes())
    found = re.search(r" (/.*)/libucs\.so[.0-9]*$", maps, re.MULTILINE)
    return Path(found[1]) if found else None


def _version_of(ucp: ctypes.CDLL) -> tuple[int, int]:
    numbers = [ctypes.c_uint() for _ in range(3)]
    ucp.ucp_get_version(*map(ctypes.byref, numbers))
    return numbers[0].value, numbers[1].value


def _system_ucx() -> Path | None:
    """The folder of the UCX in the loader's path, if that loads and is new enough.

    Another process tries it, because no process can replace a UCX that it has loaded.
    """
    if not sys.executable or getattr(sys, "frozen", False):  # there is no Python to start
        return None
    command = [sys.executable, "-I", "-S", __file__]
    answer = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True).stdout
    found = re.search(rb"^usable UCX: (/.*)$", answer, re.MULTILINE)  # UCX may log there, too
    return Path(os.fsdecode(found[1])) if found else None


def _packaged_ucx() -> Path | None:
    """The folder of the UCX that pip installs with the wheel. It has no InfiniBand or RoCE."""
    spec = importlib.util.find_spec("libucx")
    folders = [Path(path, "lib") for path in (spec and spec.submodule_search_locations) or ()]
    return next((lib.resolve() for lib in folders if (lib / "libucp.so.0").exists()), None)


def load_ucx() -> None:
    """Loads the UCX for the wheel's library: the process's, else the system's, else pip's."""
    if not _is_wheel():
        return
    oldest = "{}.{}".format(*OLDEST_UCX)
    folder = _loaded_ucx() or _system_ucx() or _packaged_ucx()
    if folder is None:
        raise ImportError(
            f"tersum: this system has no UCX of {oldest} or newer: pip install libucx-cu12"
        )
    remedy = f"Put the libraries of UCX {oldest} or newer first into LD_LIBRARY_PATH"
    try:
        *_, ucp = [ctypes.CDLL(f"{folder}/lib{part}.so.0") for part in ("ucs", "uct", "ucp")]
    except OSError as error:
        raise ImportError(f"tersum: the UCX in {folder} fails: {error}. {remedy}") from error
    major, minor = _version_of(ucp)
    if (major, minor) < OLDEST_UCX:
        raise ImportError(
            f"tersum: this process has loaded UCX {major}.{minor} from {folder}, which is too old. "
            f"{remedy}, or import tersum first"
        )


def environment_for(name: str) -> dict[str, str]:
    """The environment in which the program `name` takes the same UCX as this process."""
    environment = dict(os.environ)
    folder = _loaded_ucx()
    if folder and _is_wheel() and name != "tersum-run":  # it has no UCX, and its ranks choose
        # pip's must come before one that is too old. The system's folder has other libraries too.
        paths = [environment.get("LD_LIBRARY_PATH", "")]
        paths.insert(0 if folder == _packaged_ucx() else 1, str(folder))
        environment["LD_LIBRARY_PATH"] = ":".join(filter(None, paths))
    return environment


if __name__ == "__main__" and _version_of(ctypes.CDLL("libucp.so.0")) >= OLDEST_UCX:
    sys.stdout.buffer.write(os.fsencode(f"\nusable UCX: {_loaded_ucx()}\n"))
