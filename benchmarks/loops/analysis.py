"""Finds notification times, false notifications and diverged weights in a run's journals. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks.loops.journal import Event

Journals = Mapping[tuple[int, int], Sequence[Event]]
"""The events of each trainer, by replica group and rank."""


class Kill(NamedTuple):
    """The kill of one trainer, which fails its whole replica group."""

    at: float
    group: int


def find_notice(kill: Kill, kills: Sequence[Kill], events: Sequence[Event]) -> Event | None:
    """Return the notification of ``kill`` in a survivor's events. It must precede the group's next kill."""
    until = min(
        (other.at for other in kills if other.group == kill.group and other.at > kill.at), default=None
    )
    for event in events:
        if event["event"] == "notified" and event["replica_id"] == str(kill.group) and event["at"] > kill.at:
            return event if until is None or event["at"] < until else None
    return None


def notices_of(kill: Kill, kills: Sequence[Kill], journals: Journals) -> list[Event | None]:
    """Return the notification of ``kill`` for each trainer of the other groups, or None if it got none."""
    return [
        find_notice(kill, kills, events) for (group, _), events in journals.items() if group != kill.group
    ]


def false_notices(kills: Sequence[Kill], journals: Journals) -> list[Event]:
    """Return the notifications about incarnations that were not killed.

    The first notification after a kill identifies the killed incarnation. Later ones about it are valid too,
    because a replica that joins may be notified of earlier failures.
    """
    killed: set[tuple[str, tuple[int, ...]]] = set()
    for kill in kills:
        killed |= {_identity(notice) for notice in notices_of(kill, kills, journals) if notice}
    notices = [event for events in journals.values() for event in events if event["event"] == "notified"]
    return [notice for notice in notices if _identity(notice) not in killed]


def _identity(notice: Event) -> tuple[str, tuple[int, ...]]:
    return notice["replica_id"], tuple(notice["incarnation"])


def differing_steps(journals: Journals) -> list[int]:
    """Return the steps after which the same rank had different weights in different replicas.

    The last step of a killed process is ignored, because it may have committed only there.
    """
    digests: dict[tuple[int, int], set[str]] = {}
    for (_, rank), events in journals.items():
        for step, digest in _weights(events):
            digests.setdefault((rank, step), set()).add(digest)
    return sorted({step for (_, step), found in digests.items() if len(found) > 1})


def _weights(events: Sequence[Event]) -> Iterator[tuple[int, str]]:
    """Yield each step of a trainer with its weights digest. For a repeated step, the last attempt counts."""
    current: dict[int, str] = {}
    for event in events:
        if event["event"] == "start" and current:
            del current[max(current)]
            yield from current.items()
            current = {}
        elif event["event"] == "step":
            current[event["step"]] = event["weights"]
    yield from current.items()
