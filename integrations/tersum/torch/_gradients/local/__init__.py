"""Implements accumulation="local", with which a step's micro-batches cross the link only once.

In a backward pass before the last one, the ranks of each host add their gradients up among
themselves. The sums for the host's own shards go to the framework. Those for other hosts are kept,
and are added to the last pass's gradients just before these are exchanged.

This module parses the option. sums.py does the work for all frameworks.
"""

from __future__ import annotations

from typing import Any

from .... import _settings

VARIABLE = "TERSUM_TORCH_ACCUMULATION"
LOCAL, LOCAL_ON_GPU = "local", "local:share=gpu"
_SPECS = {"": "", "none": "", LOCAL: LOCAL, "local:share=pinned": LOCAL, LOCAL_ON_GPU: LOCAL_ON_GPU}


def meaning_of(spec: str) -> str:
    """Returns a spec in the spelling by which ranks compare it. An invalid one stays as it is."""
    return _SPECS.get(spec.replace(" ", ""), spec)


def spec_of(accumulation: str | None) -> str:
    """Returns LOCAL, LOCAL_ON_GPU or "" for `accumulation`, or for its variable if that is empty.

    Raises ValueError if the spec is invalid, and TypeError if it is not a string.
    """
    if accumulation is not None and not isinstance(accumulation, str):
        raise TypeError(
            f'accumulation={accumulation!r} is not a spec: give "{LOCAL}" or "none". The number of '
            "micro-batches stays a setting of the framework"
        )
    spec = (accumulation or _settings.variable(VARIABLE)).replace(" ", "")
    if spec not in _SPECS:
        raise ValueError(
            f'{"accumulation" if accumulation else VARIABLE}="{spec}": write "{LOCAL}", which '
            f'keeps a host\'s sums in pinned memory, or "{LOCAL_ON_GPU}", or "none"'
        )
    return _SPECS[spec]


def require_no_sums(source: Any) -> None:
    """Raises RuntimeError on all ranks if closing a Source would lose sums."""
    if source.keeps_sums():
        raise RuntimeError(
            "Tersum cannot let go of the model between the micro-batches of a step, whose "
            f'gradients would lack the sums that accumulation="{LOCAL}" keeps. Run the last '
            "micro-batch before you close the reducer or capture a CUDA graph, or set "
            f"{VARIABLE}=none"
        )


def unsupported(what: str, remedy: str) -> ValueError:
    """Returns the error for a kind of job that could gain, but that is not supported."""
    return ValueError(
        f'accumulation="{LOCAL}" does not work with {what}: leave it out, and unset {VARIABLE}. '
        f"{remedy}"
    )
