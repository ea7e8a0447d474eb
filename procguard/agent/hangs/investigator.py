"""Decides when the agent collects evidence for a diagnosis. Slow operations run on a separate thread.

A *round* is one run of the workers, from their start until they exit or are restarted.

``check`` gets up to two kinds of alert from the hang detector. An *early* alert precedes the timeout, and
only captures stacks. A later alert leads to a ``Stall``, or to a warning if it has a ``no_restart_reason``.
Between alerts, the *positions* of idle workers show whether their stacks still move. Each round has a
``Collector``, which holds its evidence.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

from procguard.agent.hangs.collector import OTHER_NODES_TIMEOUT_S, PROBES_MAX, Collector, ExchangeFn
from procguard.agent.hangs.deadlocks import Deadlock
from procguard.agent.hangs.detector import ProgressAlert
from procguard.agent.hangs.evidence import BrokenLinks, RankState
from procguard.agent.hangs.liveness import Hang, SharedDetector, stacks_of, stacks_without_signal
from procguard.agent.hangs.positions import positions
from procguard.agent.hangs.wording import grouped_stacks
from procguard.agent.spec import Diagnosis, ProcessFailure, Worker
from procguard.agent.workers.hook import WorkerHook
from procguard.client.rendezvous.rounds import Round
from procguard.containment.parts import DIAGNOSIS, HANG_DETECTION
from procguard.system.logs import once_per_console
from procguard.system.threads import JobThread
from procguard.wire.rendezvous_messages import CancelKind, FailureOrigin

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)

CLOSE_TIMEOUT_S = 1.0


class Stall(NamedTuple):
    """A request to restart the workers, because the round has timed out or is in a deadlock."""

    round: Round
    why: str
    diagnosis: Diagnosis
    deadlock: Deadlock | None = None


@DIAGNOSIS.methods
class Investigator:
    """Collects and logs the diagnosis of each round. Use it only from the agent's thread.

    Args:
        hook: Gives access to the collectives, stacks and exceptions that the workers report.
        hangs: Decides when the workers are hung.
        exchange_values: Exchanges evidence with the other nodes. If None, a diagnosis covers only this node.
        post: Passes an event to the agent's thread.
        record: Writes an entry to the event log, given its name and fields.
    """

    previous_summary = ""
    """The cause of the previous round's failure, once it is known."""

    @HANG_DETECTION.function(even_if_off=True)
    def __init__(
        self,
        hook: WorkerHook,
        hangs: SharedDetector,
        exchange_values: ExchangeFn | None,
        host: str,
        post: Callable[[Hang | Stall | Diagnosis], None],
        record: Callable[..., None],
    ) -> None:
        self._hook = hook
        self._hangs = hangs
        self._exchange_values = exchange_values
        self._host = host
        self._post = post
        self._record = record
        self._collector: Collector | None = None
        self._has_failed = False
        self._stall_diagnosis: Future[None] | None = None
        self._previous_cause: Future[None] | None = None
        self._was_unexplained = False
        self._sampling: Future[None] | None = None
        self._thread = JobThread("procguard-diagnosis")
        self._is_closed = False

    @HANG_DETECTION.function(even_if_off=True)
    def begin_round(self, round_: Round, workers: Sequence[Worker]) -> None:
        """Start collecting evidence for a new round. If the previous round failed, log the cause."""
        previous = self._collector
        self._previous_cause = None
        self.previous_summary = ""
        # A higher restart count means that the previous round failed, possibly only on another node.
        if previous and (self._has_failed or round_.restart_count > previous.round.restart_count):
            self._previous_cause = self._thread.submit(lambda: self._log_cause(previous))
        self._collector = Collector(self._hook, self._exchange_values, round_, workers, self._host)
        self._has_failed = False
        self._thread.call(self._collector.publish_states)

    @HANG_DETECTION.function()
    def check(self, pids: Mapping[int, int]) -> None:
        """Check for a stall. Call it regularly while the round is active."""
        collector = self._collector
        if collector is None or (self._stall_diagnosis and not self._stall_diagnosis.done()):
            return
        is_sampling = self._sampling is not None and not self._sampling.done()
        with self._hangs as detector:
            had_alert = detector.has_active_alert
            is_on = self._hook.diagnosis_enabled or detector.is_enforced
            alert = detector.check(self._hook.is_running_in) if is_on else None
            wants_sample = not (alert or is_sampling) and detector.wants_positions()
        # Progress has resumed, so withdraw the stall's evidence from the other nodes.
        if not had_alert and collector.discard_captured():
            self._thread.call(collector.publish_states)
        if alert:
            self._stall_diagnosis = self._thread.submit(partial(self._diagnose_stall, collector, alert, pids))
        elif wants_sample:
            self._sampling = self._thread.submit(partial(self._sample, pids))

    def record_broken_links(self, diagnosis: Diagnosis) -> None:
        """Make this the round's diagnosis on all nodes."""
        if self._collector:
            self._collector.broken_links = BrokenLinks(diagnosis.summary, diagnosis.hosts)

    def capture_before_stop(self, pids: Mapping[int, int], kind: CancelKind) -> None:
        """Capture the workers' states if they are about to be terminated because a worker on any node failed.

        If a worker died of SIGKILL, the surviving workers are not queried, because that would delay the
        restart.
        """
        if self._collector and kind.is_worker_failure:
            is_stalled = kind is CancelKind.WORKERS_HUNG
            if is_stalled and self._hangs.is_enforced and not self._has_failed:
                self._dump_workers_without_hook(pids)
            self._has_failed = True
            self._collector.capture_before_stop(
                {} if kind is CancelKind.WORKER_KILLED else pids, is_stalled=is_stalled
            )
            self._thread.call(self._collector.publish_states)

    def request_stacks(self, pids: Mapping[int, int]) -> None:
        """Have the agent save the stacks of workers that continue to run."""
        if collector := self._collector:
            self._thread.call(lambda: self._post_stacks(collector.query(pids, dump_busy_stacks=False), pids))

    def record_exits(self, failures: Mapping[int, ProcessFailure], succeeded: frozenset[int]) -> None:
        if self._collector:
            self._collector.record_exits(failures, succeeded)
            self._thread.call(self._collector.publish_states)

    @property
    @DIAGNOSIS.function(otherwise=frozenset())
    def secondary_ranks(self) -> set[int]:
        """This node's ranks that have only lost their connection to a peer. Valid after ``record_exits``."""
        return self._collector.secondary_ranks if self._collector else set()

    @property
    @DIAGNOSIS.function(otherwise=frozenset())
    def internal_ranks(self) -> set[int]:
        """This node's ranks that have failed in ProcGuard's own code. Valid after ``record_exits``."""
        return self._collector.internal_ranks if self._collector else set()

    @DIAGNOSIS.function(otherwise=False)
    def lacks_culprit(self) -> bool:
        """Return whether neither of the last two rounds blames a rank. Thread-safe between rounds.

        Repeated failures without a culprit suggest a bad link, so ``NodeChecks`` then tests the network.
        """
        earlier = self._previous_cause
        collector = self._collector
        if not (earlier and collector and futures.wait([earlier], OTHER_NODES_TIMEOUT_S).done):
            return False
        if not self._was_unexplained:
            return False
        return not collector.diagnose(should_stop_waiting=lambda: self._is_closed).culprits

    def failure_origin(self) -> FailureOrigin | None:
        """Return where the last round's failure began, if that is known yet. Thread-safe between rounds."""
        return self._collector.failure_origin() if self._collector and self._has_failed else None

    @DIAGNOSIS.function(otherwise=Diagnosis())
    def conclude(self, *, wait: bool) -> Diagnosis:
        """Diagnose the last round. With ``wait``, give the other nodes time to send their final evidence."""
        if self._collector is None:
            return Diagnosis()
        have_workers_ended_round = self._has_failed or self._collector.has_succeeded
        return self._record_unless_crash(self._collector.diagnose(wait=wait and have_workers_ended_round))

    def close(self) -> None:
        self._is_closed = True
        self._thread.close(CLOSE_TIMEOUT_S)

    @HANG_DETECTION.function()
    def _sample(self, pids: Mapping[int, int]) -> None:
        with self._hangs as detector:
            is_on_trial = detector.is_on_trial
        # A polling loop normally counts as movement. But a worker that was forked from the standby, and has
        # completed no step (``is_on_trial``), may poll for something that the fork has lost. Restarting it
        # in a new process loses no step, so ignore its wakeups.
        found = positions(self._hook, pids, counts_wakeups=not is_on_trial)
        with self._hangs as detector:
            detector.on_positions(found)

    @HANG_DETECTION.function()
    def _diagnose_stall(self, collector: Collector, alert: ProgressAlert, pids: Mapping[int, int]) -> None:
        will_restart = not (alert.is_early or alert.no_restart_reason)
        # The signal for a stack dump can crash a busy worker, so risk that only if a restart follows anyway.
        states = collector.capture(pids, dump_busy_stacks=will_restart)
        collector.publish_states()
        has_progress_timeout = self._hangs.is_enforced
        if alert.is_early and alert.expects_progress and has_progress_timeout:
            # Another node's timeout may expire first, and end these workers.
            self._post_stacks(states, pids)
        if alert.is_early or not pids:
            return
        diagnosis = collector.diagnose(
            should_stop_waiting=lambda: self._is_closed or collector is not self._collector
        )
        if will_restart:
            self._post(Stall(collector.round, f"hung: {alert.why}", diagnosis))
            return
        is_waiting = any(state.is_waiting for state in states.values())
        # Without ``expects_progress``, the script may simply have no steps or collectives.
        if alert.expects_progress or has_progress_timeout or is_waiting:
            self._warn(alert, diagnosis)

    @DIAGNOSIS.function()
    def _post_stacks(self, states: Mapping[int, RankState], pids: Mapping[int, int]) -> None:
        for local_rank, pid in pids.items():
            stacks = f"{grouped_stacks([states[local_rank]])}\n\n{stacks_without_signal(pid)}".lstrip()
            self._post(Hang(pid, "", stacks=stacks, is_report_only=True))

    @DIAGNOSIS.function()
    def _dump_workers_without_hook(self, pids: Mapping[int, int]) -> None:
        """Signal the workers for their stacks, which is safe only because they are about to be terminated."""
        hook = self._hook
        unseen = [
            pid for rank, pid in pids.items() if not (hook.diagnosis_enabled and hook.sockets_by_pid(rank))
        ]
        with futures.ThreadPoolExecutor(PROBES_MAX, "procguard-probe") as pool:
            for pid, stacks in zip(unseen, pool.map(stacks_of, unseen), strict=True):
                self._post(Hang(pid, "", stacks=stacks, is_report_only=True))

    @DIAGNOSIS.function(even_if_off=True)
    def _warn(self, alert: ProgressAlert, diagnosis: Diagnosis) -> None:
        cause = f": {diagnosis.summary}" if diagnosis.summary else ""
        plan = f"Not restarting, because {alert.no_restart_reason}"
        if alert.activity is not None:
            plan = (
                f"Not restarting while {alert.activity.value}; --progress-timeout restarts busy workers "
                "too. Wrap long operations in pause_progress()"
            )
        elif alert.restart_in_s is not None:
            plan = (
                f"Restarting from the last snapshot in {alert.restart_in_s:.0f} s, unless the workers' "
                "stacks move; --progress-timeout or PROCGUARD_TIMEOUT_SEC shortens the wait. "
                "Wrap long operations in pause_progress()"
            )
        text = f"Possible hang ({alert.why}){cause}. {plan}."
        _log.warning("%s", f"{text}\n{diagnosis.details}".rstrip())
        self._record_unless_crash(diagnosis)

    @DIAGNOSIS.function()
    def _log_cause(self, collector: Collector) -> None:
        diagnosis = collector.diagnose(should_stop_waiting=lambda: self._is_closed)
        if diagnosis.summary:
            self._write(diagnosis, collector)
        self._post(diagnosis)
        self.previous_summary = diagnosis.summary
        self._was_unexplained = not (diagnosis.culprits or diagnosis.hosts)

    def _record_unless_crash(self, diagnosis: Diagnosis) -> Diagnosis:
        # A worker crash is already recorded in its own event and error file.
        if diagnosis.summary and not diagnosis.is_failure:
            self._write(diagnosis, self._collector)
        return diagnosis

    def _write(self, diagnosis: Diagnosis, collector: Collector | None) -> None:
        fields = {"summary": diagnosis.summary, "ranks": diagnosis.culprits, "details": diagnosis.details}
        self._record("diagnosis", attempt=collector.round.restart_count if collector else 0, **fields)
