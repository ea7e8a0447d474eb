"""Places a snapshot before each kill, measures all snapshots, and reads the state that they save and load.

A short job takes so few snapshots that every resume would otherwise begin in its first steps.
"""

from __future__ import annotations

import time
from typing import Any

from procguard.rehearsal.probe.tracer import Tracer

FORCED_UPDATES = 4
"""A step may have several updates, and a first resume needs two snapshots."""


class SnapshotSteering:
    """Patches a rehearsed worker's vote on whether to take a snapshot.

    It votes for one in the ``FORCED_UPDATES`` up to the next fault's ``snapshot``, which is the update
    from which the plan wants the job to resume. After that, it votes against any, because a resume would use
    the newer snapshot. ``tracer.last`` is the number of the latest update.
    """

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self._is_ending_step = False

    def install(self, session_module: Any) -> None:
        from procguard.snapshots.schedule import Schedule

        self._watch_step_ends(session_module.Session)
        self._watch_loads(session_module.Session)
        self._steer_votes(Schedule)
        self._measure(session_module.Snapshotter)

    def _watch_step_ends(self, session_class: Any) -> None:
        original = session_class.end_step

        def end_step(*args: Any, **kwargs: Any) -> None:
            self._tracer.read_state()
            self._is_ending_step = True
            try:
                original(*args, **kwargs)
            finally:
                self._is_ending_step = False

        session_class.end_step = end_step

    def _watch_loads(self, session_class: Any) -> None:
        original = session_class.finish_resume

        def finish_resume(*args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            self._tracer.read_state()

        session_class.finish_resume = finish_resume

    def _steer_votes(self, schedule_class: Any) -> None:
        original = schedule_class.vote

        def vote(schedule: Any, *args: Any, **kwargs: Any) -> Any:
            own = original(schedule, *args, **kwargs)
            fault = self._tracer.fault
            # A script that sets ``snapshot_every`` keeps its own schedule.
            if fault is None or schedule._snapshot_every is not None:
                return own
            # A Trainer votes before its update.
            update = self._tracer.last if self._is_ending_step else self._tracer.last + 1
            if update <= fault.snapshot - FORCED_UPDATES:
                return own
            return own._replace(skip_snapshot=update > fault.snapshot)

        schedule_class.vote = vote

    def _measure(self, snapshotter_class: Any) -> None:
        original = snapshotter_class._save

        def save(snapshotter: Any, *args: Any) -> None:
            began_at = time.monotonic()
            original(snapshotter, *args)
            if snapshotter.just_saved is not None:
                self._tracer.pause_s = time.monotonic() - began_at
                self._tracer.snapshot_bytes = snapshotter.just_saved.size

        snapshotter_class._save = save
