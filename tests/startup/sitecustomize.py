"""CTest puts this folder on the path of the tests in Python, which start hundreds of interpreters.

What `import torch` makes lives for ever, so the garbage collector is told to leave it alone, also
at the exit. All that a program makes afterwards is collected and destroyed as usual.
"""

import gc
import sys


def _freeze_pytorch(phase: str, _: object) -> None:
    spec = getattr(sys.modules.get("torch"), "__spec__", None)
    if spec is None or phase != "start":
        return
    if getattr(spec, "_initializing", False):
        gc.freeze()
    else:
        gc.callbacks.remove(_freeze_pytorch)


gc.callbacks.append(_freeze_pytorch)
