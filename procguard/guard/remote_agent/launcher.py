"""Runs one worker process on behalf of the *guard*, a supervisor on another host.

Three threads each have their own connection to the guard, so that they cannot block each other: one
long-polls for commands, one reports events, and one uploads the worker's output. The ``LauncherCore`` state
machine decides when the worker runs. It takes an event and returns *effects*, such as starting the worker.
Starts and stops are asynchronous, and their results come back as events.
"""

from __future__ import annotations

import json
import logging
import os
import random
import signal
import socket
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import quote

from procguard.config.worker import WorkerConfig
from procguard.errors import Conflict, GuardUnreachable, NotRegistered, ProcGuardError
from procguard.exit_codes import USAGE
from procguard.guard.monitoring.failure_delivery import FailureDetails
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.tasks_file import tasks_environment
from procguard.guard.remote.messages import (
    REMOTE_VARIABLES,
    REPORT_BYTES_MAX,
    EventKind,
    ExitReport,
    HeartbeatAnswer,
    Registered,
    Registration,
    RemoteEvent,
    WorkerReport,
)
from procguard.guard.remote_agent import core
from procguard.guard.remote_agent.core import LauncherCore
from procguard.guard.remote_agent.guard_link import ANSWER_TIMEOUT_S, GuardLink, GuardUrl
from procguard.guard.remote_agent.log_sender import LogSender
from procguard.guard.remote_agent.obituary import ExitReporter
from procguard.guard.remote_agent.record_file import RecordFile
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted
from procguard.process.exits import Exit, Stop
from procguard.process.manager import ProcessManager
from procguard.process.restart_policy import DOUBLINGS_MAX, RestartPolicy
from procguard.process.stop_signals import Terminal, stop_signals
from procguard.system.threads import JobThread, start_thread

_log = logging.getLogger(__name__)

INITIAL_REGISTRATION_TIMEOUT_S = 1.0
"""How long the agent waits for the guard to accept or reject the worker ID before starting the worker."""
RETRY_S = 0.1
RETRY_S_MAX = 2.0
REJECTED_RETRY_S = 5.0
"""The maximum retry delay after the guard rejects a request. An operator usually has to fix the cause."""
DEFAULT_HEARTBEAT_TIMEOUT_S = 120.0
"""Used until the guard has sent its own value."""
SHUTDOWN_FLUSH_S = 2.0
"""Time allowed at shutdown for sending the remaining events and output."""
TERMINAL_CHECK_INTERVAL_S = 5.0
SHUTDOWN_REASON = "its launcher is shutting down"
EMPTY_POLL_PAUSE_S = 0.01
"""Avoids a busy loop while the guard is shutting down, when long polls return immediately."""
_TEXT_CHARS_MAX = 2_000
_REASONS_COUNT_MAX = 20
_SETTINGS_SENT_TO_GUARD = {
    *("max_restarts", "restart_window", "restart_delay", "restart_delay_max", "restart"),
    *("stop_signal", "stop_timeout", "start_period"),
}


class Launcher:
    """Supervises one worker on behalf of a remote guard.

    Args:
        config: the worker's settings.
        directory: the state directory. A restarted remote agent uses it to find and adopt its running worker.
        autostart: start the worker immediately, unless it was stopped earlier.
        zombie_detection: treat a worker as failed if it is a "zombie": still running, but idle for too long.
        exit_reporter: reports the worker's exits to the lighthouse.

    Raises:
        UsageError: another remote agent is using ``directory``, or a setting is invalid.
        StateError: the directory cannot be used.
    """

    def __init__(
        self,
        config: WorkerConfig,
        url: GuardUrl,
        token: str | None,
        directory: Path,
        *,
        autostart: bool = True,
        zombie_detection: bool = True,
        exit_reporter: ExitReporter | None = None,
    ) -> None:
        self._config = config
        self._worker_id = config.worker_id
        self._directory = directory
        self._url = url
        self._token = token
        self._exit_reporter = exit_reporter
        self._records = RecordFile(directory, self._worker_id)
        record = self._records.read(autostart=autostart)
        policy = RestartPolicy(
            config.max_restarts, config.restart_window, config.restart_delay, config.restart_delay_max
        )
        self._core = LauncherCore(record, policy, random.random)
        self._lock = threading.RLock()
        """Serializes ``_step``. Must never be acquired on the ``ProcessManager`` thread."""
        self._manager = ProcessManager(directory)
        self._manager.register_worker_config(self._worker_id, config)
        self._monitor = ProcessMonitor(
            [config], zombie_detection=zombie_detection, process_manager=self._manager, state_dir=directory
        )
        self._sender = LogSender(self._manager, self._worker_id, self._new_link())
        self._jobs = JobThread("procguard-launcher")
        self._threads: list[threading.Thread] = []
        self._terminal = Terminal()
        self._stop_requested = threading.Event()
        self._shutting_down = threading.Event()
        self._wake = threading.Event()
        self._report_due = threading.Event()
        self._last_error = ""
        self._conflict_since = inf
        """When the guard first reported that another agent has this worker ID. ``inf`` if it has not."""
        self._exit_code = 0

    def run(self) -> int:
        """Run until SIGTERM or Ctrl-C, and then stop the worker. Returns the exit code.

        Raises:
            UsageError, Conflict: the guard rejected the initial registration, and there was no running worker
                to adopt.
        """
        with stop_signals(self._on_signal):
            try:
                self._start_up()
                while not self._stop_requested.is_set():
                    self._wait()
                _log.info("Shutting down and stopping %s", self._worker_id)
            finally:
                self.close()
        return self._exit_code

    def stop(self) -> None:
        """Make ``run`` stop the worker and return. A second call sends SIGKILL. Thread-safe."""
        if self._stop_requested.is_set():
            threading.Thread(target=self._kill, name="procguard-force", daemon=True).start()
        self._stop_requested.set()
        self._wake.set()

    def close(self) -> None:
        """Stop the worker, notify the guard, and release all resources."""
        self._step(core.ShuttingDown())
        self._manager.stop_worker(self._worker_id, because=SHUTDOWN_REASON)
        self._jobs.close(SHUTDOWN_FLUSH_S)
        self._shutting_down.set()
        self._report_due.set()
        until = time.monotonic() + SHUTDOWN_FLUSH_S
        for thread in self._threads[1:]:  # skip the command thread, which may be in a long poll
            thread.join(max(0.0, until - time.monotonic()))
        if self._exit_reporter:
            self._exit_reporter.close(max(0.0, until - time.monotonic()))
        self._monitor.stop()
        self._manager.close()
        self._records.close()

    # --- the main thread

    def _start_up(self) -> None:
        # Callbacks of the ``ProcessManager`` must not take ``_lock``, so they pass their work to ``_jobs``.
        self._manager.subscribe(lambda event: self._jobs.call(partial(self._on_worker_event, event)))
        self._monitor.set_failure_details_callback(self._on_failures, with_reports=True)
        self._monitor.set_status_callback(lambda worker_id, status, reasons: self._report_due.set())
        self._monitor.start()
        adopted = bool(self._manager.adopt())
        if adopted:
            pid = self._manager.get_worker_status(self._worker_id).pid
            _log.info("Adopted %s from an earlier launcher (pid %s)", self._worker_id, pid)
        try:
            self._register(self._new_link(), INITIAL_REGISTRATION_TIMEOUT_S)
        except GuardUnreachable as error:
            self._log_error_once(error)
        except ProcGuardError as error:
            # Exiting would stop the adopted worker, so in that case ``_poll_commands`` keeps trying to
            # register.
            if not adopted:
                raise
            self._log_error_once(error)
        self._step(core.LauncherStarted(adopted))
        for target in (self._poll_commands, self._report_events, self._ship_logs):
            self._threads.append(start_thread(f"procguard{target.__name__}", target))

    def _wait(self) -> None:
        with self._lock:
            deadline = self._core.next_deadline()
        self._wake.wait(min(TERMINAL_CHECK_INTERVAL_S, max(0.0, deadline - time.monotonic())))
        self._wake.clear()
        if time.monotonic() >= deadline:
            self._step(core.Tick())
        self._terminal.poll()

    def _on_signal(self, number: int) -> None:
        # SIGHUP stops the agent only if its terminal has closed, because users also send it for a reload.
        if number != signal.SIGHUP or self._terminal.hung_up:
            self.stop()

    def _kill(self) -> None:
        self._manager.stop_worker(self._worker_id, force=True, because=SHUTDOWN_REASON)

    # --- the worker

    def _step(self, event: core.Event) -> None:
        with self._lock:
            for effect in self._core.step(event, time.monotonic()):
                self._perform(effect)
            # The core keeps events and command results until the guard has acknowledged them.
            if self._core.has_unconfirmed:
                self._report_due.set()
        self._wake.set()

    def _perform(self, effect: core.Effect) -> None:
        match effect:
            case core.Save():
                self._records.write(effect.record)
            case core.Log():
                _log.log(
                    logging.WARNING if effect.is_warning else logging.INFO,
                    "%s: %s", self._worker_id, effect.text,
                )  # fmt: skip
            case core.StartWorker():
                self._begin_start(effect)
            case core.StopWorker():
                stop = Stop(effect.reason, effect.because)
                future = self._manager.begin_stop(self._worker_id, stop, effect.force)
                self._report_result_when_done(future, effect.epoch, effect.number)
            case core.SignalWorker():
                sent = self._manager.kill_worker(self._worker_id, effect.signal)
                error = "" if sent else f"{self._worker_id} is not running"
                self._jobs.call(
                    lambda: self._step(core.CommandDone(effect.epoch, effect.number, sent, error))
                )

    def _begin_start(self, start: core.StartWorker) -> None:
        # With a variable such as ``LD_PRELOAD``, any server at the guard's URL could run code on this host.
        if others := ", ".join(sorted(start.environment.keys() - REMOTE_VARIABLES)):
            _log.warning(
                "Starting %s without the guard's environment variables %s; pass any that it needs with --env",
                self._worker_id,
                others[:_TEXT_CHARS_MAX],
            )
        environment = {
            **{name: value for name, value in start.environment.items() if name in REMOTE_VARIABLES},
            **self._monitor.environment(self._worker_id),
            **tasks_environment(self._worker_id, self._directory / "tasks.json", start.tasks),
        }
        future = self._manager.begin_start(self._worker_id, start.delay_s, environment)
        if start.number is None:
            future.add_done_callback(self._report_start_failure)
        else:
            self._report_result_when_done(future, start.epoch, start.number)

    def _report_start_failure(self, future: Future[bool]) -> None:
        """Report the error if a start that the remote agent initiated has failed.

        Such a start has no command result, so the guard receives the error as a failure event.
        """
        if (error := future.exception()) is not None:
            event = self._make_event(
                EventKind.FAILED, text=f"could not be started: {error}"[:_TEXT_CHARS_MAX]
            )
            _log.error("%s could not be started: %s", self._worker_id, error)
            self._jobs.call(lambda: self._step(event))

    def _report_result_when_done(self, future: Future[bool], epoch: int, number: int | None) -> None:
        """If the guard requested this start or stop, report the outcome when ``future`` completes.

        ``number`` is the sequence number of the guard's command, or None if the agent acted on its own.
        ``epoch`` is the guard's generation number, which changes each time the guard restarts.
        """
        if number is None:
            return

        def answer(future: Future[bool]) -> None:
            error = future.exception()
            ok = error is None and future.result()
            why = str(error)[:_TEXT_CHARS_MAX] if error else ""
            self._jobs.call(lambda: self._step(core.CommandDone(epoch, number, ok, why)))

        future.add_done_callback(answer)

    def _on_worker_event(self, event: WorkerEvent) -> None:
        if isinstance(event, WorkerStarted):
            _log.info("%s runs (pid %d)", self._worker_id, event.pid)
            if self._exit_reporter:
                self._exit_reporter.record_start(event.pid)
            remote_event = self._make_event(
                EventKind.STARTED, pid=event.pid, adopted=event.adopted, at=event.at
            )
        elif isinstance(event, WorkerEnded):
            _log.info("%s exited: %s", self._worker_id, event.exit.text)
            if self._exit_reporter:
                self._exit_reporter.report_exit(event.exit)
            remote_event = self._make_event(EventKind.ENDED, exit=_exit_report(event.exit), at=event.at)
        else:
            _log.error("%s (pid %s) is still running after SIGKILL", self._worker_id, event.pid)
            remote_event = self._make_event(EventKind.UNKILLABLE, pid=event.pid, at=event.at)
        self._step(remote_event)

    def _on_failures(self, failures: list[FailureDetails]) -> None:
        """Queue a ``FAILED`` event for each failure. Runs on the ``ProcessMonitor`` callback thread."""
        for failure in failures:
            event = self._make_event(
                EventKind.FAILED,
                at=failure.at,
                pid=failure.pid,
                text=failure.text[:_TEXT_CHARS_MAX],
                hung=failure.reason.hung,
                report=_trimmed_report(failure.report),
            )
            self._jobs.call(partial(self._step, event))

    def _make_event(self, kind: EventKind, at: float | None = None, **fields: Any) -> RemoteEvent:
        """Create an event with a placeholder for ``seq``, which ``LauncherCore`` assigns."""
        return RemoteEvent(seq=1, kind=kind, at=time.time() if at is None else at, **fields)

    def _worker_report(self) -> WorkerReport:
        """Return the worker's current status, for a registration or a heartbeat.

        The caller must hold ``_lock``, so that newer reports get higher sequence numbers.
        """
        status = self._manager.get_worker_status(self._worker_id)
        usage = self._monitor.get_usage(self._worker_id) if status.pid is not None else None
        due = status.next_start_at
        return WorkerReport(
            state=status.state,
            health=self._monitor.get_status(self._worker_id),
            reasons=tuple(
                [
                    text[:_TEXT_CHARS_MAX]
                    for text in self._monitor.get_reasons(self._worker_id)[:_REASONS_COUNT_MAX]
                ]
            ),
            pid=status.pid,
            started_at=status.started_at,
            restarts=status.restarts,
            next_start_in_s=None if due is None else max(0.0, due - time.time()),
            stays_down=self._core.stays_down,
            last_exit=_exit_report(status.last_exit) if status.last_exit else None,
            adopted=status.adopted,
            rss_bytes=usage.rss_bytes if usage else None,
            cpu_percent=usage.cpu_percent if usage else None,
            number=time.monotonic_ns(),  # a sequence number that keeps increasing across agent restarts
        )

    # --- the guard

    def _new_link(self) -> GuardLink:
        return GuardLink(self._url, self._token)

    def _register(self, link: GuardLink, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        with self._lock:
            registration = Registration(
                worker_id=self._worker_id,
                launcher_id=self._core.record.launcher_id,
                host=socket.gethostname(),
                pid=os.getpid(),
                command=tuple([word[:_TEXT_CHARS_MAX] for word in self._config.command]),
                settings=self._config.model_dump(
                    mode="json", include=_SETTINGS_SENT_TO_GUARD, exclude_defaults=True
                ),
                worker=self._worker_report(),
                next_event=self._core.next_event,
            )
        body = registration.model_dump_json().encode()
        answer = link.post("/api/workers/register", body, Registered, timeout_s=timeout_s)
        self._step(answer)
        self._last_error = ""
        self._conflict_since = inf
        _log.info("Registered at %s", self._url)
        self._report_due.set()

    def _send_heartbeat(self, link: GuardLink, wait_s: float) -> bool:
        """Send one heartbeat, and return whether the guard's reply contains a command."""
        with self._lock:  # the worker status must not be older than the events that are sent with it
            heartbeat = self._core.heartbeat(self._worker_report(), wait_s)
        if heartbeat is None:
            return False
        path = f"/api/workers/{quote(self._worker_id)}/heartbeat"
        body = heartbeat.model_dump_json(exclude_defaults=True).encode()
        try:
            answer = link.post(path, body, HeartbeatAnswer, timeout_s=wait_s + ANSWER_TIMEOUT_S)
        except NotRegistered:
            self._step(core.RegistrationLost(heartbeat.epoch))
            return False
        self._step(core.GuardAnswered(heartbeat, answer))
        return bool(answer.commands)

    def _poll_commands(self) -> None:
        """Long-poll for commands by keeping one heartbeat outstanding at all times."""
        link = self._new_link()
        failures = 0
        while not self._shutting_down.is_set():
            try:
                if (guard := self._core.guard) is None:
                    self._register(link)
                    continue
                begun = time.monotonic()
                has_command = self._send_heartbeat(link, guard.heartbeat_interval_s)
                if self._last_error:
                    self._last_error = ""
                    _log.info("Reconnected to %s", self._url)
                failures = 0
                if not has_command and time.monotonic() - begun < EMPTY_POLL_PAUSE_S:
                    self._shutting_down.wait(EMPTY_POLL_PAUSE_S)
            except ProcGuardError as error:
                self._log_error_once(error)
                if isinstance(error, Conflict):
                    self._stop_if_replaced(error)
                failures += 1
                longest_s = RETRY_S_MAX if isinstance(error, GuardUnreachable) else REJECTED_RETRY_S
                self._shutting_down.wait(retry_delay_s(failures, longest_s))

    def _report_events(self) -> None:
        """Report events immediately. If that fails, the next long-poll heartbeat carries them."""
        link = self._new_link()
        while True:
            self._report_due.wait()
            self._report_due.clear()
            is_last = self._shutting_down.is_set()
            with suppress(ProcGuardError):
                self._send_heartbeat(link, 0.0)
            if is_last:
                return

    def _ship_logs(self) -> None:
        """Upload the worker's output. At shutdown, flush the rest unless the guard stops accepting data."""
        known = None
        pause_s = 0.0
        is_done = False
        while not is_done:
            is_last = self._shutting_down.wait(pause_s)
            guard = self._core.guard
            pause_s = RETRY_S
            # ``guard`` is the response to the latest registration. Each new one says where to resume.
            if guard is not None and guard is not known:
                self._sender.resume_from(guard.log_ends)
            known = guard
            try:
                if guard is not None:
                    pause_s = self._sender.send(self._core.record.launcher_id)
                is_done = is_last and (guard is None or not self._sender.can_send_more)
            except ProcGuardError:  # the command thread logs the cause
                pause_s = RETRY_S_MAX
                is_done = is_last

    def _stop_if_replaced(self, error: Conflict) -> None:
        """Shut down if another remote agent has taken this worker ID, so that the worker does not run twice.

        The other remote agent may already be dead, in which case the guard frees the ID after one heartbeat
        timeout. This remote agent therefore shuts down only after the conflict has lasted for two timeouts.
        """
        now = time.monotonic()
        self._conflict_since = min(self._conflict_since, now)
        timeout_s = 2 * (self._core.timeout_s or DEFAULT_HEARTBEAT_TIMEOUT_S)
        if now - self._conflict_since > timeout_s and not self._stop_requested.is_set():
            _log.error("Stopping %s because it now runs elsewhere: %s", self._worker_id, error)
            self._exit_code = USAGE
            self.stop()

    def _log_error_once(self, error: ProcGuardError) -> None:
        """Log an error unless it equals the previous error. All network errors count as equal."""
        error_key = type(error).__name__ if isinstance(error, GuardUnreachable) else str(error)
        if error_key != self._last_error:
            self._last_error = error_key
            _log.warning("%s; %s keeps running while the launcher retries", error, self._worker_id)


def _exit_report(exit_: Exit) -> ExitReport:
    return ExitReport(
        kind=exit_.kind,
        code=exit_.code,
        signal=exit_.signal,
        core_dumped=exit_.core_dumped,
        text=exit_.text[:_TEXT_CHARS_MAX],
    )


def _trimmed_report(report: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Shrink an oversized failure report by dropping its bulkiest fields, such as stack traces."""
    if report is None:
        return None
    short = dict(report)
    for key in ("stacks", "threads", "stderr"):
        if len(json.dumps(short)) > REPORT_BYTES_MAX // 2:
            short.pop(key, None)
    return short


def retry_delay_s(failures: int, longest_s: float) -> float:
    """Return a jittered exponential backoff. The exponent is capped to avoid overflow in a long outage."""
    return min(RETRY_S * 2.0 ** min(failures, DOUBLINGS_MAX), longest_s) * (1 - random.random() / 2)
