"""Passes what a resume's replay has learned about the data to the check that reports it.

While ``state.data`` returns the loaders to their position, it compares their batches with saved checksums.
``ResumeCheck`` includes the result in its line about the resume.
"""

from __future__ import annotations

_comparisons: list[bool] = []


def data_compared(is_same: bool) -> None:
    """Record whether a loader has yielded what it did before the restart."""
    _comparisons.append(is_same)


def take_data_comparison() -> bool | None:
    """Return whether all data was the same since the last call, or None if none was compared."""
    is_same = all(_comparisons) if _comparisons else None
    _comparisons.clear()
    return is_same
