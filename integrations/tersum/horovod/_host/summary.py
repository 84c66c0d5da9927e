"""Describes a Horovod job to the step meter, and prints its summary on rank 0."""

from __future__ import annotations

from collections.abc import Mapping

from tersum import _settings, _summary
from tersum._exchange.sizes import host_id
from tersum._steps import Job, Summary

from .. import _basics, _elastic, _job
from .options import Options

_VARIABLE = "TERSUM_COMPRESSOR"


class _Printer:
    """Prints the summary of the present job, with the settings of its newest optimizer."""

    def __init__(self) -> None:
        self.setup: _summary.Setup | None = None
        self.schedule: _summary.Schedule | None = None
        _basics.at_end.append(self._finish)

    def print(self, summary: Summary) -> None:
        """Writes the summary to stderr."""
        if self.setup is not None:
            _summary.write(_summary.lines(self.setup, summary))

    def _finish(self) -> None:
        schedule, self.schedule = self.schedule, None
        if schedule is not None:
            schedule.finish()
        self.setup = None


_printer = _Printer()


def is_measured() -> bool:
    """Returns False in an elastic job, whose members would count their steps differently."""
    return not _elastic.is_elastic()


def describe(options: Options, on_gpus: bool | None, gradient_bits: float = 32) -> _summary.Setup:
    """Returns the setup of a job with these options. Rank 0 prints its summary from now on."""
    job, spec = _job.job(), options.spec
    emulated = {host_id(rank) for rank in range(job.size)}
    hosts = max(len(set(job.hosts)), len(emulated))
    compressor = spec or (spec == "" and _settings.variable(_VARIABLE)) or "none"
    setup = _summary.Setup(
        Job("horovod", "Horovod", compressor, hosts=hosts, gradient_bits=gradient_bits),
        hosts=hosts,
        ranks=job.size,
        on_gpus=on_gpus,
        gradient_bits=gradient_bits,
        send_once="backward_passes_per_step={} without synchronize() in between",
        compressor_variable=_VARIABLE if spec in ("", "none") else "",
    )
    if job.rank == 0:
        _printer.setup = setup
        _printer.schedule = _printer.schedule or _summary.Schedule(_printer.print)
    return setup


def counts_of(
    setup: _summary.Setup, exchanges: Mapping[str, int], total: Mapping[str, int]
) -> dict[str, float]:
    """Returns a reducer's totals for the step meter.

    exchanges, total: The counters of its gradient exchanges, and those of all its calls.
    """
    sent, share = float(total["sent_bytes"]), 1 / setup.senders
    if share < 1:  # A ring leaves each host once, so only this share of its bytes counts.
        sent = exchanges["link_sent_bytes"] + share * (sent - exchanges["sent_bytes"])
    dense = share * total["dense_bytes"]
    return {"passes": total["steps"], "sent_bytes": sent, "dense_bytes": dense}
