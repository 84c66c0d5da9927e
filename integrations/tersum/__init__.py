"""Tersum for Python: collectives and gradients between processes, on NumPy arrays and anything with DLPack.

    import numpy, tersum
    communicator = tersum.Communicator()        # under tersum-run, torchrun, mpirun or srun
    x = numpy.ones(1000, numpy.float32)
    communicator.all_reduce(x, op="average")    # in place

For PyTorch see tersum.torch.
"""

from ._communicator import Communicator, DeltaGather, make_ticket
from ._exchange import GradientExchange
from ._library import Aborted, Error, InvalidArgument, Mismatch, PeerLost, Timeout, version
from ._parameters import ParameterClient, ParameterServer
from ._sums import exact_sums
from ._work import Work

__all__ = ["Aborted", "Communicator", "DeltaGather", "Error", "GradientExchange", "InvalidArgument", "Mismatch",
           "ParameterClient", "ParameterServer", "PeerLost", "Timeout", "Work", "exact_sums", "make_ticket"]
__version__ = version()
