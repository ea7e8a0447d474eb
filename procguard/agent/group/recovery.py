"""Collects this node's facts for the recovery policy, and applies its decisions to the snapshots.

While the workers run, ``GroupLoop`` has ``Recovery`` fill in an ``AttemptReport``, which the node takes to
the next rendezvous. The new round comes with the policy's ``Decision``, for example to pause, to resume from
older state, or to end the job. If the rendezvous makes none, the same policy (``lighthouse.recovery``) runs
here.
"""

from __future__ import annotations

import logging
import time
from math import inf

from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.plan import JobPlan
from procguard.client.rendezvous.rounds import Round
from procguard.lighthouse.recovery.limits import limit_on_failure, time_left_s
from procguard.lighthouse.recovery.nodes import Cluster
from procguard.lighthouse.recovery.policy import Attempt, decide
from procguard.process.oom import OomWatch
from procguard.report.console.launch import LaunchConsole, log_lines
from procguard.report.console.wording import event_line
from procguard.report.facts import Backoff
from procguard.snapshots.server.core import SnapshotServer
from procguard.wire.recovery_messages import AttemptReport, Decision
from procguard.wire.rendezvous_messages import COLD_RETRY

_log = logging.getLogger(__name__)

STEP_MAX = (1 << 63) - 1
OOM_DELAY_S = 15.0
"""A worker notices within this time that the OOM killer has taken a child, such as a loader's process."""
SAVE_POLL_S = 0.05
MIXED_START_S = 45.0
"""Workers of different releases can wait for each other indefinitely, so they get this long for a step."""
NO_BUFFERS = (
    "The job has given up its snapshot buffers after an OOM kill, so a failure goes back to the last "
    "checkpoint. Add host memory, lower snapshot_buffers, or lower --checkpoint-every."
)


class Recovery:
    """Follows the attempts of a job without replicas. Use it only from the agent's thread.

    The calls for one attempt are ``joined``, perhaps ``begin_pause``, ``workers_starting``, many times
    ``observe``, perhaps ``nan_found``, ``workers_stopping``, ``workers_stopped``, and ``final_report``.
    """

    def __init__(
        self, plan: JobPlan, hangs: SharedDetector, snapshots: SnapshotServer, console: LaunchConsole
    ) -> None:
        self.decision = Decision()
        self.counts_earlier_launches = True
        """Whether they add to the retry period. Edited code has to complete a step first."""
        self._limits = plan.restart_limits
        self._hangs = hangs
        self._snapshots = snapshots
        self._console = console
        self._oom = OomWatch()
        self._round: Round | None = None
        self._pause_ends_at = 0.0
        self._begin_attempt()

    def close(self) -> None:
        self._oom.close()

    def _begin_attempt(self) -> None:
        self._report = AttemptReport(self._limits)
        self._began_at = time.monotonic()
        self._first_step_at = inf
        self._loading_since = inf
        self._oom_kill_at = -inf

    # --- while the workers run ---

    def observe(self) -> None:
        """Record the workers' progress and any OOM kill. Call this before each event."""
        now = time.monotonic()
        report = self._report
        with self._hangs as detector:
            step = detector.last_step
            steps = detector.steps
            # A script that reports no steps can show progress by renewing a torchelastic watchdog timer.
            report = report._replace(has_timers=steps.has_timers, has_renewed_timer=steps.has_renewed_timer)
        if step is not None and step >= 0 and step != report.last_step:
            self._first_step_at = min(self._first_step_at, now)
            report = report._replace(last_step=min(step, STEP_MAX), trained_s=now - self._first_step_at)
        self._report = report
        if self._oom.has_risen():
            self._oom_kill_at = now

    def workers_stopping(self) -> None:
        """Blame the attempt's end on a lack of memory, if an OOM kill has just preceded it."""
        # The policy responds by freeing the snapshot buffers, which cannot help a job that has none.
        if time.monotonic() - self._oom_kill_at < OOM_DELAY_S and self._snapshots.is_in_use:
            self._report = self._report._replace(ran_out_of_memory=True)

    def nan_found(self) -> None:
        self._report = self._report._replace(has_nan=True)

    def workers_stopped(self) -> None:
        """Record whether the attempt has loaded a snapshot and then completed no step.

        After repeated failures of that kind, the policy *distrusts* the snapshot, and the workers load older
        state. Until it does, the snapshot stays trusted, so that the launcher can still write it to disk.
        """
        was_loaded_without_step = self._snapshots.set_trust(is_trusted=True)
        # The policy reads ``has_resumed`` only for an attempt without a step.
        has_resumed = was_loaded_without_step and self._snapshots.has_begun_resume
        self._report = self._report._replace(has_resumed=has_resumed)

    @property
    def reached_limit(self) -> str:
        """The option that would end the job if the workers failed now, or an empty string."""
        return limit_on_failure(self.decision, self._report, self._round.restart_count if self._round else 0)

    def check_mixed_versions(self) -> str:
        """Return an error if the workers seem stuck because their nodes run different ProcGuard versions.

        Call this regularly. The time for a first step counts from the first call after the workers' imports.
        """
        mismatch = self._round.release_mismatch if self._round else ""
        # ``has_request`` means that a worker has named its checkpoint directory, so its imports are done.
        if not (mismatch and self._snapshots.has_request) or self._report.last_step is not None:
            return ""
        self._loading_since = min(self._loading_since, time.monotonic())
        if time.monotonic() - self._loading_since < MIXED_START_S:
            return ""
        return f"the workers completed no step in {MIXED_START_S:.0f} s, and {mismatch}"

    # --- between attempts ---

    def final_report(self) -> AttemptReport:
        """Complete and return the report on the attempt that has ended."""
        self.observe()
        self._show(None)
        recorder = self._console.recorder
        # This has entries only if a repeated step made the weights NaN again: whether each rank's own
        # gradients were NaN.
        gradients = self._snapshots.nan_gradients.copy()
        self._report = self._report._replace(
            ran_s=time.monotonic() - self._began_at,
            earlier_launches_s=recorder.earlier_launches_s
            if recorder and self.counts_earlier_launches
            else 0.0,
            has_repeated_nan=bool(gradients),
            nan_rank=min((rank for rank, is_nan in gradients.items() if is_nan), default=None),
        )
        return self._report

    def joined(self, round_: Round) -> Decision:
        """Return the decision for a new round, and prepare the snapshots for it."""
        decision = round_.decision or self._decide_alone(round_)
        if round_.release_mismatch:
            log_lines([event_line(None, f"The nodes differ: {round_.release_mismatch}")])
        if decision.is_escalation:
            self._console.flush(has_error_report=False)
            log_lines([event_line(None, decision.reason)])
        elif self._round is not None:
            _log.info("%s", decision.reason)
        self._console.set_warning("buffers", NO_BUFFERS if decision.frees_memory else "")
        self._snapshots.begin_attempt(has_buffers=not decision.frees_memory, retries_nan=decision.retries_nan)
        self.decision = decision
        self._round = round_
        self._begin_attempt()
        return decision

    def _decide_alone(self, round_: Round) -> Decision:
        """Decide for a single node, or for a node whose lighthouse is of an earlier release."""
        if self._round is None:
            return Decision()
        attempt = Attempt(
            self.decision,
            {"": self._report},  # by node name, which does not matter for a single report
            self._round.restart_count,
            has_failed=round_.restart_count > self._round.restart_count,
            # This round repeats a failed warm restart with new processes.
            has_failed_warm=round_.purpose == COLD_RETRY,
            # Several nodes that each decide alone may disagree, which rules out some measures.
            is_decision_shared=len(round_.nodes) == 1,
        )
        return decide(attempt, Cluster()).decision

    def begin_pause(self, seconds: float) -> None:
        """Start the pause before a restart, and write the newest snapshot meanwhile."""
        self._pause_ends_at = time.monotonic() + seconds
        if seconds:
            now = time.time()
            self._show(Backoff(now + seconds, now + max(seconds, time_left_s(self.decision.history))))
        self._snapshots.save_between_attempts(frees_memory=self.decision.frees_memory)

    def pause_left_s(self) -> float:
        """Return the seconds until the next check, or 0 if the pause and its write have ended."""
        return max(self._pause_ends_at - time.monotonic(), SAVE_POLL_S if self._snapshots.is_saving else 0.0)

    def workers_starting(self) -> None:
        """Make the workers skip a snapshot that has led to no step, if the policy has chosen older state."""
        self._snapshots.set_trust(is_trusted=not self.decision.uses_older_state)
        self._show(None)

    def _show(self, backoff: Backoff | None) -> None:
        if self._console.recorder is not None:
            self._console.recorder.set_facts(backoff=backoff)
