"""The parts of ProcGuard that a job can train without, each with its ``Boundary``.

``PROCGUARD_DISABLE`` takes the names of the observers. ``docs/concepts/internal-errors.md`` lists them.
"""

from __future__ import annotations

from .boundary import Boundary, Kind

OBSERVERS: dict[str, Boundary] = {}


def _observer(name: str, loss: str) -> Boundary:
    OBSERVERS[name] = Boundary(name, Kind.OBSERVES, f"{name} is off until the next attempt, so {loss}")
    return OBSERVERS[name]


RESUME_CHECK = _observer("resume-check", "a resume is not compared with the first attempt")
NAN_CHECK = _observer("nan-check", "NaN weights may be saved")
WARNINGS = _observer("warnings", "unsaved state and edits of the script may go unreported")
TRACKERS = _observer("trackers", "a restart may begin a new run in an experiment tracker")
STRAGGLERS = _observer("stragglers", "slow ranks are not reported")
DEADLOCKS = _observer("deadlocks", "a deadlock lasts until a timeout")
HANG_DETECTION = _observer("hang-detection", "hung workers are not restarted")
DIAGNOSIS = _observer("diagnosis", "the cause of a failure is not named")
NODE_CHECKS = _observer("node-checks", "this node's GPUs and network are not checked")
CONSOLE = _observer("console", "failures and restarts may not be printed")
REPORT = _observer("report", "failures may be missing from the console and the job's report")
STATUS = _observer("status", "procguard status may be outdated")
ALERTS = _observer("alerts", "the dashboard and the webhook get no updates")

SNAPSHOTS = Boundary("snapshots", Kind.SAVES, "a snapshot or checkpoint was not saved")
MIRRORS = Boundary("mirrors", Kind.SAVES, "a snapshot was not copied to another node")
STANDBY = Boundary("standby", Kind.SAVES, "a restart may be cold")
# A lighthouse has no attempts, and serves several jobs. So it tries again with the next event.
LIGHTHOUSE_RECORDS = Boundary("lighthouse", Kind.SAVES, "the lighthouse's status and alerts are incomplete")


def begin_attempt() -> None:
    """Turn the launcher's observers on again. A worker's next attempt is a new process."""
    for boundary in OBSERVERS.values():
        boundary.has_failed = False
