"""Connects a trainer process to the lighthouse, the server that forms quorums and detects failures.

The Manager uses ``Membership`` to request quorums and receive failure notifications. It hides these parts:

- The *listener*, a process or thread that sends the trainer's heartbeats and receives notifications.
- The *failure-handling thread*, which keeps a listener running and passes on its notifications.
- The *group server* at rank 0, which combines the quorum requests and commit votes of a replica's ranks.

Uncaught exceptions are sent to the listener, which includes them when it reports the crash. Forked children,
such as data loader workers, are detached from the membership automatically.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

from procguard.client import uncaught
from procguard.client.departure import DepartureFile
from procguard.client.group.client import GroupClient, VoteWait
from procguard.client.membership import listener
from procguard.client.membership.diagnosis import Diagnostics
from procguard.client.membership.lighthouse_client import LighthouseClient
from procguard.client.membership.listener_hosts import Listener, ListenerProcess, ListenerThread, new_topic
from procguard.client.membership.listener_supervisor import FailureObserver, ListenerSupervisor
from procguard.client.membership.process_watch import WatchedProcess
from procguard.env import Address
from procguard.errors import ReplicaGroupLost
from procguard.system.proc import boot_id, pid_namespace, read_stat
from procguard.system.text import abridge
from procguard.system.threads import JobThread
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport, answered_over_ipv6
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire.listener_messages import InQuorum, Joined, Joining, UncaughtError
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Claim,
    Hello,
    Incarnation,
    LeaveReason,
    Notice,
    Participant,
    Phase,
    Process,
    Provenance,
    Quorum,
    QuorumId,
    Regroup,
    StopScope,
    Welcome,
)

_log = logging.getLogger(__name__)

TOKEN_BYTES = 16
LEAVE_TIMEOUT_S = 2.0
LISTENER_TIMEOUT_S = 5.0
"""How long a quorum request waits for the listener process. Startup takes 0.5 s on a busy host."""
ERROR_CHARACTERS_MAX = 300


@dataclass(frozen=True, kw_only=True)
class MemberOptions:
    """Where a process joins, and under which options."""

    lighthouse: Address
    lighthouse_description: str
    """The lighthouse's address for error messages, such as ``"host:29510 (from PROCGUARD_LIGHTHOUSE)"``."""
    keys: MemberKeys | None
    """This replica's authentication keys, or None if authentication is off."""
    connect_timeout_s: float
    job_id: str
    replica_id: str
    min_replica_size: int = 0
    """With 0, only the lighthouse's ``min_replicas`` applies."""
    proactive: bool = True
    """Whether to spawn a listener process and be notified of peer failures. If not, a thread listens."""
    progress_timeout_s: float = 0.0
    """How long the trainer may go without progress, or 0 for no limit.

    With ``has_auto_timeout``, the lighthouse derives the limit from the step time. This is then the
    collective timeout, which it uses as an upper bound if the replica saves snapshots or checkpoints.
    """
    group_rank: int = 0
    group_world_size: int = 1
    group_run: str = ""
    """An ID shared by the ranks that were launched together. It changes when the group restarts."""
    provenance: Provenance | None = None
    """Launch metadata, such as the launch ID and the restart attempt."""
    departure_file: Path | None = None
    """The file in which the trainer records its reason for leaving, for the launcher to read."""
    has_auto_timeout: bool = False
    """Whether the Manager's ``progress_timeout`` is "auto"."""

    def connect(self) -> ZmqMemberTransport:
        return ZmqMemberTransport(self.lighthouse.host, self.lighthouse.port, self.keys)


class Membership:
    """One trainer's membership in a job. The constructor joins the job.

    Args:
        host: the address at which peers reach this machine.
        observer: receives failure notifications on the failure-handling thread.

    Raises:
        LighthouseUnreachable, LighthouseRejected: the attempt to join timed out or was rejected.
    """

    def __init__(self, options: MemberOptions, host: str, observer: FailureObserver) -> None:
        self._options = options
        self.replica_id = options.replica_id
        self.group_rank = options.group_rank
        self.group_world_size = options.group_world_size
        self._host = host
        self._watched = WatchedProcess()
        self.status = self._watched.status
        self._departure = DepartureFile(options.departure_file, options.provenance)
        self._hello = Hello(
            job_id=options.job_id,
            replica_id=options.replica_id,
            token=secrets.token_bytes(TOKEN_BYTES),
            process=this_process(),
            group_rank=options.group_rank,
            group_world_size=options.group_world_size,
            group_run=options.group_run,
            min_replicas=options.min_replica_size,
            progress_timeout_s=options.progress_timeout_s,
            provenance=self._departure.provenance,
            has_auto_timeout=options.has_auto_timeout,
        )
        self._detached = False
        self._topic = b""
        self._observer = observer
        self._group: GroupClient | None = None
        self._group_loss: ReplicaGroupLost | None = None
        start_process = self._start_process if options.proactive else None
        with ExitStack() as on_failure:
            on_failure.callback(self._watched.close)
            self._supervisor = ListenerSupervisor(
                self._start_thread, start_process, self, JobThread("procguard-listeners")
            )
            on_failure.callback(self._supervisor.close)
            self._client = LighthouseClient(
                options.connect(),
                self._hello,
                options.lighthouse_description,
                self._new_incarnation,
                on_heartbeats_lost=self._supervisor.replace_listener,
            )
            on_failure.callback(self._client.close)
            self._supervisor.start_listeners(Joining(self._hello))
            self._client.join(options.connect_timeout_s, self._topic)
            on_failure.pop_all()
        if self.group_world_size > 1:
            keys = options.keys.within_group() if options.keys else None
            connect = partial(ZmqMemberTransport, keys=keys, is_lighthouse=False)
            self._group = GroupClient(
                self.replica_id, self.group_rank, self._find_group, connect, self._client
            )
            self._group.slow_rank_timeout_s = options.progress_timeout_s if options.has_auto_timeout else 0.0
        self.training_thread: int | None = None
        """The thread whose stack is reported during a stall."""
        diagnostics = Diagnostics(self._hello.token, self._supervisor.send)
        self._supervisor.diagnose = lambda request: diagnostics.receive(request, self.training_thread)
        self._supervisor.abort = getattr(observer, "aborted", self._supervisor.abort)
        self._supervisor.start()
        _register(self)

    @property
    def incarnation(self) -> Incarnation:
        """The ID of this replica's current membership. It increases each time the replica rejoins."""
        return self._client.welcome.incarnation

    @property
    def token(self) -> bytes:
        """A random ID by which the lighthouse recognizes this process across connections."""
        return self._hello.token

    @property
    def listening_pids(self) -> list[int]:
        return self._supervisor.listening_pids

    def await_listener(self, timeout_s: float) -> None:
        """Wait until the listener process is ready. From then on, a crash is reported immediately."""
        self._supervisor.await_listener(timeout_s)

    def quorum(self, participant: Participant, timeout_s: float, *, can_reuse: bool = False) -> Quorum:
        """Join the next quorum together with the other ranks, or reuse the last quorum if all ranks can.

        Waits for the listener process to start first. Crashes are most likely early in a run, and only that
        process can report them promptly and with their cause.

        Raises:
            QuorumTimeout, LighthouseRejected: no quorum formed. The message gives the reason.
            QuorumAbandoned: this replica was asked to stop training while it was waiting for the quorum.
            ReplicaGroupLost: another rank of the group has exited.
        """
        asked_at = time.monotonic()
        # An *observer* only fetches the state during startup. It is in no step, so it skips the wait.
        observes = self._group is None and participant.report is not None and participant.report.observes
        waited_s = (
            0.0 if observes else self._supervisor.await_listener(min(LISTENER_TIMEOUT_S, timeout_s / 2))
        )
        timeout_s -= waited_s
        if self._group is not None:
            formed = self._group.quorum(
                participant, self._client.epoch, timeout_s, waited_s, can_reuse=can_reuse
            )
            quorum = formed.quorum
            epoch = formed.epoch
        else:
            supervisor = self._supervisor
            quorum = self._client.quorum(
                participant, timeout_s, lambda: supervisor.incarnation_end, waited_s, self._get_stop_scope
            )
            epoch = self._client.epoch
        # The job had already ended. An older lighthouse sends no description (``loss``), and does not tell
        # the launcher.
        if quorum.directive is not None and quorum.directive.is_late and not quorum.directive.loss:
            self._departure.record_peer_finished(quorum.directive.lost_step)
        # A *trial* quorum commits no step, so it must not be reported to a restarted lighthouse as the last
        # one.
        if not quorum.is_trial:
            self._supervisor.in_quorum(InQuorum(epoch, quorum.claim), asked_at)
        return quorum

    @property
    def can_reuse_quorum(self) -> bool:
        """Whether this replica may reuse a quorum across steps instead of requesting one per step.

        This requires proactive recovery, because only a notification can invalidate a cached quorum.
        """
        return self._options.proactive

    @property
    def can_prefetch_state(self) -> bool:
        """Whether the lighthouse lets a new replica fetch a peer's state during startup."""
        return self._client.welcome.settings.observer_wait_s > 0

    def is_lease_valid(self) -> bool:
        """Return whether the lighthouse's time-limited permission to reuse the last quorum still holds."""
        return self._supervisor.is_lease_valid()

    @property
    def is_lighthouse_unreachable(self) -> bool:
        """Whether the listener has timed out waiting for any message from the lighthouse."""
        return self._supervisor.is_lighthouse_unreachable

    def vote(self, round: int, commits: bool, timeout_s: float, wait: VoteWait | None = None) -> bool:
        """Submit this rank's vote on a round (one attempt at a step), and return the group's decision.

        Raises:
            ReplicaGroupLost: another rank has exited or did not vote in time.
        """
        if self._group is None:
            return commits
        return self._group.vote(self.incarnation, round, commits, timeout_s, wait)

    def check_group(self) -> None:
        """Raise ``ReplicaGroupLost`` if the group has failed, because a rank cannot continue alone."""
        if self._group_loss is not None:
            raise self._group_loss

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule a call on the failure-handling thread."""
        self._supervisor.call_later(delay_s, call)

    def update_status(
        self,
        *,
        phase: Phase | None = None,
        progress: int | None = None,
        step: int | None = None,
        stop_scope: StopScope | None = None,
    ) -> None:
        """Set the status for the next heartbeat. Safe in any thread or signal handler."""
        if not self._detached:
            self.status.write(phase=phase, progress=progress, step=step, stop_scope=stop_scope)

    def update_vitals(self, compute_us: int, nonfinite_steps: int) -> None:
        """Set the health metrics that the listener sends with its heartbeats."""
        self.status.write_vitals(compute_us, nonfinite_steps)

    def report_uncaught(self, error: BaseException, exit_code: int | None = None) -> None:
        """Send an uncaught exception to the listener.

        If ``exit_code`` is given, the listener reports the crash now, before the process has exited.
        """
        text = f"{type(error).__name__}: {error}".splitlines()[0].removesuffix(": ")
        text = text.encode(errors="replace").decode()  # file names may contain invalid UTF-8
        self._supervisor.send(UncaughtError(abridge(text, ERROR_CHARACTERS_MAX), exit_code))

    def record_leave_reason(self, reason: LeaveReason, step: int) -> None:
        self._departure.record(reason, step)

    def leave(
        self, step: int, reason: LeaveReason = LeaveReason.UNSTATED, is_main: bool | None = None
    ) -> None:
        """Leave gracefully and close everything. Pending and later ``quorum`` calls raise."""
        _memberships.discard(self)
        reason, is_main = self._departure.record(reason, step, is_main)
        if self._group is not None:
            self._group.close()
        if not self._client.leave(step, LEAVE_TIMEOUT_S, reason, is_main):
            _log.warning("The lighthouse did not acknowledge the departure of %s", self.replica_id)
        _log.info("Replica %s is leaving at step %d; stopping its listener", self.replica_id, step)
        self._supervisor.close()
        self._client.close()
        self._watched.close()

    def detach(self) -> None:
        """Ignore later ``update_status`` calls. A forked child must not overwrite its parent's status."""
        self._detached = True

    # --- FailureObserver, on the failure-handling thread ---

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        self._observer.on_peers_failed(epoch, notices)

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        """Handle this replica's removal from the job.

        If one rank hangs, crashes or exits, the lighthouse removes the whole replica. What the other ranks do
        next depends on the cause:

        - After a hang, they can rejoin without restarting.
        - After a crash, they must all restart.
        - After a graceful exit, which usually means that training is complete, they may finish their step.
        """
        # A *suspicion* is any cause after which the process may still be alive.
        if self._group is not None and incarnation == self.incarnation and cause.is_suspicion:
            self._group.on_evicted(incarnation, cause)
        elif self._group is not None and incarnation == self.incarnation:
            loss = ReplicaGroupLost(
                f"replica group {self.replica_id} has failed ({cause}); restart all of its ranks"
            )
            if cause.kind is CauseKind.LEFT and cause.signal is None:
                self._group.on_rank_left(loss)
                return
            self._group_loss = loss
            self._group.abort(loss)
        self._observer.on_evicted(epoch, incarnation, cause)

    def excluded(self, quorum_id: QuorumId) -> None:
        self._observer.excluded(quorum_id)

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        self._observer.on_quorum_invalidated(regroup)

    def _get_stop_scope(self) -> StopScope:
        return self.status.read().stop_scope

    def _new_incarnation(self, welcome: Welcome) -> None:
        _log.info("Replica %s joined as incarnation %s", self.replica_id, welcome.incarnation)
        self._supervisor.joined(self._make_joined_message(welcome))

    def _make_joined_message(self, welcome: Welcome) -> Joined:
        """Build the message from which a listener learns the incarnation. Rank 0's also serves the group."""
        hello = self._hello._replace(claim=Claim(welcome.incarnation, None), epoch=welcome.epoch)
        serves = self.group_world_size > 1 and self.group_rank == 0
        serve_at = self._host if serves else ""
        return Joined(hello, welcome.notice_port, welcome.seq, welcome.settings, serve_at)

    def _find_group(self, timeout_s: float) -> tuple[str, int] | None:
        address = self._client.lookup(timeout_s, lambda: self._supervisor.incarnation_end)
        host, _, port = address.rpartition(":")
        return (host.strip("[]"), int(port)) if host and port.isdecimal() else None

    def _start_thread(self) -> Listener:
        options = self._options
        transport = options.connect()
        topic = new_topic()
        # The first listener subscribes before the trainer joins, because the join request names the
        # listener's pub/sub topic. The lighthouse reports its actual notification port only in the reply.
        if not self._topic:
            transport.listen(options.lighthouse.port + 1, (topic,))
            self._topic = topic
        open_server = partial(ZmqRankServer, keys=options.keys)
        return ListenerThread(transport, self.status, open_server, topic, forward_notices=options.proactive)

    def _start_process(self) -> Listener:
        address = self._options.lighthouse
        keys = self._options.keys
        # Tell the listener over which IP version the lighthouse has answered, if that is known.
        family = {None: "", False: "4", True: "6"}[answered_over_ipv6.get((address.host, address.port))]
        secret = keys.to_text().encode() if keys else b""
        return ListenerProcess(
            listener.PROGRAM, [address.host, str(address.port), family], self._watched, secret
        )


def this_process() -> Process:
    """Return an identity for this process that is unique across machines and reboots."""
    try:
        start_ticks = read_stat(os.getpid()).start_ticks
        return Process(socket.gethostname(), boot_id(), os.getpid(), start_ticks, pid_namespace())
    except OSError:  # no /proc
        return Process(socket.gethostname(), "", os.getpid(), 0)


_memberships: weakref.WeakSet[Membership] = weakref.WeakSet()
"""The memberships of this process, which share one exception hook and one fork hook."""
_previous_hook: Callable[[type[BaseException], BaseException, TracebackType | None], Any] | None = None


def _register(membership: Membership) -> None:
    global _previous_hook  # noqa: PLW0603 - the hook is process-wide
    _memberships.add(membership)
    if _previous_hook is None:
        _previous_hook = sys.excepthook
        sys.excepthook = _report_uncaught
        uncaught.on_delayed_exit.append(_report_delayed_exit)
        os.register_at_fork(after_in_child=_detach_all)


def _report_uncaught(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    assert _previous_hook is not None
    try:
        # A KeyboardInterrupt is not sent, because the listener reports it as an exit by SIGINT.
        if kind is not KeyboardInterrupt:
            for membership in list(_memberships):
                membership.report_uncaught(error)
    finally:
        _previous_hook(kind, error, traceback)


def _report_delayed_exit(error: BaseException, exit_code: int) -> None:
    for membership in list(_memberships):
        membership.report_uncaught(error, exit_code)


def _detach_all() -> None:
    for membership in list(_memberships):
        membership.detach()
    _memberships.clear()
