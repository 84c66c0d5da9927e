"""Writes the summary of a job: what Tersum gains, what limits the step, and what to try next."""

from __future__ import annotations

import ctypes
import dataclasses
from collections.abc import Callable, Sequence

from . import _output
from ._library import DTYPES, call
from ._steps import Job, Summary, meter
from ._units import amount, duration

FIRST_STEPS = 10  # The first summary follows so many steps.
_LEAN, _TUNE, _NONE = "preset:lean", "preset:tune", "none"
_MIN_GAIN = 1.1  # A setting is suggested if it divides the bytes by this.


@dataclasses.dataclass(frozen=True)
class Setup:
    """What a front end knows about a job, apart from its measured steps."""

    job: Job
    hosts: int
    ranks: int
    on_gpus: bool | None  # None if the front end cannot tell
    counts_hosts: bool = True  # With several hosts, the steps count only the bytes between them.
    link: str = ""  # as in "eth0 at 9.4 Gbit/s"
    backend: str = ""  # what the job would use without Tersum
    # The backend's seconds for each byte of gradients and of weights that a rank would send.
    backend_seconds: tuple[float, float] | None = None
    gradient_bits: float = 32  # of an uncompressed element
    send_once: str = ""  # how to send the gradients only once in a step, if that is possible
    compressor_variable: str = ""  # the variable that changes the compressor, if any does
    weights_tip: str = ""  # what to try for the weights, with {} for their bytes
    turn_off: str = ""  # how to run without Tersum
    untimed_seconds: float = 0  # an estimate for the backend's calls, whose waits pass for compute

    @property
    def is_by_host(self) -> bool:
        """Whether the summary shows the bytes of a host, and not those of a rank."""
        return self.hosts > 1 and self.counts_hosts

    @property
    def senders(self) -> float:
        """The number of ranks whose bytes the summary adds up."""
        return self.ranks / self.hosts if self.is_by_host else 1


def _bits_of(spec: str) -> float:
    """Returns the bits that a preset sends for each element of a large gradient."""
    count, size = 1 << 20, ctypes.c_size_t()
    arguments = spec.encode(), ctypes.c_size_t(count), DTYPES["float32"], ctypes.byref(size)
    call("compressed_bytes", *arguments)
    return 8 * size.value / count


def _heading(setup: Setup, summary: Summary) -> str:
    job, batches = setup.job, round(summary.traffic.micro_batches)
    steps = f"{meter.count} step{'s' * (meter.count != 1)}"
    steps += f" of {batches} micro-batches" * (batches > 1)
    method = "uncompressed gradients" if job.compressor == _NONE else job.compressor
    each, rest = divmod(setup.ranks, setup.hosts)
    unit = {True: "GPU", False: "CPU rank", None: "rank"}[setup.on_gpus]
    hosts = f"{setup.hosts} host{'s' * (setup.hosts > 1)}"
    size = f"with {setup.ranks} {unit}s" if rest else f"x {each} {unit}{'s' * (each > 1)}"
    parts = [f"{steps} with {method}", f"{job.framework} on {hosts} {size}", setup.link]
    return ", ".join(filter(None, parts))


def _speedup(setup: Setup, summary: Summary) -> float | None:
    """Estimates the speedup over the backend.

    Compute hides no larger fraction of the backend's transfers than of Tersum's, and no more than
    half of the compute time overlaps with them.
    """
    if setup.backend_seconds is None or not summary.seconds:
        return None
    traffic, (gradient_rate, weight_rate) = summary.traffic, setup.backend_seconds

    def seconds_for(total: float, weights: float) -> float:
        return (total - weights) * gradient_rate + weights * weight_rate

    dense = seconds_for(traffic.dense_bytes, traffic.dense_weight_bytes)
    ours = seconds_for(traffic.sent_bytes, traffic.weight_bytes)
    untimed = min(setup.untimed_seconds, summary.compute_seconds)
    compute, exposed = summary.compute_seconds - untimed, summary.exposed_seconds + untimed
    fraction = min(1, exposed / ours) if ours else 1
    baseline = compute + max(untimed, fraction * dense, dense - compute / 2)
    return float((baseline + summary.straggler_seconds) / summary.seconds)


def _traffic_line(setup: Setup, summary: Summary) -> str:
    sent, dense = (
        amount(setup.senders * size)
        for size in (summary.traffic.sent_bytes, summary.traffic.dense_bytes)
    )
    text = f"each {'host' if setup.is_by_host else 'rank'} sends {sent} per step"
    if sent != dense:
        text += f" instead of {dense}"
    if (speedup := _speedup(setup, summary)) is not None:
        text += f"; estimated speedup over {setup.backend}: {speedup:.{int(speedup < 9.95)}f}x"
    return text


def _network_tips(setup: Setup, summary: Summary) -> list[str]:
    """Returns what would relieve the network, with the most promising first."""
    traffic, compressor = summary.traffic, setup.job.compressor
    weights = setup.senders * traffic.weight_bytes
    gradients = setup.senders * traffic.sent_bytes - weights
    tips = []

    def offer(text: str, fraction: float) -> None:
        """Adds a tip that would leave this fraction of the gradients, if that is a clear gain."""
        if _MIN_GAIN * (size := weights + fraction * gradients) < weights + gradients:
            tips.append(text.format(amount(size)))

    if (speedup := _speedup(setup, summary)) is not None and speedup < 1 and setup.turn_off:
        tips.append(f"Tersum may not pay off here; {setup.turn_off} once to compare")
    if (passes := round(traffic.sent_micro_batches)) > 1 and setup.send_once:
        count = "All " * (passes == round(traffic.micro_batches)) + str(passes)
        remedy = setup.send_once.format(passes)
        offer(f"{count} micro-batches are sent; {remedy} would send {{}}", 1 / passes)
    if (variable := setup.compressor_variable) and compressor == _NONE:
        offer(f"{variable}={_LEAN} would send {{}}", _bits_of(_LEAN) / setup.gradient_bits)
    if setup.weights_tip and weights > gradients / 4:
        tips.append(setup.weights_tip.format(amount(weights)))
    if variable and compressor == _LEAN:
        text = f"{variable}={_TUNE} would send {{}}, but needs more steps for the same loss"
        offer(text, _bits_of(_TUNE) / _bits_of(_LEAN))
    return tips or ["A larger batch would send the same bytes for more compute"]


def _straggler_tip(summary: Summary) -> str:
    delay = duration(summary.straggler_seconds)
    if summary.slowest_rank < 0:
        text = f"The slowest rank varies, and adds {delay} per step. "
        return text + "Check for uneven batches or overloaded hosts"
    text = f"Rank {summary.slowest_rank} takes {delay} longer per step. "
    return text + "Check its data loader, and watch the ranks with tersum-status"


def _verdict_lines(setup: Setup, summary: Summary, notes: Sequence[str]) -> list[str]:
    """Returns the bottleneck, with at most two things to try."""
    verdict = summary.bottleneck.decode()
    if verdict == "compute-bound" and 2 * setup.untimed_seconds > summary.seconds:
        verdict = "network-bound"
    if verdict == "straggler":
        tips = [_straggler_tip(summary)]
    elif verdict == "network-bound":
        tips = [*notes, *_network_tips(setup, summary)]
        if summary.slowest_rank >= 0 and 4 * summary.straggler_seconds > summary.seconds:
            tips.insert(1, _straggler_tip(summary))
    else:
        tips = ["There is nothing to tune in Tersum"]
    return [f"{verdict}. {tips[0]}", *tips[1:2]]


def lines(setup: Setup, summary: Summary, notes: Sequence[str] = ()) -> list[str]:
    """Returns the lines of a summary.

    notes: Findings on the network, which come before other things to try if it is the bottleneck.
    """
    times = f"step time {duration(summary.seconds)}: compute {duration(summary.compute_seconds)}"
    if setup.untimed_seconds:
        times += f" (including waits for {setup.backend})"
    times += f", exposed communication {duration(summary.exposed_seconds)}"
    times += f", stragglers {duration(summary.straggler_seconds)}"
    found = [_heading(setup, summary), times, _traffic_line(setup, summary)]
    return found + _verdict_lines(setup, summary, notes)


def write(text: Sequence[str]) -> None:
    """Prints the lines of a summary, which are never wrapped."""
    _output.write_message(text, unbroken="")


class Schedule:
    """Prints the summary after the first ten steps, and when the job ends after further ones."""

    def __init__(self, print_summary: Callable[[Summary], object]) -> None:
        self._print, self._first, self._printed = print_summary, meter.count, meter.count
        meter.on_step = self._after_step

    def _after_step(self) -> None:
        if self._printed == self._first and meter.count >= self._first + FIRST_STEPS:
            self.finish()

    def finish(self) -> bool:
        """Prints the summary if there are new steps. Returns whether any has been printed."""
        if meter.count > self._printed and (summary := meter.summary(meter.count - self._first)):
            self._printed = meter.count
            self._print(summary)
        return self._printed > self._first
