"""The demo scenario: the sequence of faults, and the conditions to wait for between them.

``scenario`` yields actions and performs no I/O. The runner performs each action, and waits at each
``Until``. Conditions depend only on the events that the replicas have logged, so a slow machine changes the
duration but not the sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from procguard.demo.faults import Fault, Kind
from procguard.demo.timeline import Incident, RunHistory

STEPS_WITHOUT_VICTIM = {Kind.KILL: 3, Kind.STOP: 40}
"""How many steps the survivors train before the failed replica returns."""
STEPS_BEFORE_OUTAGE = 20
"""How many steps to train before the lighthouse outage.

The outage cannot start right after a heal, because the next step needs a new quorum from the lighthouse.
"""
LAST_STEPS = 60
"""How many steps all replicas train together at the end."""
END_EVERY_STEPS = 50
"""The replicas stop only at multiples of this step count, as in examples/train_digits.py."""
STEPS_MIN = 300
"""The minimum length of a run, so that the model has time to learn."""


class Until(NamedTuple):
    """Wait until ``holds`` returns True."""

    what: str
    holds: Callable[[], bool]


class InjectFault(NamedTuple):
    """Inject the fault at its scheduled moment within a step."""

    fault: Fault


class RestoreReplica(NamedTuple):
    """Restart the killed replica, or resume the suspended one."""

    fault: Fault


class LighthouseOutage(NamedTuple):
    """Kill the lighthouse, and restart it after ``length_s`` seconds."""

    length_s: float


class Finish(NamedTuple):
    """Ask one replica to finish, which stops all of them."""


Action = Until | InjectFault | RestoreReplica | LighthouseOutage | Finish


def scenario(faults: Sequence[Fault], history: RunHistory, outage_s: float = 0.0) -> Iterator[Action]:
    """Yield the actions of a whole run."""
    yield Until("all replicas train together", lambda: history.training)
    for fault in faults:
        yield _steps(history, fault.steps_before)
        yield InjectFault(fault)
        yield _survival(fault, history.incidents[-1])
        yield RestoreReplica(fault)
        yield _healing(fault, history.incidents[-1])
    if outage_s:
        yield _steps(history, STEPS_BEFORE_OUTAGE)
        yield LighthouseOutage(outage_s)
    yield _steps(history, max(LAST_STEPS, STEPS_MIN - history.step))
    yield Until("the last steps begin", lambda: _can_request_finish(history))
    yield Finish()
    all_names = set(history.names)
    yield Until("all replicas have finished", lambda: set(history.ends) == all_names)


def _can_request_finish(history: RunHistory) -> bool:
    """Whether a finish request sent now would stop all ranks at the same step.

    Ranks receive the request at different times, and each stops at the next multiple of ``END_EVERY_STEPS``.
    """
    return history.ranks == 1 or history.step % END_EVERY_STEPS < END_EVERY_STEPS // 4


def _steps(history: RunHistory, count: int) -> Until:
    target = history.step + count
    return Until(f"all replicas reach step {target}", lambda: history.step >= target)


def _survival(fault: Fault, incident: Incident) -> Until:
    alone = STEPS_WITHOUT_VICTIM[fault.kind]

    def holds() -> bool:
        steps_without_victim = all(
            incident.steps_without_victim[survivor] >= alone for survivor in incident.survivors
        )
        return steps_without_victim and len(incident.notified) == len(incident.survivors)

    return Until(f"the survivors detect the failure of {fault.replica_id} and continue", holds)


def _healing(fault: Fault, incident: Incident) -> Until:
    who = f"the new replica {fault.replica_id}" if fault.kind is Kind.KILL else f"replica {fault.replica_id}"
    return Until(f"{who} has healed", lambda: incident.healed_at is not None)
