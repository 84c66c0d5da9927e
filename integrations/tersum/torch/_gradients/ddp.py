"""Keeps a name by which stored pickles of DDP models refer to their communication hook."""

from .tap import communicate

_communicate = communicate
