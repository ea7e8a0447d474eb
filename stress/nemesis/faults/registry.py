"""The registry of faults, with the properties that the schedule needs to combine them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import IntEnum

from stress.nemesis.job import Job
from stress.nemesis.layout import Layout
from stress.nemesis.plan import Feature

Inject = Callable[[Job], None]


class Position(IntEnum):
    """Where a fault can occur in a plan. A plan has at most one FIRST and one LAST fault."""

    FIRST = 0
    """Runs before any step has been committed."""
    ANY = 1
    LAST = 2


@dataclass(frozen=True)
class Fault:
    """A registered fault. ``inject`` is called while all replicas train, and need not await the recovery."""

    name: str
    inject: Inject
    restarts: int
    position: Position
    fits: Callable[[Layout], bool]
    needs: frozenset[Feature]
    avoids: frozenset[Feature]
    is_slow: bool

    @property
    def summary(self) -> str:
        """The first line of the docstring."""
        return (self.inject.__doc__ or "").partition("\n")[0]


FAULTS: dict[str, Fault] = {}


def fault(
    *,
    restarts: int = 0,
    position: Position = Position.ANY,
    fits: Callable[[Layout], bool] = lambda layout: True,
    needs: Collection[Feature] = (),
    avoids: Collection[Feature] = (),
    is_slow: bool = False,
) -> Callable[[Inject], Inject]:
    """Register a fault under its function's name.

    Args:
        restarts: How many replica restarts it causes. They dominate a run's CPU time.
        position: Where in a plan it can occur.
        fits: Whether it applies to a layout.
        needs: Features that the training script must enable.
        avoids: Features that would change its meaning.
        is_slow: It waits for ten seconds or more.
    """

    def register(inject: Inject) -> Inject:
        name = inject.__name__
        FAULTS[name] = Fault(
            name, inject, restarts, position, fits, frozenset(needs), frozenset(avoids), is_slow
        )
        return inject

    return register
