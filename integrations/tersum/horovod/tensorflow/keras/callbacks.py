"""Has the names of horovod.keras.callbacks."""

# ruff: noqa: F403
from ...keras.callbacks import *
