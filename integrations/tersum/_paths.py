"""Finds Tersum's library, headers and programs, and loads the library with its UCX.

No other module searches for them. This one imports nothing from the package, because
torch/_build.py and tersum_auto also run it without the package.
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
_OLDEST = "{}.{}".format(*OLDEST_UCX)
_HOOKS = b"UCX_MEM_EVENTS"
_CACHES_WITH_HOOKS = b"UCX_RCACHE_ENABLE", b"UCX_MEMTYPE_CACHE"


def _candidates() -> list[Path]:
    """Returns the folders in which Tersum may be installed, in the order to search them.

    They are the package's own folders, where pip installs, and then all above, for CMake.
    """
    here = Path(__file__).absolute().parent
    # After `pip install -e` the package has two folders: its sources and its build output.
    own = [Path(folder) for folder in sys.modules[__package__].__path__] if __package__ else []
    return list(dict.fromkeys([*own, here, *here.parents]))


def _library_in(folder: Path) -> Path | None:
    """Returns the path of libtersum.so in `folder`/lib* or `folder`/lib/*, or None."""
    found = (*folder.glob("lib*/libtersum.so"), *folder.glob("lib/*/libtersum.so"))
    return found[0] if found else None


def _installation() -> tuple[Path, Path]:
    """Returns the installation's folder and its library. Raises ImportError if there is none."""
    for folder in _candidates():
        if (folder / "include/tersum/tersum.h").exists() and (found := _library_in(folder)):
            return folder, found
    raise ImportError(
        f"tersum: neither {Path(__file__).parent} nor a folder above it has both "
        "include/tersum/tersum.h and lib/libtersum.so; install Tersum with `pip install .`, "
        "`pip install -e .` or `cmake --install`"
    )


def prefix() -> Path:
    """Returns the installation folder, with include/ and lib/, or raises ImportError."""
    return _installation()[0]


def library() -> Path:
    """Returns the path of libtersum. Raises ImportError if Tersum is not installed."""
    path = _installation()[1]
    with path.open("rb") as file:  # pip installs a linker script in place of a link.
        script = re.fullmatch(rb"INPUT\((.+)\)\n", file.read(64))
    return path.with_name(script[1].decode()) if script else path


def program(name: str) -> Path:
    """Returns the path of one of Tersum's programs, or raises FileNotFoundError.

    It looks in the installation, then in the build folder, then in PATH.
    """
    for folder in (prefix() / "bin", library().parent / "tools"):
        if (folder / name).exists():
            return folder / name
    found = shutil.which(name)
    # The commands that pip installs under these names are scripts that call this function.
    if found is None or Path(found).read_bytes().startswith(b"#!"):
        raise FileNotFoundError(
            f"{name} is neither below {prefix()} nor in PATH; build Tersum with TERSUM_TOOLS=ON"
        )
    return Path(found)


def _is_wheel() -> bool:
    """Returns whether Tersum was installed from a wheel that scripts/wheel.sh has built."""
    return (prefix().parent / "tersum.libs").is_dir()


def _loaded_ucx() -> Path | None:
    """Returns the folder of the UCX libraries that this process has loaded, or None.

    It looks for libucs, because PyTorch may load only that one.
    """
    maps = os.fsdecode(Path("/proc/self/maps").read_bytes())
    found = re.search(r" (/.*)/libucs\.so[.0-9]*$", maps, re.MULTILINE)
    return Path(found[1]) if found else None


def _version_of(ucp: ctypes.CDLL) -> tuple[int, int]:
    """Returns the major and minor version of a loaded libucp."""
    numbers = [ctypes.c_uint() for _ in range(3)]
    ucp.ucp_get_version(*map(ctypes.byref, numbers))
    return numbers[0].value, numbers[1].value


def _system_ucx() -> Path | None:
    """Returns the folder of the UCX that the dynamic loader finds, or None if none is usable.

    A child process checks that it loads and is new enough, because a process cannot replace a UCX
    that it has loaded. If no Python can be started, the result is None.
    """
    if not sys.executable or getattr(sys, "frozen", False):  # there is no Python to start
        return None
    command = [sys.executable, "-I", "-S", __file__]
    answer = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True).stdout
    found = re.search(rb"^usable UCX: (/.*)$", answer, re.MULTILINE)  # UCX may also log to stdout
    return Path(os.fsdecode(found[1])) if found else None


def _packaged_ucx() -> Path | None:
    """Returns the folder of the UCX that pip installed, if any. It has no InfiniBand or RoCE."""
    spec = importlib.util.find_spec("libucx")
    folders = [Path(path, "lib") for path in (spec and spec.submodule_search_locations) or ()]
    return next((lib.resolve() for lib in folders if (lib / "libucp.so.0").exists()), None)


def _ucx_of_wheel() -> Path:
    """Returns the folder of the UCX that is already loaded, or else the system's, or else pip's.

    Raises ImportError if there is none.
    """
    folder = _loaded_ucx() or _system_ucx() or _packaged_ucx()
    if folder is None:
        raise ImportError(f"tersum: UCX {_OLDEST} or newer was not found: pip install libucx-cu12")
    return folder


def _load_ucx(folder: Path) -> None:
    """Loads the UCX libraries in `folder`. Raises ImportError if that fails or they are too old."""
    remedy = f"Put the libraries of UCX {_OLDEST} or newer first in LD_LIBRARY_PATH"
    try:
        *_, ucp = [ctypes.CDLL(f"{folder}/lib{part}.so.0") for part in ("ucs", "uct", "ucp")]
    except OSError as error:
        raise ImportError(f"tersum: cannot load UCX from {folder}: {error}. {remedy}") from error
    major, minor = _version_of(ucp)
    if (major, minor) < OLDEST_UCX:
        raise ImportError(
            f"tersum: this process has loaded UCX {major}.{minor} from {folder}, which is too old. "
            f"{remedy}, or import tersum first"
        )


def _are_hooks_settled() -> bool:
    """Returns whether UCX is loaded already, or the user has said whether it may hook memory."""
    getenv = ctypes.CDLL(None).getenv  # os.environ misses what native code has set.
    getenv.restype = ctypes.c_char_p
    caches = ((getenv(name) or b"").lower() for name in _CACHES_WITH_HOOKS)
    if getenv(_HOOKS) is not None or any(value in (b"y", b"yes", b"on", b"1") for value in caches):
        return True
    try:
        ctypes.CDLL("libucs.so.0", os.RTLD_NOLOAD)
    except OSError:
        return False
    return True


def load_library() -> ctypes.CDLL:
    """Loads libtersum and its UCX, and leaves the environment as it was.

    UCX's memory hooks overwrite munmap() and more of the C library, which may crash other threads.
    So UCX gets them only if RDMA may be used, or if the user asks.
    Raises ImportError or OSError if a library is missing or unfit.
    """
    path, folder = library(), _ucx_of_wheel() if _is_wheel() else None
    withholds_hooks = not _are_hooks_settled()
    try:
        if withholds_hooks:
            os.putenv(_HOOKS, b"no")  # UCX reads it only while it loads.
        if folder is not None:
            _load_ucx(folder)
        functions = ctypes.CDLL(str(path))
    finally:
        if withholds_hooks:
            os.unsetenv(_HOOKS)
    if withholds_hooks and (folder is None or folder != _packaged_ucx()):
        functions.tersum_rdma_install_hooks()  # The first connection reports invalid settings.
    return functions


def environment_for(name: str) -> dict[str, str]:
    """Returns a copy of os.environ in which Tersum's program `name` finds this process's UCX.

    It adds the folder of the loaded UCX to LD_LIBRARY_PATH. The copy is unchanged if no UCX is
    loaded, if Tersum was not installed from its wheel, or if the program is tersum-run.
    """
    environment = dict(os.environ)
    folder = _loaded_ucx()
    # tersum-run does not use UCX, and the ranks that it starts choose their own.
    if folder and _is_wheel() and name != "tersum-run":
        # pip's UCX must precede a system UCX that is too old. A system folder goes last, because it
        # also holds other libraries.
        paths = [environment.get("LD_LIBRARY_PATH", "")]
        paths.insert(0 if folder == _packaged_ucx() else 1, str(folder))
        environment["LD_LIBRARY_PATH"] = ":".join(filter(None, paths))
    return environment


if __name__ == "__main__" and _version_of(ctypes.CDLL("libucp.so.0")) >= OLDEST_UCX:
    sys.stdout.buffer.write(os.fsencode(f"\nusable UCX: {_loaded_ucx()}\n"))
