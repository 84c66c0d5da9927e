"""Has the classes for the argument `compression`, where programs for Horovod import them."""

# ruff: noqa: F401
from .._compression import Compressor, NoneCompressor
from .._host.options import Compression, FP16Compressor
