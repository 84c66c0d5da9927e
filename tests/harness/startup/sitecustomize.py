"""CTest puts this folder on the path of the tests in Python, which start hundreds of interpreters.

What `import torch` makes lives for ever, so the garbage collector is told to leave it alone, also
at the exit. All that a program makes afterwards is collected and destroyed as usual.
"""

import atexit
import gc
import os
import sys
import time


def _freeze_pytorch(phase: str, _: object) -> None:
    spec = getattr(sys.modules.get("torch"), "__spec__", None)
    if spec is None or phase != "start":
        return
    if getattr(spec, "_initializing", False):
        gc.freeze()
    else:
        gc.callbacks.remove(_freeze_pytorch)


def _states_of_gloo() -> list[bytes]:
    """R for each of its workers that runs or could, S for one that sleeps."""
    states = []
    for thread in os.listdir("/proc/self/task"):
        with open(f"/proc/self/task/{thread}/stat", "rb") as file:
            states += file.read().partition(b"(pt_gloo_runloop) ")[2].split()[:1]
    return states


@atexit.register
def _let_gloo_finish() -> None:
    """PyTorch aborts if a worker of Gloo frees a call's tensors while the interpreter ends."""
    calm, end = 0, time.monotonic() + 2
    while "torch.distributed" in sys.modules and calm < 3 and time.monotonic() < end:
        time.sleep(0.002)  # a worker may be waiting for the GIL
        try:
            calm = 0 if b"R" in _states_of_gloo() else calm + 1
        except OSError:  # a thread has just ended
            calm += 1


gc.callbacks.append(_freeze_pytorch)
