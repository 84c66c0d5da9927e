"""Estimates how long a step's gradient exchange takes, and words that for the launcher's line."""

from __future__ import annotations

import ctypes
import functools
import math
import os

from ..._library import get
from .. import _groups, _marks
from .._attach import Attachment, groups_of
from .._gradients.rules import Choice
from .._link import LEAST_GAIN, Link, rate_in_words
from . import hardware
from .hardware import Survey
from .sizes import GradientSizes, gpu_of, gradients_of

FAST_RDMA = 100e9 / 8  # From this rate on, Tersum is taken to be slower than NCCL over RDMA.
_RELAY_STALLS = 1.25  # Links idle between the two hops of a sum. This is fitted to measured times.


@functools.cache
def _seconds_per_element(spec: str, link: Link, on_gpus: bool) -> float:
    """Returns the planner's seconds per element of an all-reduce with `spec`, or else NaN."""
    arguments = link.hosts, link.bytes_per_second, on_gpus
    return float(get("estimate_exchange", spec.encode(), ctypes.c_double, *arguments))


def _imbalance(hosts: int, owners_in_flight: float, spec: str) -> float:
    """Returns how many times longer gradients take than if all links were equally busy.

    The owners' links carry a payload from each other host. With a stateless quantiser the others
    send one sum instead, and only the owner's outgoing link is idle.
    """
    is_cast = spec.partition("+")[0].strip() in ("none", "bf16", "fp16")
    is_relayed = owners_in_flight < 1 and not (is_cast or Choice(spec, ";").can_keep_state)
    relayed = min(hosts, _RELAY_STALLS * hosts / (hosts - 1))
    return min(1 / owners_in_flight, relayed if is_relayed else hosts)


def ring_seconds(link: Link, gradients: GradientSizes, rdma: float) -> float:
    """Returns the time in which the framework alone reduces the gradients once, with a ring.

    rdma: The bytes per second that the program's own backend can send over RDMA, or 0.
    """
    phases = 1 if gradients.is_scattered and not gradients.is_all_reduced else 2
    rate = max(link.bytes_per_second, rdma)
    seconds = phases * (link.ranks - 1) / link.ranks * gradients.size / rate
    if rdma <= link.bytes_per_second:
        seconds += gradients.round_trips * link.round_trip
    return seconds


def tersum_seconds(link: Link, gradients: GradientSizes, spec: str) -> float:
    """Returns the time in which Tersum reduces the gradients once, or NaN if that is unknown."""
    phases = 1 if gradients.is_scattered else 2
    sent = phases * (link.hosts - 1) / link.hosts * gradients.widening * gradients.size
    seconds = sent / link.bytes_per_second
    if spec != "none" and gradients.elements:
        each = _seconds_per_element(spec, link, gradients.on_gpus)
        small = gradients.small_elements / gradients.elements
        seconds = small * seconds + (1 - small) * phases / 2 * gradients.elements * each
    seconds *= _imbalance(link.hosts, gradients.owners_in_flight, spec)
    return seconds + gradients.round_trips * link.round_trip


def duration(seconds: float) -> str:
    """Formats a time in s or ms."""
    value, unit = (seconds, "s") if seconds >= 1 else (1e3 * seconds, "ms")
    return f"{value:.{0 if value >= 10 else 1}f} {unit}"


def forecast(link: Link, gradients: GradientSizes, spec: str, rdma: float) -> str:
    """Returns sentences with the link's bandwidth and the expected time for a step's gradients.

    They compare an uncompressed ring with Tersum, if there is an estimate for that, and warn if
    compression saves no time.

    spec: The compressor spec, or "none".
    rdma: The bytes per second that the program's own backend can send over RDMA, or 0.
    """
    ring, ours = ring_seconds(link, gradients, rdma), tersum_seconds(link, gradients, spec)
    rate = link.bytes_per_second
    words = f"The link carries {'at least' if link.is_lower_bound else 'about'} "
    words += f"{rate_in_words(rate)} (measured with {link.probed_bytes / 1e6:.3g} MB), so a step's "
    words += f"gradients should take {duration(ring)} with a dense ring"
    if rdma > rate:
        words += f" over {rate_in_words(rdma)} of RDMA"
    if not math.isnan(ours):
        words += f" and {duration(ours)} with Tersum"
    if gradients.is_scattered:
        words += ", not counting the weights"
    if spec != "none" and (rdma >= FAST_RDMA or ring < LEAST_GAIN * ours):
        words += ". Warning: compression saves no time on this link"
    return words


def describe(attachment: Attachment) -> tuple[str, Survey | None]:
    """Returns text on the link and the expected times for the launcher's line, and its source.

    It is collective: the first call for a set of process groups measures the bandwidth. The text
    begins with ". ". It is for the model's first rank, and is "" on one host without compression.
    Under sync(), with one rank, and if a rank lacks the launcher, nothing is measured or said.
    """
    options, model = attachment.options, attachment.model()
    if options.sync or attachment.size == 1 or _marks.without_launcher(attachment.groups or [None]):
        return "", None
    backends = list(map(_groups.backend_of, groups_of(model)))
    gradients = gradients_of(model, len(backends))
    survey = hardware.survey(functools.partial(_groups.gather, backends), gpu_of(model))
    if len(set(survey.host_of.values())) > 1:
        link = hardware.link_of(backends, survey, gradients.size)
        spec = options.compressor or os.environ.get("TERSUM_COMPRESSOR", "").strip() or "none"
        words = f". {forecast(link, gradients, spec, survey.rdma)}" if attachment.is_first else ""
        if options.rules or os.environ.get("TERSUM_COMPRESSOR_RULES"):
            words += ". This estimate ignores compressor rules"
    elif options.is_dense:
        words = ""
    elif survey.fast_way:
        words = ". Warning: its ranks share one host, and compression saves no time over "
        words += survey.fast_way
    else:
        words = (
            ". Its ranks share one host, where Tersum sees no NVLink between all GPUs: "
            "tersum-check measures what compression saves there"
        )
    return words, survey
