"""The first import of the server from which rank_processes.py forks ranks. Not for anyone else."""

import atexit
import gc
import os

# The server only imports: collections find next to nothing, and take a quarter of its time.
gc.disable()

# Nor has it anything to end in order, and taking PyTorch's modules apart takes a second.
_SERVER = os.getpid()
atexit.register(lambda: os.getpid() == _SERVER and os._exit(0))
