"""Recognizes a node of one world that starts after its job has finished.

If no other node joins it, it leaves the job's outcome alone. If a scheduler has set the launch ID, it also
exits with 0. Without that ID, it may be the first node of another run, whose peers are missing.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from procguard.agent.group.launch_code import code_of
from procguard.agent.plan import JobPlan
from procguard.containment.parts import REPORT
from procguard.errors import UsageError
from procguard.report import store
from procguard.snapshots.storage.locations import locate, storage_at

RERUN_WAIT_S = 30
"""How long such a node waits for others, in case the whole job runs again under the same launch ID."""


@REPORT.function(otherwise=False)
def has_launch_finished(plan: JobPlan) -> bool:
    """Return whether the directory's last launch has finished with this command and launch ID."""
    if plan.checkpoint_dir and plan.min_nodes > 1:
        with suppress(OSError, UsageError):  # the rendezvous reports what is wrong with the directory
            _, record = store.newest_launch(storage_at(locate(plan.checkpoint_dir), store.RETRY_S))
            return record is not None and record.has_finished_with(code_of(plan, {}))
    return False


def with_short_wait(plan: JobPlan) -> JobPlan:
    try:
        wait_s = min(RERUN_WAIT_S, float(plan.rdzv_configs.get("join_timeout", RERUN_WAIT_S)))
    except ValueError:
        return plan  # the rendezvous rejects the value
    return replace(plan, rdzv_configs={**plan.rdzv_configs, "join_timeout": wait_s})
