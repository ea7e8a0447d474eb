"""Folds a launch's events into its record, and computes what each incident has cost. Does no I/O.

Start with ``events``, which passes each event to ``interruptions``, ``membership``, ``causes`` or ``pauses``.
``pauses`` defines lost time, and ``incidents`` keeps the list that all of them change.
"""

from __future__ import annotations

from procguard.report.accounting.causes import NOTE_ERROR_S
from procguard.report.accounting.events import Entry, apply, closed
from procguard.report.accounting.incidents import awaits_origin, count_failure, retract_failure
from procguard.report.accounting.interruptions import LOST_UNSEEN, NODE_LOST
from procguard.report.accounting.pauses import OUTAGE_S_MIN, STOP_SPREAD_S, TIMED_STEPS_MAX, roll_back

__all__ = [
    "LOST_UNSEEN",
    "NODE_LOST",
    "NOTE_ERROR_S",
    "OUTAGE_S_MIN",
    "STOP_SPREAD_S",
    "TIMED_STEPS_MAX",
    "Entry",
    "apply",
    "awaits_origin",
    "closed",
    "count_failure",
    "retract_failure",
    "roll_back",
]
