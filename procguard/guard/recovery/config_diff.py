"""Compares two configurations, to decide what a configuration reload has to start, restart or stop."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple


class WorkerChanges(NamedTuple):
    """The effect of a reload on the workers. Each worker is in exactly one field."""

    started: tuple[str, ...] = ()
    """Workers that are new, or that have changed and are not running."""
    restarted: tuple[str, ...] = ()
    """Workers that are running with outdated settings."""
    stopped: tuple[str, ...] = ()
    """Workers that were removed from the configuration."""
    unchanged: tuple[str, ...] = ()
    """Workers that the reload does not affect, whether or not they are running."""

    @property
    def to_start(self) -> tuple[str, ...]:
        return (*self.restarted, *self.started)


def diff_workers(
    before: Mapping[str, object],
    after: Mapping[str, object],
    *,
    running: Collection[str],
    outdated: Collection[str] = (),
) -> WorkerChanges:
    """Compare two mappings from worker ID to settings.

    Args:
        outdated: workers that count as changed in any case, because they still use an older configuration.
    """
    changed = [
        worker_id
        for worker_id in after
        if worker_id not in before or before[worker_id] != after[worker_id] or worker_id in outdated
    ]
    return WorkerChanges(
        started=tuple([worker_id for worker_id in changed if worker_id not in running]),
        restarted=tuple([worker_id for worker_id in changed if worker_id in running]),
        stopped=tuple([worker_id for worker_id in before if worker_id not in after]),
        unchanged=tuple([worker_id for worker_id in after if worker_id not in changed]),
    )


def changed_keys(
    before: Mapping[str, object], after: Mapping[str, object], prefix: str = ""
) -> Iterator[str]:
    """Yield the dotted path of each key whose value differs, such as ``monitoring.interval``."""
    for key in dict.fromkeys([*before, *after]):
        old = before.get(key)
        new = after.get(key)
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            yield from changed_keys(old, new, f"{prefix}{key}.")
        elif old != new:
            yield f"{prefix}{key}"
