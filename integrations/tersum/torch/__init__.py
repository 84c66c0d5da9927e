"""Compresses the communication of distributed PyTorch training, on any backend.

compress() compresses the gradients of DDP, FSDP or DeepSpeed:

    import tersum.torch
    model = DistributedDataParallel(model)
    reducer = tersum.torch.compress(model, "preset:lean")

An unchanged script gets the same from `TERSUM_COMPRESSOR=preset:lean torchrun -m tersum.torch train.py`.

sync() lets the ranks synchronize less often than in every step, and elastic() lets ranks join and leave:

    sync = tersum.torch.sync(model, optimizer, "preset:hundredth")

Importing the package also registers the optional backend "tersum" for torch.distributed.
"""

import importlib
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from .. import _torch_private, _unused
from .._patches import active as patches
from .._patches import undo as unpatch
from . import _early_loads
from ._build import check_release, release
from ._compiler import hide_package as _hide_package
from ._compress import compress, load_state_dict, overlap, state_dict, statistics
from ._gradients.reducer import Reducer

if TYPE_CHECKING:
    from ._compressed.pipeline import compress_pipeline
    from ._elastic import elastic
    from ._optim.demo import DeMo
    from ._optim.muon import MuonAdamW, split_for_muon
    from ._parameters import parameter_server
    from ._sync import sync

__all__ = ["compress", "compress_pipeline", "load_state_dict", "overlap", "parameter_server", "state_dict", "statistics",
           "sync", "elastic", "DeMo", "MuonAdamW", "split_for_muon", "Reducer", "patches", "unpatch"]

# The modules of these names are imported on first use, so that a job loads only what it needs.
_LAZY = {"compress_pipeline": "_compressed.pipeline", "elastic": "_elastic", "DeMo": "_optim.demo",
         "MuonAdamW": "_optim.muon", "split_for_muon": "_optim.muon", "parameter_server": "_parameters", "sync": "_sync"}


def __getattr__(name):
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = getattr(importlib.import_module(f".{_LAZY[name]}", __name__), name)
    _hide_package()
    return globals()[name]


def __dir__():
    return sorted({*globals(), *_LAZY})


check_release()
_torch_private.warn_if_untested(release())


def _create(options, _):
    """What torch.distributed calls for each process group."""
    from ._backend import create
    return create(options)


_GPUS = ["cuda", "simgpu"] if hasattr(torch, "simgpu") else ["cuda"]  # Tersum's tests have a simulated one
dist.Backend.register_backend("tersum", _create, extended_api=True, devices=["cpu", *_GPUS])
_unused.watch()
_early_loads.watch()
_hide_package()


def _register():
    """The entry point of torch.distributed.backends: importing this module has done it."""
