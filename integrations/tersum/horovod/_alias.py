"""Makes `import horovod` mean this package."""

import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import os
import sys
from pathlib import Path

_NAME = "horovod"
_NOT_BUILT = {"spark": "Spark", "ray": "Ray", "mxnet": "MXNet"}


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds horovod.X as tersum.horovod.X: the same module, not a copy."""

    def find_spec(self, fullname, path=None, target=None):
        parent, _, last = fullname.removeprefix("tersum.").partition(".")
        if parent == _NAME and last in _NOT_BUILT:
            raise ModuleNotFoundError(
                f"there is no horovod.{last}: this is Tersum's interface for Horovod's programs, which does not "
                f"support {_NOT_BUILT[last]}. Use PyTorch, TensorFlow or Keras, and start the job with horovodrun",
                name=f"horovod.{last}")
        if fullname != _NAME and not fullname.startswith(_NAME + "."):
            return None
        try:
            real = importlib.util.find_spec("tersum." + fullname)
        except ModuleNotFoundError:
            real = None
        return real and importlib.machinery.ModuleSpec(fullname, self, is_package=bool(real.submodule_search_locations))

    def create_module(self, spec):
        return None

    def get_code(self, fullname):
        """For `python -m horovod.X`."""
        name = "tersum." + fullname
        return importlib.util.find_spec(name).loader.get_code(name)

    def exec_module(self, module):
        sys.modules[module.__name__] = importlib.import_module("tersum." + module.__name__)


def install():
    """From here on. An installed Horovod is not found any more."""
    if any(isinstance(finder, _Finder) for finder in sys.meta_path):
        return
    if _NAME in sys.modules and not sys.modules[_NAME].__name__.startswith("tersum."):
        raise ImportError("another Horovod has been imported already: start the program with python -m tersum.horovod")
    sys.meta_path.insert(0, _Finder())


def pass_on() -> None:
    """Gives the alias to the processes that this one starts, such as a DataLoader's workers."""
    folder = str(Path(__file__).absolute().with_name("alias"))
    sys.path.insert(1, folder)  # multiprocessing hands this path to its workers.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))


def refuse_real_horovod() -> None:
    """Raises ImportError if Python's path has a real Horovod, which shares files with tersum-horovod."""
    for folder in map(Path, sys.path):
        package = folder / _NAME / "__init__.py"
        is_foreign = os.path.isfile(package) and b"tersum" not in package.read_bytes()
        if is_foreign or (os.path.isdir(folder) and any(folder.glob("horovod-[0-9]*-info"))):
            raise ImportError(
                f"tersum-horovod does not run beside the real Horovod in {folder.absolute()}. Run `pip uninstall "
                "horovod tersum-horovod`, and install one of them again. With Horovod installed, "
                "`tersum-run --horovod` still runs its programs on Tersum")
