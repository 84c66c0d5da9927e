"""Estimates how long a step's gradient exchange takes, and words that for the launcher's line."""

from __future__ import annotations

import functools
import json
import math
import os
import subprocess
import tempfile
from typing import Any

import torch.distributed as dist

from ..._paths import environment_for, program
from .. import _compress, _groups, _marks
from .._attach import Attachment, Options
from .._gradients.rules import Choice
from .._link import LEAST_GAIN, Link, rate_in_words
from .._wrappers import is_deepspeed
from . import hardware
from .hardware import Survey
from .sizes import GradientSizes, gpu_of, gradients_of

FAST_RDMA = 100e9 / 8  # From this rate on, Tersum is taken to be slower than NCCL over RDMA.
_PLANNER_SECONDS = 10
_RELAY_STALLS = 1.25  # Links idle between the two hops of a sum. This is fitted to measured times.


def groups_of(model: Any) -> list[dist.ProcessGroup]:
    """Returns the process groups that together connect the ranks of a wrapped model."""
    return [model.seq_data_parallel_group] if is_deepspeed(model) else _compress.groups_of(model)


def look_at(model: Any) -> tuple[GradientSizes, Survey]:
    """Returns the size of a model's gradients, and what joins its ranks. Collective."""
    backends = list(map(_groups.backend_of, groups_of(model))) or [_groups.backend_of()]
    gradients = gradients_of(model, len(backends))
    return gradients, hardware.survey(backends, gradients.size, gpu_of(model))


@functools.cache
def _seconds_per_element(spec: str, link: Link, on_gpus: bool) -> float | None:
    """Returns the estimated seconds per element of an all-reduce with the compressor `spec`.

    It runs the program tersum-plan, for at most 10 seconds, and caches the result. Returns None if
    that is not installed, fails, or has no estimate for this spec.
    """
    with tempfile.NamedTemporaryFile("w", suffix=".csv", encoding="utf-8") as table:
        table.write("name,numel,gap_us\nweight,1048576,1000\n")
        table.flush()
        words = [table.name, "--ranks", link.hosts, "--gbit", 8e-9 * link.bytes_per_second]
        words += ["-c", spec, "--sync", "none", "--json", *["--gpu"] * on_gpus]
        try:
            # The launcher's variables are left out, or the tool would wait for the other ranks.
            variables = environment_for("tersum-plan")
            answer = subprocess.run(
                [str(word) for word in (program("tersum-plan"), *words)],
                env={name: variables[name] for name in ("LD_LIBRARY_PATH",) if name in variables},
                capture_output=True,
                timeout=_PLANNER_SECONDS,
                check=True,
            )
            rows = json.loads(answer.stdout)["compressors"]
        except (OSError, ValueError, subprocess.SubprocessError):
            return None
    # The table has no shapes, so the tool treats compressors for matrices as dense.
    is_known = rows[-1]["sent_ratio"] != rows[0]["sent_ratio"]
    return 4e-9 * float(rows[-1]["ns_per_byte"]) if is_known else None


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
    return seconds + gradients.round_trips * link.round_trip * (rdma <= link.bytes_per_second)


def tersum_seconds(link: Link, gradients: GradientSizes, spec: str) -> float:
    """Returns the time in which Tersum reduces the gradients once, or NaN if that is not known.

    For a `spec` other than "none", it runs the program tersum-plan.
    """
    phases = 1 if gradients.is_scattered else 2
    sent = phases * (link.hosts - 1) / link.hosts * gradients.widening * gradients.size
    seconds = sent / link.bytes_per_second
    if spec != "none" and gradients.elements:
        if (each := _seconds_per_element(spec, link, gradients.on_gpus)) is None:
            return math.nan
        small = gradients.small_elements / gradients.elements
        seconds = small * seconds + (1 - small) * phases / 2 * gradients.elements * each
    seconds *= _imbalance(link.hosts, gradients.owners_in_flight, spec)
    return seconds + gradients.round_trips * link.round_trip


def _duration(seconds: float) -> str:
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
    words += f"gradients should take {_duration(ring)} with a dense ring"
    words += f" over {rate_in_words(rdma)} of RDMA" * (rdma > rate)
    words += "" if math.isnan(ours) else f" and {_duration(ours)} with Tersum"
    words += ", not counting the weights" * gradients.is_scattered
    if spec != "none" and (rdma >= FAST_RDMA or ring < LEAST_GAIN * ours):
        words += ". Warning: compression saves no time on this link"
    return words


def fast_way_inside(gradients: GradientSizes, survey: Survey) -> str:
    """Returns what joins the ranks of a single host if it beats compression, and else ""."""
    return "shared memory" if not gradients.on_gpus else "NVLink" * survey.has_nvlink


def spec_of(options: Options) -> str:
    """Returns the compressor spec that these options stand for, which may be "none"."""
    return options.compressor or os.environ.get("TERSUM_COMPRESSOR", "").strip() or "none"


def describe(attachment: Attachment) -> tuple[str, Survey | None]:
    """Returns text on the link and the expected times for the launcher's line, and its source.

    It is collective: the first call for a set of process groups measures the bandwidth. The text
    begins with ". ". It is "" on ranks other than 0, and on one host without compression. Under
    sync(), with one rank, and if a rank lacks the launcher, nothing is measured or said.
    """
    options = attachment.options
    if options.sync or attachment.size == 1 or _marks.without_launcher(attachment.groups or [None]):
        return "", None
    gradients, survey = look_at(attachment.model())
    if dist.get_rank() != 0 or (survey.link is None and options.is_dense):
        return "", survey
    if survey.link is None:
        if way := fast_way_inside(gradients, survey):
            words = f"Warning: its ranks share one host, and compression saves no time over {way}"
        else:
            words = (
                "Its ranks share one host, where Tersum sees no NVLink between all GPUs: "
                "tersum-check measures what compression saves there"
            )
        return f". {words}", survey
    has_rules = bool(options.rules or os.environ.get("TERSUM_COMPRESSOR_RULES"))
    words = forecast(survey.link, gradients, spec_of(options), survey.rdma)
    return f". {words}" + ". This estimate ignores compressor rules" * has_rules, survey
