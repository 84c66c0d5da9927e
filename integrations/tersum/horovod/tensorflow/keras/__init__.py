"""Provides horovod.tensorflow.keras, which has the names of horovod.keras."""

# ruff: noqa: F403
from ...keras import *
