"""``Observers``: a list of objects that receive the same events, each behind the boundary of its part."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from procguard.containment.boundary import DISABLE_VARIABLE, Boundary, disabled_names
from procguard.containment.parts import OBSERVERS
from procguard.errors import ConfigError


class _Closable(Protocol):
    def close(self) -> None: ...


T = TypeVar("T", bound=_Closable)


class Observers(Generic[T]):
    """Notifies observers in the order in which they were added."""

    def __init__(self) -> None:
        self._observers: list[tuple[Boundary, T]] = []

    def add(self, part: Boundary, observer: T | None) -> None:
        """Add an observer that ``part.call`` has created. None means that the part is off."""
        if observer is not None:
            self._observers.append((part, observer))

    def notify(self, event: Callable[[T], object]) -> None:
        for part, observer in self._observers:
            part.call(event, observer)

    def close(self) -> None:
        for part, observer in self._observers:
            with part:
                observer.close()


def check_disabled_names() -> None:
    """Raise ``ConfigError`` if ``PROCGUARD_DISABLE`` has a name that would disable nothing."""
    for name in disabled_names():
        if name not in OBSERVERS:
            raise ConfigError(
                f"{DISABLE_VARIABLE}: {name!r} is not an observer; use a comma-separated list of "
                f"{', '.join(OBSERVERS)}"
            )
