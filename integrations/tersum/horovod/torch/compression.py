"""Has the classes for the argument `compression`, where programs for Horovod import them."""

# ruff: noqa: F401
from .._compression import Compression, Compressor, FP16Compressor, NoneCompressor, Spec
