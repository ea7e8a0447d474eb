"""The script of ``procguard demo``: a sequence of faults, and the conditions to wait for between them.

``scenario`` yields actions without performing I/O, and ``procguard.demo.run`` executes them. The conditions
depend only on training progress, so a slow machine takes longer but goes through the same sequence.

The *victim* is the replica that is killed or suspended, and the *survivors* are the other replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from procguard.demo.faults import Fault, Kind
from procguard.demo.timeline import Incident, RunHistory

STEPS_WITHOUT_VICTIM = {Kind.KILL: 3, Kind.STOP: 40}
"""How many steps the survivors train before the victim is restarted or resumed."""
STEPS_BEFORE_OUTAGE = 20
"""How many steps to train before killing the lighthouse (the quorum server).

Replicas can train without the lighthouse only while their quorum is stable. Right after the victim rejoins,
they still need the lighthouse to form a new quorum.
"""
FINAL_STEPS_MIN = 60
"""The minimum number of steps to train after the last fault."""
END_EVERY_STEPS = 50
"""After SIGUSR1, replicas stop at the next multiple of this. Must match ``examples/train_digits.py``."""
STEPS_MIN = 300
"""The minimum length of a run, so that the model has time to learn."""


class WaitUntil(NamedTuple):
    description: str
    predicate: Callable[[], bool]


class InjectFault(NamedTuple):
    fault: Fault


class RestoreReplica(NamedTuple):
    """Restart the killed replica, or resume the suspended one."""

    fault: Fault


class LighthouseOutage(NamedTuple):
    """Kill the lighthouse, and restart it after ``length_s`` seconds."""

    length_s: float


class Finish(NamedTuple):
    """Tell the replicas to finish training."""


Action = WaitUntil | InjectFault | RestoreReplica | LighthouseOutage | Finish


def scenario(faults: Sequence[Fault], history: RunHistory, outage_s: float = 0.0) -> Iterator[Action]:
    yield WaitUntil("all replicas train together", lambda: history.all_training)
    for fault in faults:
        yield _wait_for_steps(history, fault.steps_before)
        yield InjectFault(fault)
        yield _wait_for_survivors(fault, history.incidents[-1])
        yield RestoreReplica(fault)
        yield _wait_for_victim_to_rejoin(fault, history.incidents[-1])
    if outage_s:
        yield _wait_for_steps(history, STEPS_BEFORE_OUTAGE)
        yield LighthouseOutage(outage_s)
    yield _wait_for_steps(history, max(FINAL_STEPS_MIN, STEPS_MIN - history.step))
    yield WaitUntil("the last steps begin", lambda: _can_request_finish(history))
    yield Finish()
    all_names = set(history.names)
    yield WaitUntil("all replicas have finished", lambda: set(history.final_entries) == all_names)


def _can_request_finish(history: RunHistory) -> bool:
    """Whether all ranks would stop at the same step if SIGUSR1 were sent now.

    Each rank stops at the next multiple of ``END_EVERY_STEPS``. A signal sent close to step 100, for example,
    could stop one rank at step 100 and another at step 150. Replicas of one rank need no such care, because
    their all-reduce shares the request to stop.
    """
    return history.ranks == 1 or history.step % END_EVERY_STEPS < END_EVERY_STEPS // 4


def _wait_for_steps(history: RunHistory, count: int) -> WaitUntil:
    target = history.step + count
    return WaitUntil(f"all replicas reach step {target}", lambda: history.step >= target)


def _wait_for_survivors(fault: Fault, incident: Incident) -> WaitUntil:
    alone = STEPS_WITHOUT_VICTIM[fault.kind]

    def predicate() -> bool:
        steps_without_victim = all(
            incident.steps_without_victim[survivor] >= alone for survivor in incident.survivors
        )
        return steps_without_victim and len(incident.notified_at) == len(incident.survivors)

    return WaitUntil(f"the survivors detect the failure of {fault.replica_id} and continue", predicate)


def _wait_for_victim_to_rejoin(fault: Fault, incident: Incident) -> WaitUntil:
    who = f"the new replica {fault.replica_id}" if fault.kind is Kind.KILL else f"replica {fault.replica_id}"
    return WaitUntil(f"{who} has healed", lambda: incident.healed_at is not None)
