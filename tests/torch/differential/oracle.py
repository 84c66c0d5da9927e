"""Says whether a result is the reference's, and whether an error is a refusal."""

import re
import traceback
from pathlib import Path

import torch

# Where bits may differ: the error of a weight, as a share of how far training has moved it.
TOLERANCE = 1e-4
TOLERANCE_16_BITS = 2e-2
ROUNDING = 1e-6  # and as a share of the weight itself
TOLERANCE_LEAN = 0.35  # for all weights together; four bits leave an error of about 0.1


def tolerance(program, device):
    """0 stands for the same bits."""
    if program.same_arithmetic and device.type == "cpu":
        return 0.0
    return TOLERANCE_16_BITS if program.has_16_bits else TOLERANCE


def _norm(tensor):
    return torch.linalg.vector_norm(tensor if tensor.is_complex() else tensor.double()).item()


def is_finite(result):
    return all(tensor.isfinite().all() for part in result for tensor in part.values())


def distances(weights, expected, initial):
    """The squared norms of the error of all weights, and of how far training has moved them."""
    error = sum(_norm(weights[name] - right) ** 2 for name, right in expected.items())
    return error, sum(_norm(w - initial.get(name, w)) ** 2 for name, w in expected.items())


def difference(result, expected, initial, share):
    """The first thing in which a result differs from the expected one, as a text; or None."""
    moved = {name: _norm(w - initial.get(name, w)) for name, w in expected[0].items()}
    farthest = max(moved.values())
    moved.update({name: farthest for name in moved if name not in initial})  # added later
    for got, right in zip(result, expected):
        if got.keys() != right.keys():
            return f"only one run has {sorted(got.keys() ^ right.keys())}"
        for name, value in right.items():
            if (got[name].dtype, got[name].shape) != (value.dtype, value.shape):
                return f"{name} is {got[name].dtype} {list(got[name].shape)}"
            if torch.equal(got[name], value):
                continue
            if name in moved:
                scale = moved[name] + farthest / 10
            else:
                scale = _norm(value) + farthest / 10
            if name.startswith("the norm of a gradient"):
                scale *= 10  # near a minimum, gradients magnify the rounding errors of weights
            allowed = share and share * scale + ROUNDING * _norm(value)
            error = _norm(got[name] - value)
            if not error <= allowed:
                return f"{name} is off by {error:.3g}; allowed: {allowed:.3g}"
    return None


def is_refusal(error):
    """Whether Tersum has raised the error on purpose, about the way in which it is used."""
    import tersum

    text = f"{type(error).__name__}: {error}"
    if re.search(r"Timeout|PeerLost|Mismatch|Internal|Cancelled|Aborted", text):
        return False
    if re.search(r"\b(InvalidArgument|Unsupported)\b", text):  # from the library, by any path
        return True
    frame = traceback.extract_tb(error.__traceback__)[-1]
    if Path(tersum.__file__).parent not in Path(frame.filename).parents:
        return False
    if isinstance(error, (AttributeError, LookupError)) or len(str(error).split()) < 4:
        return False
    # Tersum's C++ module raises ValueError from a line that is no `raise`.
    return frame.line.startswith("raise ") or type(error) is ValueError
