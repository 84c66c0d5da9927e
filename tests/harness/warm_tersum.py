"""The server that forks the ranks imports this, so that no rank repeats its work.

It runs no model, because a backward pass starts threads that a forked rank would lack.
"""

import tersum.torch._launcher  # noqa: F401
from tersum import _private_names

_private_names.problem_with_pytorch()  # This imports all that the check of names needs.
