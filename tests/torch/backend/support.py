"""What tests of tersum.torch share."""

import os
import runpy
import sys
from pathlib import Path

free_port = runpy.run_path(str(Path(__file__).resolve().parents[2] / "harness/ports.py"))["free_port"]

SKIPPED = 77  # exit status


def require_torch():
    """Skips the test where PyTorch is missing or too old."""
    try:
        import torch
    except ImportError:
        print("PyTorch is not installed")
        sys.exit(SKIPPED)
    if tuple(int(part) for part in torch.__version__.split(".")[:2]) < (2, 11):
        print(f"PyTorch {torch.__version__} is too old")
        sys.exit(SKIPPED)


def prepare(arguments):
    """(SOURCE_ROOT, FOLDER_OF_LIBTERSUM, WORK_FOLDER): finds the package `tersum` of the build folder, and compiles what is to
    be compiled."""
    require_torch()
    _, library, folder = (Path(argument).resolve() for argument in arguments)
    packages = library.parent / "python"
    sys.path.insert(0, str(packages))
    here = Path(__file__).absolute().parent
    os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (packages, here, here.parents[1] / "harness/startup")))
    os.environ["TORCH_EXTENSIONS_DIR"] = str(folder / "extensions")
    import tersum.torch._backend  # noqa: F401


def stand_apart(rank):
    """With HOSTS in the environment each rank counts as a host. So ranks can share a GPU without CUDA's multi-process service."""
    if os.environ.get("HOSTS"):
        os.environ["TERSUM_HOST_ID"] = f"host-{rank}"


if __name__ == "__main__":
    prepare(sys.argv[1:])
