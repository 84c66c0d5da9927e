"""The C++ part of the backend "tersum": built for each minor release of PyTorch, whose interface for back ends changes with it."""

import importlib.machinery
import importlib.util
import os
import re
import shutil
import sys
from pathlib import Path

import torch

if __package__:
    from .._output import write
    from .._paths import library, prefix
    from .._private_names import OLDEST, OLDEST_FOR_ALL, require_release
else:  # as a program, see below
    sys.path.append(str(Path(__file__).absolute().parents[1]))
    from _output import write
    from _paths import library, prefix
    from _private_names import OLDEST, OLDEST_FOR_ALL, require_release

HERE = Path(__file__).absolute().parent / "_backend"
SOURCES = ["backend.cpp", "call.cpp", "device.cpp", "device_work.cpp",
           "flight_recorder.cpp", "reduction.cpp", "work.cpp",
           "_membership/backend_life.cpp", "_membership/join.cpp", "_messages/batch.cpp"]


def release():
    return tuple(int(part) for part in torch.__version__.split(".")[:2])


def name():
    """Of the module for the PyTorch that runs."""
    return "_torch_{}_{}".format(*release())


def ready_file():
    """Where a wheel has the module for exactly this PyTorch and this Python."""
    return HERE.parent / "_ready" / torch.__version__ / (name() + importlib.machinery.EXTENSION_SUFFIXES[0])


def cache_name():
    """Of the module's folder in PyTorch's cache. A module fits only the Tersum that it was compiled for."""
    header = (prefix() / "include/tersum/version.hpp").read_text(encoding="utf-8")
    return "_".join([name(), "tersum", *re.findall(r"#define TERSUM_VERSION_\w+ (\d+)", header)])


def build(folder=None):
    """Compiles the module, unless that has been done, and loads it. folder: for its files; None: PyTorch's cache."""
    from torch.utils import cpp_extension
    folder = Path(folder or cpp_extension._get_build_directory(cache_name(), False))
    if not (folder / f"{name()}.so").exists():
        missing = [tool for tool in (os.environ.get("CXX", "g++"), "ninja") if shutil.which(tool) is None]
        if missing:
            raise ImportError(f'tersum.torch: the backend "tersum" has no ready module for PyTorch {torch.__version__}, and to compile it, '
                              f"{' and '.join(missing)} is missing: install g++, and ninja (pip install ninja). "
                              'Or use "nccl" or "gloo": compress() and all other functions need no compiler beside them')
        write(f"tersum.torch: compiling for PyTorch {torch.__version__}, once; this takes a minute")
    # PyTorch's headers take most of the time, so the sources share them. Those of Python are for the module alone.
    unit = folder / "sources.cpp"
    folder.mkdir(parents=True, exist_ok=True)
    # With relative paths in __FILE__, ccache finds the object again for another copy of the package.
    text = "".join(f'#include "{os.path.relpath(HERE / source, folder.resolve())}"\n' for source in SOURCES)
    if not unit.exists() or unit.read_text(encoding="utf-8") != text:  # a new date would compile it anew
        unit.write_text(text, encoding="utf-8")
    root, libraries = prefix(), library().parent
    return cpp_extension.load(
        name=name(), sources=[os.fspath(HERE / "module.cpp"), os.fspath(unit)], build_directory=os.fspath(folder),
        extra_include_paths=[os.fspath(root / "include")],
        extra_cflags=["-std=c++20", "-O2", "-g0"],
        extra_ldflags=[f"-L{libraries}", "-ltersum", f"-Wl,-rpath,{libraries}", r"-Wl,-rpath,\$$ORIGIN/../lib"])


def check_release():
    require_release(OLDEST, "tersum.torch", ImportError)


def load():
    """The module: a ready one that lies here, or else compiled now."""
    require_release(OLDEST_FOR_ALL, 'the backend "tersum"', ImportError)
    folders = [os.fspath(ready_file().parent), os.fspath(HERE.parent)]
    spec = importlib.machinery.PathFinder.find_spec(f"{__package__}.{name()}", folders)
    if spec is None:
        return build()
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":  # python3 _build.py FOLDER; prints where a wheel has that module
    build(sys.argv[1])
    print(ready_file())
