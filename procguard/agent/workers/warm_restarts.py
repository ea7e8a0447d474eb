"""Collects the facts for ``WarmPolicy``, and applies its decisions to the standby."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from procguard.agent.plan import JobPlan
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.processes import WorkerStart
from procguard.agent.workers.standby import Standby
from procguard.agent.workers.warm_policy import Facts, WarmPolicy
from procguard.process.spawn import Forker, MainProcess
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.server.core import SnapshotServer


class WarmRestarts:
    """Use it only from the agent's thread."""

    def __init__(self, plan: JobPlan, standby: Standby, hook: WorkerHook, snapshots: SnapshotServer) -> None:
        self.policy, self.facts = WarmPolicy(plan), Facts()
        self._standby, self._hook, self._snapshots = standby, hook, snapshots

    def observe(self, *, has_stepped: bool, may_restart: bool, idle_s: float) -> None:
        policy, snapshots = self.policy, self._snapshots
        self.facts = Facts(
            has_stepped=has_stepped,
            has_begun_resume=snapshots.has_begun_resume,
            has_snapshot=policy.has_snapshot or (has_stepped and snapshots.has_saved(has_stepped=False)),
            may_restart=may_restart,
            idle_s=idle_s,
            spare_bytes=_spare_bytes(),
            next_buffer_bytes=snapshots.next_buffer_bytes,
            difference=self._hook.warm_difference(),
        )
        policy.observe(self.facts, time.monotonic())
        if self._standby.is_job_cold:
            policy.stay_cold()
        self._standby.duty = policy.duty

    @contextmanager
    def starting(self, starts: Sequence[WorkerStart], *, is_cold_retry: bool) -> Iterator[Forker | None]:
        """Yield a function that forks a worker, or None for a cold start."""
        policy, standby = self.policy, self._standby
        if is_cold_retry:
            policy.stay_cold()
        with standby.starting(starts, policy.obstacle, is_trial=policy.tries_attempts) as forker:
            first = starts[0].environment
            if forker and policy.tries_attempts and first["RANK"] == "0" and first["WORLD_SIZE"] != "1":
                yield partial(self._fork_with_store, forker, starts[0])
            else:
                yield forker
        policy.attempt_began(time.monotonic(), is_warm=standby.has_forked)
        standby.duty = policy.duty

    def _fork_with_store(self, forker: Forker, first: WorkerStart, *worker: Any) -> MainProcess | None:
        """The launcher can adopt a forked process only once it has begun to start workers."""
        self._hook.prepare_store(partial(self._standby.fork_store, first))
        return forker(*worker)


def _spare_bytes() -> int:
    try:
        return spare_bytes(0)
    except (OSError, KeyError):  # neither starts a standby nor releases one
        return 0
