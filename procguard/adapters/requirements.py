"""Tells the user what to install if an adapter's framework is missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def explain_missing(adapter: str, requirement: str, **titles: str) -> Iterator[None]:
    """Wraps the first imports of an adapter. ``titles`` holds the name to show for each required module."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in titles:
            raise
        raise ModuleNotFoundError(
            f"{adapter} requires {titles[error.name]}, which is not installed. "
            f"In ProcGuard's clone, run: pip install {requirement}",
            name=error.name,
        ) from None
