"""Has the functions for objects and variables, where programs for Horovod import them."""

# ruff: noqa: F401
from .._objects import allgather_object, broadcast_object
from ._sessions import broadcast_object_fn
from .mpi_ops import broadcast_variables
