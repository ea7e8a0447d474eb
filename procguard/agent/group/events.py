"""Tells the console and the report what happens to a group's workers."""

from __future__ import annotations

import os
from collections.abc import Sequence
from signal import SIGABRT, SIGTERM

from procguard.agent.group.machine import RoundCanceled
from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.plan import UNLIMITED_RESTARTS
from procguard.agent.spec import Diagnosis, ProcessFailure
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.results import RoundState, root_cause
from procguard.client.rendezvous.rounds import Round
from procguard.errors import ReplicaGroupLost
from procguard.report.console.events import Diagnosed, Interrupted, Lost, Raised, Started, Stepped
from procguard.report.console.launch import LaunchConsole, log_lines
from procguard.report.console.wording import Line, counted, event_line, on_hosts, predicate
from procguard.snapshots.server.messages import NAN_CAUSE
from procguard.system.proc import process_name
from procguard.system.signals import PREEMPTION_SIGNALS
from procguard.wire.rendezvous_messages import CancelKind


class EventReporter:
    """Reports at most one interruption per attempt. Use it only from the agent's thread."""

    def __init__(
        self, console: LaunchConsole, state: RoundState, hangs: SharedDetector, hook: WorkerHook
    ) -> None:
        self._console, self._state, self._hangs, self._hook = console, state, hangs, hook
        self._is_interrupted = False
        self._exit_summary = ""
        """The diagnosis that would add nothing to the last failure's exit status."""
        self._unreported: dict[str, str] = {}
        """The host of each node of the attempt that no event has named, by node name."""
        self._failure: Interrupted | None = None
        """The attempt's interruption, unless nodes may have left on request."""
        self._cancellation: RoundCanceled | None = None
        self._has_cause = self._has_lost_node = False
        self._last_action = 0

    def poll(self) -> None:
        for fields in self._hook.take_errors():
            # A rank raises ReplicaGroupLost because another rank has failed, which is the event to report.
            if (error := Raised(*fields)).kind != ReplicaGroupLost.__name__:
                self._console.add(error)
        with self._hangs as detector:
            step, idle_s = None if self._is_interrupted else detector.last_step, detector.idle_s
        self._console.add(None if step is None else Stepped(step, idle_s))

    def joined(self, round_: Round) -> None:
        """Report what was done about faulty and drained nodes, even if the workers do not start again."""
        for name in round_.excluded:
            self._unreported.pop(name, None)
        if texts := [text for number, text in round_.actions if number > self._last_action]:
            self._last_action = round_.actions[-1][0]
            log_lines(event_line(None, text) for text in texts)
            self._console.set_warning("nodes", ". ".join(text for _, text in round_.actions))

    def starting(self) -> None:
        round_ = self._state.round
        if not self._state.was_spare:  # a spare has missed the attempts in between
            for name in sorted(self._unreported.keys() - {node.name for node in round_.nodes}):
                self._report_loss(name, f"{name} was lost: it did not rejoin the job")
        self._is_interrupted, self._unreported = False, self._hosts()
        self._failure = self._cancellation = None
        hosts, limit = list(self._hosts().values()), self._state.group.spec.max_restarts
        allowed = None if limit == UNLIMITED_RESTARTS else limit
        self._console.add(
            Started(round_.number - 1, round_.restart_count, allowed, hosts, self._state.was_spare)
        )

    def running(self) -> None:
        state = self._state
        own, total = len(state.group.workers), sum(node.local_world_size for node in state.round.nodes)
        workers = counted(own, "worker") if own == total else f"{own} of {total} workers"
        self._console.open(
            f"Running {state.group.spec.get_entrypoint_name()} with {workers} on {state.hostname}"
        )

    def hung(
        self, text: str, details: str, culprits: Sequence[int], *, deadlock_hosts: Sequence[str] | None = None
    ) -> None:
        """A certain deadlock is reported before any timeout, and can have hosts but no rank to blame."""
        by_name = self._hosts()
        by_rank = [
            by_name[node.name] for node in self._state.round.nodes for _ in range(node.local_world_size)
        ]
        hosts = sorted(
            {host for rank, host in enumerate(by_rank) if rank in culprits} or deadlock_hosts or ()
        )
        with self._hangs as detector:
            idle_s = detector.overdue_s if deadlock_hosts is None else detector.idle_s
        self._interrupt(Interrupted(text, None, hosts, is_hang=True, details=details, undetected_s=idle_s))
        self._note_culprits(culprits)

    def canceled(self, event: RoundCanceled) -> None:
        """Report that another node has ended the attempt."""
        if (start := event.why.find(NAN_CAUSE)) >= 0:  # the node that saw it first is no culprit
            self._interrupt(Interrupted(event.why[start:], None, []))
            return
        host, kind = self._hosts().get(event.node), event.kind
        why = event.why.replace(event.node, host) if host else event.why
        if not self._is_interrupted:
            self._unreported.pop(event.node, None)
        self._interrupt(
            Interrupted(
                f"the launcher on {host} stopped" if host and kind is CancelKind.NODE_LEFT else why,
                None,
                [host] if host else [],
                is_failure=kind not in (CancelKind.OTHER, CancelKind.NODE_LEFT),
                awaits_diagnosis=kind.is_worker_failure,
                was_terminated=kind is CancelKind.WORKER_TERMINATED,
            )
        )

    def note_cancellation(self, event: RoundCanceled) -> None:
        """Call this for every cancellation, because this node's workers may have failed before it."""
        self._cancellation = event
        if event.kind is CancelKind.NODE_LOST:
            self._report_loss(event.node, event.why)
        else:  # if that node does not rejoin, it has left or its workers have failed
            self._unreported.pop(event.node, None)

    def failed(self) -> None:
        """Report the first failure among this node's workers, which have all exited."""
        if self._is_interrupted or not (failures := list(self._state.failures().values())):
            return
        first = root_cause(failures)
        what = f"raised {first.message.splitlines()[0]}" if first.message else predicate(first.text)
        text = f"{on_hosts(f'rank {first.rank}', [first.hostname])} {what}"
        was_terminated = -first.exitcode in (SIGTERM, *PREEMPTION_SIGNALS) and not first.ended_by_agent
        self._interrupt(
            Interrupted(text, None, [first.hostname], awaits_diagnosis=True, was_terminated=was_terminated)
        )
        self._exit_summary = f"rank {first.rank} on {first.hostname} failed: {first.text}"
        if self._console.errors.has_printed(first.message):  # which replaces the list of all failures
            log_lines(_crash_lines(failures))
        if self._cancellation is not None:
            self.note_cancellation(self._cancellation)

    def diagnosed(self, diagnosis: Diagnosis, *, is_final: bool = False) -> None:
        if self._has_lost_node and not diagnosis.culprits:  # it describes only the effects of the loss
            return
        if is_final or not self._is_interrupted:  # otherwise, the next attempt has failed in the meantime
            is_known = diagnosis.summary == self._exit_summary
            self._console.add(Diagnosed("" if is_known else diagnosis.summary, diagnosis.hosts))

    def end(self, *, has_error_report: bool) -> None:
        self.poll()
        self._console.flush(has_error_report=has_error_report)

    def _interrupt(self, event: Interrupted) -> None:
        if not self._is_interrupted:
            self.poll()
            self._is_interrupted, self._exit_summary = True, ""
            event = event._replace(step=self._hangs.last_step)
            self._failure = event if event.is_failure and not event.was_terminated else None
            self._has_cause, self._has_lost_node = not (event.awaits_diagnosis or event.is_hang), False
            self._console.add(event)

    def _note_culprits(self, ranks: Sequence[int]) -> None:
        """A node that does not rejoin after its own failure is not a further failure."""
        self._has_cause |= bool(ranks)
        for name in [name for name in self._unreported if {*ranks} & {*self._state.round.ranks_on(name)}]:
            del self._unreported[name]

    def _report_loss(self, name: str, why: str) -> None:
        if self._failure is None or name not in self._unreported:
            return
        host = self._unreported.pop(name)
        self._console.add(Lost(why.replace(name, host), self._failure.step, host, not self._has_cause))
        self._has_cause, self._has_lost_node, self._exit_summary = True, True, ""

    def _hosts(self) -> dict[str, str]:
        """Return the host of each node by its name, which is a ``process_name`` in ProcGuard's rendezvous."""
        round_, own = self._state.round, process_name(os.getpid())
        has_suffixes = round_.nodes[round_.group_rank].name == own
        suffixes = own.removeprefix(self._state.hostname).count("-") if has_suffixes else 0
        return {node.name: node.name.rsplit("-", suffixes)[0] for node in round_.nodes}


def _crash_lines(failures: Sequence[ProcessFailure]) -> list[Line]:
    """Name the ranks that died without a message. Gloo and NCCL abort a rank that has only lost a peer."""
    return [
        event_line(None, f"In addition, rank {each.rank} ({each.hostname}) {predicate(each.text)}")
        for each in failures
        if each.exitcode < 0 and not (each.exitcode == -SIGABRT or each.message or each.ended_by_agent)
    ]
