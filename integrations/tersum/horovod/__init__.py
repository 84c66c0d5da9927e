"""Horovod's interface on Tersum.

    import tersum.horovod.torch as hvd          # in place of: import horovod.torch as hvd

To leave a program as it is, start it with `tersum-run --horovod` or `python -m tersum.horovod train.py`: then
`import horovod.torch` means this package. docs/reference/horovod.md has the rest.
"""

from .runner import run

__version__ = "0.28.1"  # of Horovod, whose interface this is
