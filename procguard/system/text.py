"""Formats durations, byte counts, lists, and tables for a terminal."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence
from itertools import islice
from urllib.parse import urlsplit

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_STEP = 1024.0


LISTED_MAX = 50
"""The maximum number of names in one line."""


def listed(names: Collection[str]) -> str:
    """Join names with commas, truncating a long list."""
    left_out = len(names) - LISTED_MAX
    return ", ".join(islice(names, LISTED_MAX)) + (f" and {left_out} more" if left_out > 0 else "")


def span(seconds: float) -> str:
    """Format a duration in at most two units."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, hours, days = int(seconds) // 60, int(seconds) // 3600, int(seconds) // 86400
    if not hours:
        return f"{minutes} min {int(seconds) % 60} s"
    return f"{days} d {hours % 24} h" if days else f"{hours} h {minutes % 60} min"


def amount(count: float) -> str:
    """Format a byte count with at most four digits, such as ``1.2 GiB`` or ``312 MiB``."""
    for unit in _UNITS[:-1]:
        if count < _STEP:
            return f"{count:.1f} {unit}" if count < 10 and unit != "B" else f"{count:.0f} {unit}"
        count /= _STEP
    return f"{count:.1f} {_UNITS[-1]}"


def table(rows: Sequence[Sequence[str]], right: Container[int] = ()) -> Iterator[str]:
    """Yield indented, aligned rows. Columns in ``right`` are right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = enumerate(zip(row, widths, strict=True))
        aligned = [cell.rjust(width) if i in right else cell.ljust(width) for i, (cell, width) in cells]
        yield ("  " + "  ".join(aligned)).rstrip()


def is_http_url(text: str) -> bool:
    """Return whether the text is an HTTP or HTTPS URL that can be requested as it is."""
    try:
        url = urlsplit(text)
        is_complete = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:  # an invalid port, or unbalanced brackets
        return False
    return is_complete and text.isascii() and text.isprintable() and " " not in text
