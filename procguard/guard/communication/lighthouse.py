"""``adapter_type: lighthouse``: lets a guard (the process supervisor) monitor workers through a lighthouse.

The lighthouse is the server that forms training quorums. The workers join it as *members* and send their
heartbeats there. The adapter polls the lighthouse for status snapshots and subscribes to its failure
notifications:

- Heartbeats that the lighthouse has received are forwarded to the guard.
- Failures that only the lighthouse can detect (a heartbeat timeout, a suspended or hung trainer, an eviction)
  go to the failure callback. Process exits do not, because the guard is the workers' parent and sees them
  first.
- Each snapshot lists the recent notifications, which lets the adapter recover any that were lost.

While the lighthouse is unreachable, or has just restarted, the adapter keeps reporting heartbeats for the
workers that were last known to be healthy. Commands are not supported: ``send_command`` returns False.

A replica's *incarnation* is an ID that changes whenever the replica restarts or rejoins.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any

from procguard.admin.query import FRAMES_MAX, Observer, read_snapshot
from procguard.errors import UsageError
from procguard.guard.communication.base import (
    CommandAnswer,
    CommunicationAdapter,
    FailureCallback,
    WorkerFailure,
)
from procguard.system import proc
from procguard.system.threads import start_thread
from procguard.system.wakeup import Wakeup
from procguard.transport.base import MemberTransport
from procguard.transport.zmq.key_files import find_interactive_key, read_member
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import try_decode
from procguard.wire.legacy import is_legacy, version_mismatch
from procguard.wire.messages import (
    DEFAULT_PORT,
    CauseKind,
    Incarnation,
    Notice,
    NoticeBatch,
    Process,
    QuorumId,
    notice_topic,
)
from procguard.wire.snapshot_messages import JobView, MemberState, MemberView, Snapshot, SnapshotRequest

DEFAULT_JOB = "default"
POLL_INTERVAL_S = 1.0
WAIT_READY_POLL_INTERVAL_S = 0.05
CLOSE_TIMEOUT_S = 5.0
RECONNECT_GRACE_FACTOR = 2.0
"""How long members have to reconnect after a lighthouse restart, as a multiple of the heartbeat timeout."""

UNKNOWN_PROCESS = Process("", "", 0, 0)
PROCESS_EXIT_CAUSES = frozenset(
    {CauseKind.LEFT, CauseKind.PROCESS_EXIT, CauseKind.PROCESS_REPLACED, CauseKind.SUPERSEDED}
)
"""Failure causes that imply a process exit. The guard detects exits itself, so these are not forwarded."""

_log = logging.getLogger(__name__)


class LighthouseAdapter(CommunicationAdapter):
    """Monitors workers that are the replicas of one lighthouse job.

    Args:
        host: The lighthouse host.
        port_base: The lighthouse port. Notifications use the next port.
        timeout: Milliseconds that ``initialize`` waits for a response. After that, it logs a warning and
            retries in the background.
        job_id: The job that the workers belong to.
        keys: A key file or key directory, if the lighthouse requires authentication.
        replica_ids: Maps worker IDs to replica IDs. By default, a worker's replica ID is its worker ID.
        is_living: Returns whether a process is still running. Defaults to a built-in check.
        connect: Creates the transport to the lighthouse. Defaults to ZeroMQ.
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        port_base: int = DEFAULT_PORT,
        timeout: int = 5000,
        job_id: str = DEFAULT_JOB,
        keys: str | None = None,
        *,
        replica_ids: Mapping[str, str] | None = None,
        is_living: Callable[[Process], bool] | None = None,
        connect: Callable[[], MemberTransport] | None = None,
    ) -> None:
        self._host = host
        self._port = port_base
        self._job_id = job_id
        self._keys = keys
        self._timeout_s = timeout / 1000
        self._replica_ids = dict(replica_ids or {})
        self._is_process_alive = is_living or is_process_alive
        self._connect = connect or self._open_transport
        self._changed = threading.Condition()
        self._registered: dict[str, set[str]] = {}
        """Maps each replica ID to its worker IDs. A replica may run one worker per rank."""
        self._job: JobView | None = None
        self._snapshot_count = 0
        self._waiters = 0
        self._joined_quorum: dict[str, tuple[Incarnation, QuorumId]] = {}
        """Maps each replica ID to the last quorum that it joined, and its incarnation at that time."""
        self._heartbeat_at: dict[str, float] = {}
        self._last_ended_incarnation: dict[str, Incarnation] = {}
        self._last_alive: dict[str, tuple[Process, ...]] = {}
        """Maps each replica ID to its processes.

        Omits replicas that had failed or left in the last snapshot.
        """
        self._transport_lost = False
        self._has_first_snapshot = False
        self._failure_callback: FailureCallback | None = None
        self._closing = False
        self._thread: threading.Thread | None = None
        self._wakeup: Wakeup | None = None

    # --- called by the guard ------------------------------------------------------------------------

    def initialize(self) -> None:
        with self._changed:
            if self._thread is not None:
                return
            observer = Observer(self._connect())
            self._closing = self._transport_lost = False
            wakeup = self._wakeup = Wakeup()
            self._thread = start_thread("procguard-lighthouse-watch", self._run, observer, wakeup)
            if not self._changed.wait_for(lambda: self._snapshot_count > 0, self._timeout_s):
                _log.warning("No response from the lighthouse at %s:%d; retrying", self._host, self._port)

    def close(self) -> None:
        with self._changed:
            thread = self._thread
            self._closing = True
            self._changed.notify_all()
            self._wake()
        if thread is not None and thread is not threading.current_thread():
            thread.join(CLOSE_TIMEOUT_S)
            self._thread = None

    def register_worker(self, worker_id: str) -> None:
        with self._changed:
            replica_id = self.replica_id(worker_id)
            self._registered.setdefault(replica_id, set()).add(worker_id)
            self._last_alive.pop(replica_id, None)  # stale: the worker is starting a new process

    def unregister_worker(self, worker_id: str) -> None:
        with self._changed:
            self._registered.get(self.replica_id(worker_id), set()).discard(worker_id)

    def set_replica_ids(self, replica_ids: Mapping[str, str]) -> None:
        with self._changed:
            registered = [worker_id for ids in self._registered.values() for worker_id in ids]
            self._replica_ids = dict(replica_ids)
            self._registered = {}
            for worker_id in registered:
                self._registered.setdefault(self.replica_id(worker_id), set()).add(worker_id)

    def replica_id(self, worker_id: str) -> str:
        return self._replica_ids.get(worker_id, worker_id)

    def request(
        self,
        worker_id: str,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        timeout_s: float | None = None,
    ) -> CommandAnswer:
        return CommandAnswer(
            False, error="the lighthouse adapter does not support commands; use adapter_type zmq"
        )

    def send_heartbeat(self, worker_id: str) -> bool:
        with self._changed:
            known = worker_id in self._workers_of(self.replica_id(worker_id))
            if self._closing or self._thread is None or not known:
                return False
        self._report_heartbeats(worker_id)
        return True

    def set_failure_callback(self, callback: FailureCallback | None) -> None:
        self._failure_callback = callback

    def connected_workers(self) -> list[str]:
        with self._changed:
            members = {} if self._closing or self._transport_lost else self._members()
            alive = [name for name, member in members.items() if member.state is MemberState.ALIVE]
            return sorted(worker_id for name in alive for worker_id in self._workers_of(name))

    def environment(self, worker_id: str) -> dict[str, str]:
        host = f"[{self._host}]" if ":" in self._host else self._host
        return {
            "PROCGUARD_LIGHTHOUSE": f"{host}:{self._port}",
            # Always set the job ID, or the worker could inherit a different one from the guard's environment.
            "PROCGUARD_JOB_ID": self._job_id,
            "REPLICA_ID": self.replica_id(worker_id),
        }

    def wait_ready(self, worker_ids: Sequence[str], timeout_s: float) -> bool:
        """Wait until all given workers are in a quorum that formed after they connected to the lighthouse.

        Returns:
            False if that does not happen within ``timeout_s`` seconds.
        """
        wanted = [self.replica_id(worker_id) for worker_id in worker_ids]
        if not wanted:
            return True
        until = time.monotonic() + timeout_s
        with self._changed:
            self._waiters += 1
            seen = self._snapshot_count
            self._wake()
            try:
                while True:  # wait for a fresh snapshot
                    left_s = until - time.monotonic()
                    if self._closing or left_s <= 0:
                        return False
                    if self._snapshot_count > seen and self._are_ready(wanted):
                        return True
                    self._changed.wait(left_s)
            finally:
                self._waiters -= 1

    def _are_ready(self, replica_ids: Iterable[str]) -> bool:
        job = self._job
        members = self._members()
        if job is None or job.quorum is None:
            return False
        for replica_id in replica_ids:
            member = members.get(replica_id)
            if member is None or member.state is not MemberState.ALIVE:
                return False
            if self._joined_quorum.get(replica_id) != (member.incarnation, job.quorum.quorum_id):
                return False
            if not all(self._is_process_alive(rank.process) for rank in member.ranks):
                return False
        return True

    def _workers_of(self, replica_id: str) -> list[str]:
        return sorted(self._registered.get(replica_id, ()))

    def _members(self) -> dict[str, MemberView]:
        return {member.replica_id: member for member in self._job.members} if self._job else {}

    # --- the polling thread -------------------------------------------------------------------------

    def _open_transport(self) -> MemberTransport:
        try:
            keys = read_member(find_interactive_key(Path(self._keys))) if self._keys else None
            return ZmqMemberTransport(self._host, self._port, keys)
        except UsageError as error:
            raise UsageError(f"communication.adapter_config: {error}") from None

    def _run(self, observer: Observer, wakeup: Wakeup) -> None:
        try:
            self._poll_lighthouse(observer, wakeup)
        except Exception:  # noqa: BLE001 - logged; the guard continues without the transport
            _log.exception("Lighthouse monitoring stopped; missed worker heartbeats will not be detected")
            self._run_without_transport()
        finally:
            with self._changed:
                self._closing = True
                self._wakeup = None
                self._changed.notify_all()
            wakeup.close()
            observer.close()

    def _poll_lighthouse(self, observer: Observer, wakeup: Wakeup) -> None:
        transport = observer.transport
        request_at = -inf
        transport.listen(self._port + 1, [notice_topic(self._job_id)])
        while not self._closing:
            now = time.monotonic()
            if now >= request_at:
                # The lighthouse has not answered, which must not make the workers look hung.
                if now - observer.unanswered_since >= POLL_INTERVAL_S / 2:
                    self._report_heartbeats(*self._workers_assumed_healthy())
                observer.send(SnapshotRequest(self._job_id))
                request_at = now + (WAIT_READY_POLL_INTERVAL_S if self._waiters else POLL_INTERVAL_S)
            if transport.wait(max(0.0, request_at - now), (wakeup.fileno(),)):
                wakeup.clear()
                request_at = -inf
            for snapshot in observer.receive(self._read_snapshot):
                self._handle_snapshot(snapshot, time.monotonic())
            for frame in transport.notices(FRAMES_MAX):
                self._handle_notification(frame)

    def _run_without_transport(self) -> None:
        with self._changed:
            self._transport_lost = True
            self._changed.notify_all()
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: self._closing, POLL_INTERVAL_S):
                    return
            self._report_heartbeats(*self._workers_assumed_healthy())

    def _wake(self) -> None:
        """Wake the polling thread. The caller must hold ``_changed``."""
        if self._wakeup is not None:
            self._wakeup.wake()

    def _read_snapshot(self, frame: bytes) -> Snapshot | None:
        if (snapshot := read_snapshot(frame)) is None:
            _log.warning("Dropped a response from the lighthouse that is not a valid snapshot")
        elif not self._snapshot_count and is_legacy(frame):
            _log.warning("%s", version_mismatch("the lighthouse"))
        return snapshot

    def _handle_snapshot(self, snapshot: Snapshot, now: float) -> None:
        job = next((job for job in snapshot.jobs if job.job_id == self._job_id), None)
        with self._changed:
            self._job = job
            self._snapshot_count += 1
            self._record_quorum_members(job)
            self._update_last_alive(snapshot)
            heartbeats = self._workers_with_new_heartbeats(now)
            self._changed.notify_all()
        self._report_heartbeats(*heartbeats, *self._workers_assumed_healthy(only_missing_from_snapshot=True))
        notices = [view.notice for view in job.notices] if job else []
        # Failures in the first snapshot are not passed to the callback, because they predate this adapter.
        self._report_failures(notices, notify=self._has_first_snapshot)
        self._has_first_snapshot = True

    def _record_quorum_members(self, job: JobView | None) -> None:
        if job is None or job.quorum is None:
            return
        for member in job.members:
            # A quorum that is older than the member's current state may list an earlier process of the
            # replica.
            if member.replica_id in job.quorum.replica_ids and member.in_state_s >= job.quorum.age_s:
                self._joined_quorum[member.replica_id] = member.incarnation, job.quorum.quorum_id

    def _update_last_alive(self, snapshot: Snapshot) -> None:
        """Remember the live replicas. Keep those that a restarted lighthouse has not heard from yet."""
        members = self._members()
        may_reconnect = snapshot.uptime_s < RECONNECT_GRACE_FACTOR * snapshot.settings.heartbeat_timeout_s
        self._last_alive = {
            name: processes
            for name, processes in self._last_alive.items()
            if may_reconnect and name not in members
        }
        for name, member in members.items():
            if member.state in (MemberState.ALIVE, MemberState.SUSPECT):
                self._last_alive[name] = tuple(rank.process for rank in member.ranks)

    def _workers_assumed_healthy(self, *, only_missing_from_snapshot: bool = False) -> list[str]:
        """Return the workers that the lighthouse last saw alive, unless one of their processes has exited."""
        with self._changed:
            listed = self._members() if only_missing_from_snapshot else {}
            return [
                worker_id
                for name, processes in self._last_alive.items()
                if name not in listed and all(self._is_process_alive(process) for process in processes)
                for worker_id in self._workers_of(name)
            ]

    def _workers_with_new_heartbeats(self, now: float) -> list[str]:
        heartbeats = []
        for replica_id, member in self._members().items():
            worker_ids = self._workers_of(replica_id)
            if not worker_ids or member.state is not MemberState.ALIVE or not member.ranks:
                continue
            at = now - max(rank.beat_age_s for rank in member.ranks)
            if at > self._heartbeat_at.get(replica_id, -inf) + 1e-3:  # heartbeat ages are rounded
                self._heartbeat_at[replica_id] = at
                heartbeats += worker_ids
        return heartbeats

    def _handle_notification(self, frame: bytes) -> None:
        # A frame of another ProcGuard version is skipped; _read_snapshot warns about that.
        # The message follows the topic, which ends with a NUL byte.
        batch = try_decode(frame[frame.find(b"\0") + 1 :])
        if isinstance(batch, NoticeBatch):
            self._report_failures(batch.notices, notify=True)

    def _report_failures(self, notices: Collection[Notice], *, notify: bool) -> None:
        """Report each failure once, whether it came from a notification or a snapshot."""
        failures = []
        for notice in notices:
            known = self._last_ended_incarnation.get(notice.replica_id)
            if known is not None and notice.incarnation <= known:
                continue
            self._last_ended_incarnation[notice.replica_id] = notice.incarnation
            if notify and notice.cause.kind not in PROCESS_EXIT_CAUSES:
                worker_ids = self._workers_of(notice.replica_id)
                # With several workers per replica, the first rank's PID would not match the others, and the
                # guard would ignore their failures.
                process = self._process_of(notice) if len(worker_ids) == 1 else UNKNOWN_PROCESS
                failures += [
                    WorkerFailure(worker_id, str(notice.cause), process.pid, process.host)
                    for worker_id in worker_ids
                ]
        callback = self._failure_callback
        if failures and callback is not None:
            try:
                callback(failures)
            except Exception:  # noqa: BLE001 - a failing callback must not stop the adapter
                _log.exception(
                    "The failure callback failed for %s", [failure.worker_id for failure in failures]
                )

    def _process_of(self, notice: Notice) -> Process:
        """Return the process that a failure notification refers to, according to the last snapshot.

        A PID from another PID namespace is meaningless to the guard, so it is replaced with 0 (unknown).
        """
        member = self._members().get(notice.replica_id)
        if member is None or member.incarnation != notice.incarnation or not member.ranks:
            return UNKNOWN_PROCESS
        process = member.ranks[0].process
        return process if _is_in_this_pid_namespace(process) else process._replace(pid=0)


def _is_in_this_pid_namespace(process: Process) -> bool:
    return process.pid_namespace in (0, proc.pid_namespace())


def is_process_alive(process: Process) -> bool:
    """Return whether a process is alive. Return True if that cannot be checked, as for a remote process."""
    boot = proc.boot_id()
    if not boot or not process.start_time or (process.host, process.boot_id) != (socket.gethostname(), boot):
        return True
    if not _is_in_this_pid_namespace(process):
        return True
    try:
        stat = proc.read_stat(process.pid)
    except FileNotFoundError:
        return False
    except (OSError, ValueError):
        return True
    return stat.state_code not in "ZX" and stat.start_ticks == process.start_time
