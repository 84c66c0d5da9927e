"""Lets the variable TERSUM_AUTO start Tersum. PyTorch calls start() whenever it is imported.

An error here would break every `import torch`, so this module imports nothing of Tersum.
"""

import os


def start() -> None:
    """Waits for the program's first process group if TERSUM_AUTO is set, and else does nothing."""
    if os.environ.get("TERSUM_AUTO", "").strip():
        from . import _waiting

        _waiting.load_early_for_rdma()
        _waiting.wait_for_process_group()
        _waiting.watch_ray()
