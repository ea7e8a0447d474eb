"""Reports to the console and the job's report what happens to a group's workers.

One fault has many symptoms, which arrive in any order, and the user should see one incident with the right
culprit. Suppose that node B loses power. On node A, ``GroupLoop`` and ``WorkerMonitor`` call:

1. ``starting`` and ``running`` as the *attempt*, one run of the workers, begins.
2. ``exited`` and then ``failed``, because A's ranks have raised in a collective. The first symptom becomes
   the attempt's *interruption*, and later ones are dropped. Its cause is still provisional.
3. ``note_cancellation``, because the rendezvous has lost B. B is now reported as the interruption's cause.
   Had the cause been certain, B's loss would be a second failure (see ``_Interruption``).
4. ``joined`` and ``starting`` for the next attempt, which reports any other node that has not returned.
5. ``diagnosed``, once the root cause analysis has finished.

If the rendezvous notices the loss first, ``canceled`` takes the place of ``failed``. The run closes with
``end``, ``concluded`` and ``snapshots_closed``.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from signal import SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGKILL, SIGSEGV, SIGTERM
from zlib import crc32

from procguard.agent.group.messages import Outcome, OutcomeKind, RoundCanceled
from procguard.agent.hangs.liveness import SharedDetector
from procguard.agent.plan import UNLIMITED_RESTARTS
from procguard.agent.spec import Diagnosis, ProcessFailure
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.results import RoundState, exit_code_of, root_cause
from procguard.client.rendezvous.rounds import Round
from procguard.containment.error_log import HEADLINE
from procguard.containment.parts import REPORT
from procguard.errors import ReplicaGroupLost
from procguard.exit_codes import DO_NOT_RETRY, DONE, FAILED, STOPPED
from procguard.process.exits import Exit
from procguard.report.console.events import Diagnosed, Interrupted, Lost, Raised, Started, Stepped
from procguard.report.console.launch import LaunchConsole, log_lines
from procguard.report.console.wording import Line, counted, event_line, on_hosts, predicate
from procguard.system.proc import process_name
from procguard.system.signals import PREEMPTION_SIGNALS
from procguard.wire.rendezvous_messages import CancelKind

CRASH_SIGNALS = (SIGKILL, SIGSEGV, SIGBUS, SIGILL, SIGFPE)
"""Neither a stop request nor the loss of a peer makes a rank die of these."""


@dataclass(kw_only=True)
class _Interruption:
    """What is known about the cause of the latest interruption.

    =========================================================== ===========
    Evidence                                                    Cause
    =========================================================== ===========
    A worker has raised or exited, or a hang has no culprit     provisional
    A worker has died of a crash signal, or a hang has culprits certain
    A node was lost or has left, or the weights are NaN         certain
    All nodes have returned for the next round                  certain
    =========================================================== ===========
    """

    failure: Interrupted | None = None
    """The event, if it is a failure. SIGTERM is not, because nodes may then have left on request."""
    is_cause_certain: bool = False
    has_lost_node: bool = False
    exit_summary: str = ""
    """The diagnosis that would only repeat the failed worker's exit status."""

    def add_loss(self, text: str, host: str) -> Lost:
        """Return the event for a lost node, which replaces a provisional cause."""
        return self._add(text, host, is_cause=self.failure is not None and not self.is_cause_certain)

    def add_isolation(self, host: str, peer: str = "") -> Lost:
        """Return the event for a network failure, which also replaces the blame on nodes that seemed lost."""
        failure = self.failure
        text = f"{host} and {peer} lost contact" if peer else f"{host} was cut off from all other nodes"
        is_cause = bool(failure and (failure.is_node_lost or self.has_lost_node or not self.is_cause_certain))
        return self._add(text, host, peer, is_cause=is_cause)

    def _add(self, text: str, host: str, peer: str = "", *, is_cause: bool) -> Lost:
        self.is_cause_certain = True
        self.has_lost_node = True
        self.exit_summary = ""
        return Lost(text, self.failure.step if self.failure else None, host, is_cause, peer)


@REPORT.methods
class EventReporter:
    """Reports at most one interruption per attempt. Use it only from the agent's thread."""

    def __init__(
        self, console: LaunchConsole, state: RoundState, hangs: SharedDetector, hook: WorkerHook
    ) -> None:
        self._console = console
        self._state = state
        self._hangs = hangs
        self._hook = hook
        self._has_attempt_ended = False
        self._interruption = _Interruption()
        self._members: dict[str, str] = {}
        """The host of each node of the attempt, by node name."""
        self._unreported: dict[str, str] = {}
        """The members whose absence would be news. A node is removed once an event has named it."""
        self._cancellation: RoundCanceled | None = None
        self._last_action = 0
        """The number of the last entry of ``Round.actions`` that was printed."""
        self._straggled_s = 0.0
        self._local_failure = ""
        """The attempt's first failure that has certainly begun on this node."""

    def poll(self) -> None:
        """Pass the workers' new errors and their latest step to the console."""
        for fields in self._hook.take_errors():
            # A rank raises ReplicaGroupLost because another rank has failed, which is the event to report.
            if (error := Raised(*fields)).kind != ReplicaGroupLost.__name__:
                self._console.add(error)
        with self._hangs as detector:
            step = None if self._has_attempt_ended else detector.last_step
            idle_s = detector.idle_s
            first_step = detector.steps.first
        self._console.add(None if step is None else Stepped(step, idle_s, first_step))

    def straggled(self, summary: str, lost_s: float) -> None:
        """Report slow ranks. ``lost_s`` is the total time that this node has seen them cost."""
        self._console.set_warning("stragglers", summary)
        if self._console.recorder is not None and lost_s > self._straggled_s:
            self._console.recorder.slowed(lost_s - self._straggled_s)
            self._straggled_s = lost_s

    def joined(self, round_: Round) -> None:
        """Report what was done about faulty and drained nodes, even if the workers do not start again."""
        for name in round_.excluded:
            self._unreported.pop(name, None)
        if texts := [text for number, text in round_.actions if number > self._last_action]:
            self._last_action, _ = round_.actions[-1]
            log_lines(event_line(None, text) for text in texts)
            self._console.set_warning("nodes", ". ".join(text for _, text in round_.actions))

    def starting(self) -> None:
        """Report the nodes that have not returned from the last attempt, and the start of the next one."""
        round_ = self._state.round
        if not self._state.was_spare:  # a spare has missed the attempts in between
            self._report_absences(round_)
        self._show_witnessed()
        self._has_attempt_ended = False
        self._members = self._hosts()
        self._unreported = self._hosts()
        self._interruption.failure = None
        self._cancellation = None
        hosts = list(self._hosts().values())
        limit = self._state.group.spec.max_restarts
        allowed = None if limit == UNLIMITED_RESTARTS else limit
        # All nodes compute the same tag, which tells this attempt from those of other launches.
        tag = f"{crc32(ascii((round_.nodes, round_.master_port)).encode()):08x}-"
        self._console.add(
            Started(
                attempt=round_.number - 1,
                restarts=round_.restart_count,
                max_restarts=allowed,
                hosts=hosts,
                was_spare=self._state.was_spare,
                tag=tag,
                has_former_spare=round_.has_former_spare,
            )
        )

    @REPORT.function(even_if_off=True)
    def running(self) -> None:
        """Print the launch's first line, now that a worker is running."""
        state = self._state
        own = len(state.group.workers)
        total = sum(node.local_world_size for node in state.round.nodes)
        workers = counted(own, "worker") if own == total else f"{own} of {total} workers"
        self._console.open(
            f"Running {state.group.spec.get_entrypoint_name()} with {workers} on {state.hostname}"
        )

    def hung(
        self, text: str, details: str, culprits: Sequence[int], *, deadlock_hosts: Sequence[str] | None = None
    ) -> None:
        """Report a hang, and blame the hosts of the global ranks in ``culprits``.

        A certain deadlock is reported before any timeout, and can have hosts but no rank to blame.
        """
        by_name = self._hosts()
        by_rank = [
            by_name[node.name] for node in self._state.round.nodes for _ in range(node.local_world_size)
        ]
        hosts = sorted(
            {host for rank, host in enumerate(by_rank) if rank in culprits} or deadlock_hosts or ()
        )
        idle_s = self._hung_s(is_deadlock=deadlock_hosts is not None)
        self._interrupt(Interrupted(text, None, hosts, is_hang=True, details=details, undetected_s=idle_s))
        self._note_culprits(culprits)

    def canceled(self, event: RoundCanceled) -> None:
        """Report a cancellation that is the first sign of trouble on this node, as the interruption."""
        if event.shared_cause:  # such as NaN weights: the node that saw them first is not the culprit
            self._interrupt(Interrupted(event.shared_cause, None, []))
            return
        if event.is_cold_retry:
            # A failed warm restart is repeated with new processes. The fork may be at fault, so blame this
            # host only on evidence such as a SIGKILL.
            hosts = [self._state.hostname] if self._local_failure else []
            self._interrupt(Interrupted(event.why, None, hosts, is_failure=bool(hosts), is_cold_retry=True))
            return
        host = self._hosts().get(event.node)
        kind = event.kind
        if host and kind is CancelKind.NODE_LOST and self._has_departed(host):
            kind = CancelKind.NODE_LEFT
        why = event.why.replace(event.node, host) if host else event.why
        if self._has_attempt_ended:
            return
        self._unreported.pop(event.node, None)
        self._interrupt(
            Interrupted(
                f"the launcher on {host} stopped" if host and kind is CancelKind.NODE_LEFT else why,
                None,
                [host] if host else [],
                is_failure=kind not in (CancelKind.OTHER, CancelKind.NODE_LEFT),
                awaits_diagnosis=kind.is_worker_failure,
                was_terminated=kind is CancelKind.WORKER_TERMINATED,
                undetected_s=self._hung_s() if kind is CancelKind.WORKERS_HUNG else 0.0,
                is_node_lost=kind is CancelKind.NODE_LOST,
            )
        )
        self._interruption.is_cause_certain |= kind is CancelKind.WORKER_KILLED

    def paused(self, round_: Round) -> None:
        """Note that a round has formed, but pauses before its workers start.

        The nodes of ``round_`` have survived the last failure, so a later absence is a new loss.
        """
        survivors = self._members.keys() & {node.name for node in round_.nodes}
        self._unreported |= {name: self._members[name] for name in survivors}
        if survivors == self._members.keys():  # so no lost node can have caused that failure
            self._interruption.is_cause_certain = True

    def handing_over(self) -> None:
        """Record this node's departure now, because a spare may read the record before this node exits."""
        self.poll()
        if self._console.recorder is not None:
            self._console.recorder.left()

    def note_cancellation(self, event: RoundCanceled) -> None:
        """Remember why the round was canceled, and report a lost node.

        Call this for every cancellation, because this node's workers may have failed before it.
        """
        self._cancellation = event
        if event.kind is CancelKind.NODE_LOST:
            if self._interruption.failure is not None:
                self._report_loss(event.node, event.why)
        else:  # if that node does not rejoin, it has left or its workers have failed
            self._unreported.pop(event.node, None)

    def exited(self, rank: int, exit_: Exit) -> None:
        """Record a worker's exit as a failure, if no other event can have caused it.

        Call this for each worker that the launcher has not killed, also while the job stops.
        """
        if -exit_code_of(exit_) in CRASH_SIGNALS:
            hosts = [self._state.hostname]
            self.witnessed(f"{on_hosts(f'rank {rank}', hosts)} was killed by {exit_.signal}", hosts)
        elif exit_.code == DO_NOT_RETRY and self._console.has_peers:  # no further round tells the other nodes
            hosts = [self._state.hostname]
            self.witnessed(f"{on_hosts(f'rank {rank}', hosts)} exited with code {exit_.code}", hosts)

    def witnessed(self, text: str, hosts: Sequence[str]) -> None:
        """Make a failure count even if a stop, a drain or a lost node is what ends the attempt."""
        if text and not self._local_failure and (recorder := self._console.recorder) is not None:
            self._local_failure = text
            recorder.witnessed("failure", hosts, text, has_peers=self._console.has_peers)

    def failed(self, secondary_ranks: Collection[int] = (), internal_ranks: Collection[int] = ()) -> None:
        """Report the first failure among this node's workers, which have all exited.

        ``secondary_ranks`` have only lost their connection to a peer. If no other rank has failed here, the
        round's cancellation may name the real cause. ``internal_ranks`` have failed in ProcGuard's own code.
        """
        if self._has_attempt_ended or not (failures := list(self._state.failures().values())):
            return
        # A peer's error can be recorded before the exit of the rank that has caused it.
        primary = [failure for failure in failures if failure.rank not in secondary_ranks]
        if not primary and (elsewhere := self._cause_elsewhere()):
            self.canceled(elsewhere)
            return
        first = root_cause(primary or failures)
        what = f"raised {first.message.splitlines()[0]}" if first.message else predicate(first.text)
        if not primary:
            what = f"lost its connection to another rank, and {what}"
        text = f"{on_hosts(f'rank {first.rank}', [first.hostname])} {what}"
        hosts = [first.hostname]
        if first.rank in internal_ranks:
            text = f"{HEADLINE}: rank {first.rank} {what}"
            hosts = []
        was_terminated = -first.exitcode in (SIGTERM, *PREEMPTION_SIGNALS) and not first.ended_by_agent
        self._interrupt(Interrupted(text, None, hosts, awaits_diagnosis=True, was_terminated=was_terminated))
        self._interruption.is_cause_certain |= -first.exitcode in CRASH_SIGNALS and not first.ended_by_agent
        self._interruption.exit_summary = f"rank {first.rank} on {first.hostname} failed: {first.text}"
        # If the traceback is already on the console, the launcher omits torchrun's closing summary of all
        # failed ranks. Ranks that crashed without a message would then go unmentioned.
        if self._console.errors.has_printed(root_cause(failures).message):
            log_lines(_crash_lines(failures))
        if self._cancellation is not None:
            self.note_cancellation(self._cancellation)

    def _cause_elsewhere(self) -> RoundCanceled | None:
        """Return the cancellation, if it explains why this node's ranks have lost their connections."""
        event = self._cancellation
        is_replica = self._console.recorder is None
        if event is None or is_replica:
            return None
        # A plain ``WORKER_FAILED`` can come from any node whose ranks have only lost a peer, even this one.
        return event if event.shared_cause or event.kind is not CancelKind.WORKER_FAILED else None

    def diagnosed(self, diagnosis: Diagnosis, *, is_final: bool = False) -> None:
        """Add the result of the root cause analysis to the last interruption."""
        if (
            self._interruption.has_lost_node and not diagnosis.culprits
        ):  # it describes only the effects of the loss
            return
        if is_final or not self._has_attempt_ended:  # otherwise, the next attempt has failed in the meantime
            is_known = diagnosis.summary == self._interruption.exit_summary
            self._console.add(Diagnosed("" if is_known else diagnosis.summary, diagnosis.hosts))

    def end(self, *, has_error_report: bool) -> None:
        self.poll()
        self._console.flush(has_error_report=has_error_report)
        self._show_witnessed()

    @REPORT.function(even_if_off=True)
    def concluded(self, outcome: Outcome, *, is_interrupted: bool) -> None:
        """Record how the run has ended, and finish the report unless ``snapshots_closed`` has to.

        ``is_interrupted`` means that a signal has stopped this node, but perhaps not the job. The other nodes
        also continue if this one cannot run workers (``UNFIT``, ``NO_RESOURCES``).
        """
        console = self._console
        console.is_stopped = outcome.signal is not None
        affects_only_this_node = is_interrupted or outcome.ending in (
            OutcomeKind.UNFIT,
            OutcomeKind.NO_RESOURCES,
        )
        console.has_left = affects_only_this_node and console.has_peers
        if not self._state.was_spare:  # the workers can complete a step after an interruption
            console.step = self._hangs.last_step or 0
        if console.has_left or not console.is_stopped:
            console.finish_report(DONE if outcome.ending is OutcomeKind.SUCCEEDED else FAILED)

    @REPORT.function(even_if_off=True)
    def snapshots_closed(self) -> None:
        """Finish the report of a stopped job, which depends on what the launcher could still save."""
        console = self._console
        if console.is_stopped and console.recorder is not None:
            if console.saved_step is not None:
                checkpoint = console.recorder.facts.checkpoint  # the workers can write one without a snapshot
                console.saved_step = max(console.saved_step, checkpoint.step if checkpoint else 0)
            console.finish_report(STOPPED)

    def _show_witnessed(self) -> None:
        """Print a witnessed failure if the interruption was something else, such as a stop."""
        text = self._local_failure
        self._local_failure = ""
        if text and (self._interruption.failure is None or self._interruption.failure.is_node_lost):
            log_lines([event_line(None, f"While the workers were stopping, {text}")])

    def _hung_s(self, *, is_deadlock: bool = False) -> float:
        """Return how long the workers had been hanging when the hang was detected."""
        with self._hangs as detector:
            # A script that reports no steps is always idle.
            return detector.idle_s if is_deadlock or detector.last_step is not None else detector.overdue_s

    def _has_departed(self, host: str) -> bool:
        """Return whether the launcher on ``host`` has recorded that it left this attempt on request."""
        return self._console.recorder is not None and self._console.recorder.has_departed(host)

    def _report_absences(self, round_: Round) -> None:
        """Report the nodes that are missing from a new round, and that no event has explained."""
        # ``new_nodes`` were not in the last round to its end, even if they are back under the same name.
        remaining = {node.name for node in round_.nodes} - {*round_.new_nodes}
        if hosts := self._isolated_hosts(round_, remaining):
            self._console.add(self._interruption.add_isolation(*hosts))
            return
        if round_.nodes[round_.group_rank].name not in remaining:  # this node is the one that was missing
            return
        absences = dict(round_.absences)
        for name in sorted(self._unreported.keys() - remaining):
            # If the rendezvous has no entry, assume a loss only if the attempt has ended with a failure.
            has_left_on_request = absences.get(name, self._interruption.failure is None)
            if not has_left_on_request:
                self._report_loss(name, f"{name} was lost: it did not rejoin the job")

    def _isolated_hosts(self, round_: Round, remaining: set[str]) -> list[str]:
        """Return the host that was cut off from all others, two hosts that lost contact, or no host.

        A lighthouse whose own node loses its network evicts all other nodes, which later reconnect.
        """
        contact = self._console.lighthouse
        members = self._members
        stayed = members.keys() & remaining
        evicted = members.keys() - remaining
        if contact is None or contact.is_separate or len(stayed) != 1:
            return []
        # A spare can take the place of a node that reconnects a moment later.
        back = evicted & {*round_.new_nodes}
        has_left = any(left for _, left in round_.absences)
        # This needs evicted nodes that are back, and all of those must have reconnected, not restarted.
        if not back or back - {*round_.reconnected} or has_left:
            return []
        # With only two nodes, nothing shows on which side the network has failed.
        return sorted(members.values()) if len(evicted) == 1 else [members[stayed.pop()]]

    def _interrupt(self, event: Interrupted) -> None:
        """Report the attempt's interruption, unless it already has one."""
        if not self._has_attempt_ended:
            self.poll()
            self._has_attempt_ended = True
            event = event._replace(step=self._hangs.last_step)
            self._interruption = _Interruption(
                failure=event if event.is_failure and not event.was_terminated else None,
                is_cause_certain=not (event.awaits_diagnosis or event.is_hang),
            )
            self._console.add(event)

    def _note_culprits(self, ranks: Sequence[int]) -> None:
        """Treat the nodes of these ranks as reported.

        A node that does not rejoin after its own failure is not a further failure.
        """
        self._interruption.is_cause_certain |= bool(ranks)
        for name in list(self._unreported):
            if set(ranks) & set(self._state.round.ranks_on(name)):
                del self._unreported[name]

    def _report_loss(self, name: str, why: str) -> None:
        if name not in self._unreported or self._has_departed(self._unreported[name]):
            return
        host = self._unreported.pop(name)
        self._console.add(self._interruption.add_loss(why.replace(name, host), host))

    def _hosts(self) -> dict[str, str]:
        """Return the host of each node by its name, which is a ``process_name`` in ProcGuard's rendezvous."""
        round_ = self._state.round
        own = process_name(os.getpid())
        has_suffixes = round_.nodes[round_.group_rank].name == own
        # Such a name is the host with suffixes after dashes. A host may contain dashes too, so count the
        # suffixes in this node's own name.
        suffixes = own.removeprefix(self._state.hostname).count("-") if has_suffixes else 0
        return {node.name: node.name.rsplit("-", suffixes)[0] for node in round_.nodes}


def _crash_lines(failures: Sequence[ProcessFailure]) -> list[Line]:
    """Name the ranks that died without a message. Gloo and NCCL abort a rank that has only lost a peer."""
    return [
        event_line(None, f"In addition, rank {failure.rank} ({failure.hostname}) {predicate(failure.text)}")
        for failure in failures
        if failure.exitcode < 0
        and not (failure.exitcode == -SIGABRT or failure.message or failure.ended_by_agent)
    ]
