"""Performs the I/O of the ``Hosting`` state machine on background threads.

Storage and the lighthouse's process each have their own thread, so that neither a hung disk nor a slow start
delays the messages to the lighthouse.

The machine decides which launcher hosts the job's lighthouse, through a *lease* in the checkpoint directory.
This node's other processes learn the result from files in a temporary directory: the lighthouse's address,
the job key, and a marker that allows them to train.

The *job key* is the credential that the lighthouse requires. The *directory report* is the file from which
the launcher learns the script's checkpoint directory. ``node_count`` is 0 in a job without replicas.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec.structs import replace

from procguard.admin.query import Observer
from procguard.admin.stop_requests import request_file
from procguard.agent.discovery import hosting, hosting_types
from procguard.agent.discovery.directory_report import (
    ReportedDirectory,
    recording,  # noqa: F401 - its released path
    set_variable,
)
from procguard.agent.discovery.embedded_lighthouse import EmbeddedLighthouse, PortPair, bind_address, can_bind
from procguard.agent.discovery.hosting import Hosting, without_command
from procguard.agent.discovery.hosting_types import Settings
from procguard.agent.plan import digest
from procguard.agent.status.stop_listener import StopListener, log_stop_request, terminate_launcher
from procguard.client.lease_key import LeaseKey
from procguard.env import DIRECTORY_REPORT, LIGHTHOUSE_PORT, Address
from procguard.errors import ProcGuardError, UsageError
from procguard.lighthouse.lease import append_lease, free_space, read_lease, reserve_space
from procguard.report.record import Outcome
from procguard.report.recorder import Recorder
from procguard.snapshots.server.messages import READY_SUFFIX
from procguard.snapshots.storage.failures import may_pass
from procguard.snapshots.storage.locations import BucketUrl, Location, locate
from procguard.system.files import replace_file
from procguard.system.logs import printable
from procguard.system.network.addresses import LOOPBACK, reachable_address
from procguard.system.threads import JobThread, report_background_error
from procguard.system.wakeup import Wakeup
from procguard.transport import address_file
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import try_decode
from procguard.wire.lease_record import LEASE_DIRECTORY, LeaseRecord
from procguard.wire.node_list_messages import NodeListAnswer, NodeListRequest, Presence
from procguard.wire.outcome_messages import JobOutcome
from procguard.wire.protocol import Message
from procguard.wire.rendezvous_messages import RunEnd

_log = logging.getLogger(__name__)

JOB_KEY_VARIABLE = "PROCGUARD_JOB_KEY"
"""Holds a digest that identifies the job. Unlike the job key in ``key_file``, it is not a credential."""
RECONNECT_S = 1.5
UNUSED_S = 5.0
CLOSE_TIMEOUT_S = 3.0
LINGER_S = 2.0
"""How long the lighthouse stays up after the job ends, so that the other nodes can read the result."""
STOP_DELAY_S = 3 * hosting.ASK_S
"""Lets all launchers learn of a stop request. One that has not would restart its workers instead."""
OPEN_TO_ALL = (
    "Any process that can reach the lighthouse can join this job. A new job admits only its own nodes if "
    "they meet in --checkpoint-dir, without --master-addr or --rdzv-endpoint"
)
POLL_S = 0.05
_OUTCOMES: dict[JobOutcome, Outcome] = {
    JobOutcome.FINISHED: "finished",
    JobOutcome.STOPPED: "stopped",
    JobOutcome.FAILED: "failed",
}


class _Connection(NamedTuple):
    observer: Observer
    used_at: float


class HostingThread:
    """Keeps this process and its children connected to the job's lighthouse until ``close``.

    The children find the address file and the directory report through ``os.environ``.

    Args:
        settings: ``token`` identifies this launcher, and ``launch`` describes the options that all nodes
            share. ``is_alone`` means that the job has one node.
        directory: the checkpoint directory, or empty to learn it from the workers.
        lighthouse: the lighthouse that this launcher has started at the fixed address. It is closed with
            this object.
        local_addr: the address at which other nodes reach this one, if the user has set it.
        first_port: the first port to try for a lighthouse on this node.

    Attributes:
        state: the state machine, which other threads may only read. ``answer`` is the lighthouse's latest.
        recorder: the job's incidents and report, if it has replicas.
        on_error: called once, on a background thread, with the error that ``check`` raises.
        on_stop_request: called on that thread if an operator stops the job, before this process gets SIGTERM.
    """

    def __init__(
        self,
        settings: Settings,
        directory: str,
        lighthouse: EmbeddedLighthouse | None = None,
        *,
        local_addr: str | None = None,
        first_port: int = LIGHTHOUSE_PORT,
    ) -> None:
        self.state = Hosting(settings, directory, time.monotonic())
        self.lighthouse = lighthouse
        self.node_count = settings.node_count
        self.on_error: Callable[[Exception], None] | None = None
        self.on_stop_request: Callable[[], None] = lambda: None
        self._settings = settings
        self._stack = ExitStack()
        fixed_address = settings.fixed_address
        self._host = local_addr or reachable_address(fixed_address.host if fixed_address else None)
        self._first_port = fixed_address.port if fixed_address else first_port
        if fixed_address and can_bind(fixed_address.host):
            self._first_port += 2  # on node 0's host, leave its two ports to a launcher that replaces it
        self._ports = lighthouse.ports if lighthouse else None
        # With a fixed address, the nodes need not share the directory, and so cannot get a key from it.
        self._key = LeaseKey(lighthouse.keys if lighthouse else None, is_final=fixed_address is not None)
        self._connected_with = self._key.keys
        self._is_stop_requested = False
        self._has_key_file = False
        self._stop_at = inf
        self._addresses: list[Address] = []
        self._connections: dict[Address, _Connection] = {}
        self._is_closed = False
        self._reserved_in: Location | None = None
        self._inbox: SimpleQueue[Callable[[float], None]] = SimpleQueue()
        self._wakeup = Wakeup()
        files = TemporaryDirectory(prefix="procguard_hosting_", ignore_cleanup_errors=True)
        self._files = Path(self._stack.enter_context(files))
        self._address_file = self._files / "lighthouse"
        self._report = self._files / "directory"
        self._stack.enter_context(set_variable(DIRECTORY_REPORT.name, str(self._report)))
        if settings.is_alone:
            self._report.with_suffix(READY_SUFFIX).touch()
        else:
            self._stack.enter_context(set_variable(address_file.VARIABLE, str(self._address_file)))
        named = ReportedDirectory(directory, self._report)
        self.recorder = Recorder(
            lambda: named.read() or (self.state.answer.directory if self.state.answer else ""),
            lambda: self.state.is_serving,
        )
        self._stop_listener = StopListener(
            lambda: self.recorder.directory if self.state.is_serving else "",
            request_file(LEASE_DIRECTORY, settings.token),
        )
        self._stack.callback(self._stop_listener.close)
        self._storage = JobThread("procguard-lease")
        self._starter = JobThread("procguard-lighthouse")
        self._thread = threading.Thread(target=self._run, name="procguard-hosting", daemon=True)
        self._thread.start()

    @property
    def keys(self) -> MemberKeys | None:
        """The job key, or None if the job is open. Valid once this launcher has joined."""
        return self._key.keys

    @property
    def key_file(self) -> str:
        """The workers' ``PROCGUARD_KEYS``. It is on this node, so that a hung directory delays no restart."""
        return str(self._files / "job.key") if self.keys else ""

    @property
    def is_open_to_network(self) -> bool:
        return self.keys is None and self._ports is not None and self._ports.bind != LOOPBACK

    def hosts(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the nodes and the spares of a job with replicas, if this node hosts its lighthouse."""
        answer = self.state.answer
        return (answer.nodes, answer.spares) if answer else ((), ())

    def wait_until_joined(self, pause: Callable[[float], None] = time.sleep) -> Address:
        """Return the lighthouse's address once this launcher is part of the job.

        Raises:
            UsageError: the address, the directory or the node rank belongs to another job.
            LighthouseUnreachable: the wait timed out.
        """
        while not (self._has_key_file and self.state.address in self._addresses):
            self.check()
            pause(POLL_S)
        if not self._settings.is_alone:
            self._stack.enter_context(
                set_variable(JOB_KEY_VARIABLE, digest([self.state.launch, self.state.job]))
            )
        address = self._addresses[-1]
        if self.node_count:
            job_id = self._settings.job_id or self.state.job
            self.recorder.follow(partial(ZmqMemberTransport, address.host, address.port, self.keys), job_id)
        return address

    def check(self) -> None:
        """Raise the error that keeps this launcher from being part of the job, if there is one."""
        if self.state.error is not None:
            raise self.state.error

    def run_ended(self, end: RunEnd) -> None:
        self._post(partial(self.state.run_ended, end))

    def close(self, presence: Presence = Presence.LEAVING, linger_s: float = 0.0) -> None:
        """Leave the job, stop this node's lighthouse after ``linger_s``, and release the lease."""
        if self._is_closed:
            return
        try:
            self.recorder.finish(_OUTCOMES.get(self.state.outcome.outcome) if self.state.outcome else None)
            self._post(partial(self.state.leave, presence))
            if self._is_stop_requested:
                linger_s = max(linger_s, LINGER_S)
            deadline = time.monotonic() + (linger_s if self.state.is_serving else 0.0)
            while time.monotonic() < deadline:
                time.sleep(POLL_S)
        finally:
            self._is_closed = True
            self._wakeup.wake()
            self._thread.join(CLOSE_TIMEOUT_S)
            self._starter.close(CLOSE_TIMEOUT_S, cancel=True)
            if self.lighthouse is not None:
                self.lighthouse.close()
            self._storage.call(self._release)
            self._storage.close(CLOSE_TIMEOUT_S)
            if self._ports is not None:
                self._ports.close()
            self._wakeup.close()
            self._stack.close()

    def _post(self, event: Callable[[float], None]) -> None:
        """Queue a method of the machine, which the loop calls with the current time."""
        self._inbox.put(event)
        self._wakeup.wake()

    # --- the loop

    def _run(self) -> None:
        try:
            while True:
                # One more turn after ``close`` tells the lighthouse that this launcher leaves.
                is_last = self._is_closed
                self._turn(time.monotonic())
                if is_last:
                    return
                self._wait()
        except Exception as error:  # noqa: BLE001 - raised on the main thread by ``check``
            _log.exception("Internal error; please report this bug")
            report_background_error(error)
            self.state.error = ProcGuardError(f"cannot track the job's lighthouse: {error}")
        finally:
            for address, (observer, _) in self._connections.items():
                # Let the last request reach a lighthouse that is answering.
                is_answering = time.monotonic() - observer.unanswered_since < hosting.ASK_S
                if is_answering and address == self.state.address:
                    observer.transport.close()
                else:
                    observer.close()  # drops unsent requests first, so it cannot block

    def _turn(self, now: float) -> None:
        """Pass all new input to the machine, perform its effects, and publish its state."""
        self._handle_events(now)
        # The lease has named another key, and a connection keeps the key with which it was opened.
        if (keys := self._key.keys) is not self._connected_with:
            self._connected_with = keys
            while self._connections:
                _, connection = self._connections.popitem()
                connection.observer.close()
        for address, (observer, used_at) in list(self._connections.items()):
            for message in observer.receive(try_decode):
                if isinstance(message, NodeListAnswer):
                    self.state.receive(address, message, now)
            if now - used_at > UNUSED_S:
                self._connections.pop(address).observer.close()
        # The workers get the key once this launcher has joined, so it must not change afterward.
        self._key.is_final |= self.state.has_joined
        self._obey_stop_request(now)
        with suppress(OSError):
            self.state.directory_named(os.fsdecode(self._report.read_bytes()))
        for effect in self.state.step(now):
            self._perform(effect, now)
        with suppress(OSError):
            self._publish(now)
        if self.state.error is not None and (on_error := self.on_error) is not None:
            self.on_error = None
            on_error(self.state.error)

    def _obey_stop_request(self, now: float) -> None:
        answer = self.state.answer
        if answer is not None and answer.stop_request and not (self._is_stop_requested or self._is_closed):
            self._is_stop_requested = True
            log_stop_request(answer.stop_request)
            self._stop_at = now + STOP_DELAY_S
            self.on_stop_request()
        if now >= self._stop_at and terminate_launcher():
            self._stop_at = inf

    def _handle_events(self, now: float) -> None:
        while not self._inbox.empty():
            self._inbox.get()(now)

    def _wait(self) -> None:
        fds = (self._wakeup.fileno(),)
        timeout_s = self.state.interval_s
        if (address := self.state.address) is not None and address in self._connections:
            self._connections[address].observer.transport.wait(timeout_s, fds)
        else:
            poller = select.poll()
            poller.register(fds[0], select.POLLIN)
            poller.poll(1000 * timeout_s)
        self._wakeup.clear()

    def _publish(self, now: float) -> None:
        """Write the files that this node's other processes read. A cleaner may have deleted them."""
        address = self.state.address
        ready = self._report.with_suffix(READY_SUFFIX)
        self._files.mkdir(0o700, exist_ok=True)
        if address is not None and (self._addresses[-1:] != [address] or not self._address_file.exists()):
            # Keep the old addresses: a process follows the file only if it lists the one that it was given.
            addresses = [*(other for other in self._addresses if other != address), address]
            replace_file(
                self._address_file,
                address_file.encode_addresses((address.host, address.port) for address in addresses),
            )
            self._addresses = addresses
        if self.state.has_joined:
            if self.keys and not os.path.exists(self.key_file):
                replace_file(self.key_file, self.keys.to_text().encode())
            self._has_key_file = True
        if not ready.exists() and self.state.may_train(now):
            ready.touch()

    def _perform(self, effect: hosting_types.Effect, now: float) -> None:
        if isinstance(effect, hosting_types.Send):
            self._send(effect.address, effect.message, now)
        elif isinstance(effect, hosting_types.Log):
            _log.warning("%s", printable(effect.text))
        elif self._is_closed:
            return
        elif isinstance(effect, hosting_types.AccessLease):
            self._storage.call(partial(self._access, effect))
        else:  # ``StartLighthouse``, whose ``problem`` is a storage error that has delayed it
            if effect.problem and self.node_count:  # other jobs keep training without a lighthouse
                self.recorder.storage_failed(effect.problem, effect.delay_s)
            self._starter.call(partial(self._start, effect.after_epoch))

    def _send(self, address: Address, message: Message, now: float) -> None:
        if address in self._connections:
            observer = self._connections[address].observer
        else:
            observer = Observer(
                ZmqMemberTransport(address.host, address.port, self._connected_with, follows_moves=False),
                RECONNECT_S,
            )
        self._connections[address] = _Connection(observer, now)
        if isinstance(message, NodeListRequest):
            message = message._replace(stop_request=self._stop_listener.request)
        observer.send(message)

    # --- blocking effects

    def _access(self, effect: hosting_types.AccessLease) -> None:
        """Read or append a lease record, and post the result. Runs on the storage thread."""
        record = effect.record
        try:
            directory = locate(effect.directory)
            newest = (
                read_lease(directory, effect.known) if record is None else self._append(directory, record)
            )
            if newest is not None and self._is_own_launch(newest):
                self._key.follow(directory, newest)
        except (OSError, ValueError, UsageError) as error:
            text = getattr(error, "strerror", "") or str(error)
            self._post(partial(self.state.storage_failed, text, may_pass=may_pass(error)))
            return
        self._post(partial(self.state.stored, newest))
        if record and newest and newest.holder == record.holder and not newest.is_released:
            self._key.store(directory, newest.number)
        if newest is not None and not (newest.is_released or self._settings.is_alone or self._is_closed):
            self._reserved_in = directory
            # Set disk space aside, so that the lease can still be written if the disk fills up.
            reserve_space(directory, self._settings.token)

    def _append(self, directory: Location, record: LeaseRecord) -> LeaseRecord | None:
        """Try to write ``record``, and return the newest record, which may be a competitor's."""
        # This node contends for the first time. Reserve ports now, because the record must name the address
        # of a lighthouse that starts only if the write wins.
        if not record.address:
            self._ports = self._ports or PortPair.first_free(bind_address(self._host), self._first_port)
            record = replace(record, address=str(Address(self._host, self._ports.port)))
        # The record has only the job key's public half. The winner stores the secret half (``_key.store``),
        # and the other launchers load it (``_key.follow``).
        public = self._key.public_for(record, name=digest([record.launch, record.job]))
        return append_lease(directory, replace(record, key=public))

    def _is_own_launch(self, record: LeaseRecord) -> bool:
        """Compare the descriptions of the launch. An earlier release's also has the command's text."""
        return self._settings.launch in (record.launch, without_command(record.launch))

    def _release(self) -> None:
        """Release the lease. The loop has exited, so first apply the storage results that it has missed."""
        self._handle_events(time.monotonic())
        effect = self.state.release()
        if effect and (isinstance(locate(effect.directory), BucketUrl) or os.path.isdir(effect.directory)):
            self._access(effect)
        if self._reserved_in is not None:
            # The holder of a job that has ended frees the space of all launchers (None), even lost ones.
            is_last = effect is not None and self.state.outcome is not None
            free_space(self._reserved_in, None if is_last else self._settings.token)

    def _start(self, after_epoch: int) -> None:
        assert self._ports is not None
        if self.lighthouse is not None:
            self.lighthouse.close()
        try:
            settings = self._settings
            self.lighthouse = EmbeddedLighthouse(
                self._ports, settings.token, self.state.launch, after_epoch, self.keys
            )
        except ProcGuardError as error:
            self.lighthouse = None
            self._post(partial(self.state.lighthouse_failed, str(error)))
