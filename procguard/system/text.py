"""Escapes and shortens text, formats durations, byte counts, lists and tables, and validates URLs."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from itertools import islice
from urllib.parse import urlsplit

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_UNIT_FACTOR = 1024.0
COLUMN_GAP = "  "


JOINED_NAMES_MAX = 50
ELLIPSIS = "..."


def printable(text: str) -> str:
    """Backslash-escape unprintable characters, such as newlines and terminal control codes."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def printable_lines(text: str) -> str:
    """Escape unprintable characters except newlines."""
    return "\n".join(map(printable, text.split("\n")))


def join_names(names: Collection[str], count_max: int = JOINED_NAMES_MAX) -> str:
    """Join names with commas. A long list is cut off with "and N more"."""
    left_out = len(names) - count_max
    return ", ".join(islice(names, count_max)) + (f" and {left_out} more" if left_out > 0 else "")


def format_duration(seconds: float) -> str:
    """Format a duration, such as ``250 ms``, ``4.5 s`` or ``2 h 15 min``."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes = int(seconds) // 60
    hours = int(seconds) // 3600
    days = int(seconds) // 86400
    if not hours:
        return f"{minutes} min {int(seconds) % 60} s"
    return f"{days} d {hours % 24} h" if days else f"{hours} h {minutes % 60} min"


def format_bytes(count: float) -> str:
    """Format a byte count, such as ``1.2 GiB`` or ``312 MiB``."""
    for unit in _UNITS[:-1]:
        if count < _UNIT_FACTOR:
            return f"{count:.1f} {unit}" if count < 10 and unit != "B" else f"{count:.0f} {unit}"
        count /= _UNIT_FACTOR
    return f"{count:.1f} {_UNITS[-1]}"


def display_width(text: str) -> int:
    """Return the width in terminal columns. Wide (CJK) characters count as 2, and combining marks as 0."""
    if text.isascii():
        return len(text)
    from unicodedata import category, east_asian_width  # imported lazily, because most text is ASCII

    spacing = (character for character in text if category(character) not in ("Mn", "Me"))
    return sum(2 if east_asian_width(character) in ("W", "F") else 1 for character in spacing)


def truncate(text: str, width: int) -> str:
    """Shorten ``text`` to ``width`` terminal columns, ending it with an ellipsis if it was too long."""
    if display_width(text) <= width:
        return text
    while text and display_width(text) >= width:
        text = text[: min(len(text), 2 * width) - 1]
    return text + "…"


def abridge(text: str, length_max: int) -> str:
    """Limit ``text`` to ``length_max`` characters. Cut between words if possible, and mark the cut."""
    if len(text) <= length_max:
        return text
    end = length_max - len(ELLIPSIS)
    space = text.rfind(" ", end * 9 // 10, end + 1)
    return text[: space if space > 0 else end] + ELLIPSIS


def align(
    rows: Sequence[Sequence[str]], right: Container[int] = (), widths_max: Mapping[int, int] | None = None
) -> list[list[str]]:
    """Escape control characters, and pad each cell to the width of its column.

    Args:
        right: The indices of the right-aligned columns.
        widths_max: Width limits by column index. Longer cells are truncated.
    """
    columns = []
    for i, column in enumerate(zip(*rows, strict=True)):
        cells = [printable(cell) for cell in column]
        width = max(map(display_width, cells))
        width = min(width, (widths_max or {}).get(i, width))
        cells = [truncate(cell, width) for cell in cells]
        pad = str.rjust if i in right else str.ljust
        columns.append([pad(cell, len(cell) + width - display_width(cell)) for cell in cells])
    return [list(row) for row in zip(*columns, strict=True)]


def table(rows: Sequence[Sequence[str]], right: Container[int] = (), *, indent: str = "  ") -> Iterator[str]:
    """Yield the lines of a table. ``right`` holds the indices of the right-aligned columns."""
    return ((indent + COLUMN_GAP.join(row)).rstrip() for row in align(rows, right))


def is_http_url(text: str) -> bool:
    """Return whether ``text`` is a valid HTTP(S) URL with no spaces or non-ASCII characters."""
    try:
        url = urlsplit(text)
        is_complete = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:  # an invalid port, or unbalanced brackets
        return False
    return is_complete and text.isascii() and text.isprintable() and " " not in text
