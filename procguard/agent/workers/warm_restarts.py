"""Collects the facts for ``WarmPolicy``, and applies its decisions to the standby.

The *standby* is a process that imports the script's packages in advance, so that a restart can fork its
workers from it. The policy decides when the standby may use memory and CPU time, and when a start must be
cold.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from procguard.agent.plan import JobPlan
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.processes import WorkerStart
from procguard.agent.workers.standby import Standby
from procguard.agent.workers.warm_policy import Facts, WarmPolicy
from procguard.containment.parts import STANDBY
from procguard.process.spawn import Forker, MainProcess
from procguard.snapshots.memory import spare_bytes
from procguard.snapshots.server.core import SnapshotServer
from procguard.wire.recovery_messages import Decision


class WarmRestarts:
    """The agent's interface to warm restarts. Use it only from the agent's thread."""

    def __init__(self, plan: JobPlan, standby: Standby, hook: WorkerHook, snapshots: SnapshotServer) -> None:
        self.policy = WarmPolicy(plan)
        self.facts = Facts()
        self._standby = standby
        self._hook = hook
        self._snapshots = snapshots
        self._has_remarked = False

    def observe(self, *, has_stepped: bool, may_restart: bool) -> None:
        """Update the policy's facts, and the standby's *duty*: to import, pause, or free its memory."""
        policy = self.policy
        snapshots = self._snapshots
        self.facts = Facts(
            has_stepped=has_stepped,
            # After a step, look for an actual snapshot. Passing True would make ``has_saved`` take the step
            # itself as evidence of saved state.
            has_snapshot=policy.has_snapshot or (has_stepped and snapshots.has_saved(has_stepped=False)),
            may_restart=may_restart,
            spare_bytes=_spare_bytes(),
            next_buffer_bytes=snapshots.next_buffer_bytes,
            difference=self._hook.warm_difference(),  # between forked workers and new processes
        )
        policy.observe(self.facts)
        self._standby.duty = policy.duty
        if has_stepped:
            self._standby.step_ended()

    def take_remark(self) -> str:
        """Return the explanation of a slow restart, at most once."""
        remark = "" if self._has_remarked else self._standby.remark
        self._has_remarked |= bool(remark)
        return remark

    @contextmanager
    def starting(self, starts: Sequence[WorkerStart], decision: Decision) -> Iterator[Forker | None]:
        """Yield a function that forks a worker, or None for a cold start.

        ``decision`` comes from the recovery policy. If it rules out a warm start, ``obstacle`` says why.
        """
        policy = self.policy
        standby = self._standby
        policy.decision = decision
        retries_cold = policy.tries_attempts
        with standby.starting(starts, policy.obstacle, is_trial=retries_cold) as forker:
            # The node of rank 0 hosts the store, whose process would otherwise import torch while all ranks
            # wait. It is forked only if a failure before the first step is retried with new processes.
            first = starts[0].environment
            if forker and retries_cold and first.get("RANK") == "0" and first["WORLD_SIZE"] != "1":
                yield partial(self._fork_with_store, forker, starts[0])
            else:
                yield forker
        policy.attempt_began(is_warm=standby.has_forked)
        standby.duty = policy.duty

    def _fork_with_store(self, forker: Forker, first: WorkerStart, *worker: Any) -> MainProcess | None:
        """Fork the process that hosts the ``TCPStore``, unless it exists, and then a worker.

        This cannot happen earlier, in ``starting``: the launcher can adopt a forked process only once it has
        begun to start workers.
        """
        STANDBY.call(self._hook.prepare_store, partial(self._standby.fork_store, first))
        return forker(*worker)


def _spare_bytes() -> int:
    try:
        return spare_bytes(0)
    except (OSError, KeyError):  # neither starts a standby nor releases one
        return 0
