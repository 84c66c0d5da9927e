"""Sums gradients across ranks in pieces, each of which may be delivered to one rank only.

FSDP1 and ZeRO both cut flat vectors of parameters into one partition per rank. A piece is the part
of one parameter that lies in one partition. So rules and saved residuals can still refer to
parameter names.
"""

from .layout import EVERY_RANK, Piece, choice_for, cut
from .sums import PieceSums, SharedSums

__all__ = ["EVERY_RANK", "Piece", "PieceSums", "SharedSums", "choice_for", "cut"]
