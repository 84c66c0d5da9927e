"""Has the names of horovod.keras.elastic."""

# ruff: noqa: F403
from ...keras.elastic import *
