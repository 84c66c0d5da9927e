"""Formats sizes, times and bandwidths for messages."""


def amount(size: float) -> str:
    """Formats a number of bytes in kB, MB or GB."""
    for unit, name in (1e9, "GB"), (1e6, "MB"):
        if size >= unit:
            return f"{size / unit:.1f} {name}"
    return f"{size / 1e3:.1f} kB"


def duration(seconds: float) -> str:
    """Formats a time in s or ms."""
    value, unit = (seconds, "s") if seconds >= 1 else (1e3 * seconds, "ms")
    return f"{value:.{0 if value >= 10 else 1}f} {unit}"


def bandwidth(bytes_per_second: float) -> str:
    """Formats a bandwidth in Gbit/s or Mbit/s."""
    megabits = 8e-6 * bytes_per_second
    return f"{megabits / 1e3:.3g} Gbit/s" if megabits >= 999.5 else f"{megabits:.3g} Mbit/s"
