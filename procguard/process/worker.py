"""Manages one worker's processes for the *guard*, ProcGuard's process supervisor.

The ``Lifecycle`` state machine makes the decisions, and this module performs the I/O on the event loop. Other
threads may only read ``Worker.status``, which is replaced atomically before a change is published.

- An *orphan* is a descendant that outlives the worker's main process.
- A *record* is a file that lets a restarted guard find and adopt the worker's process.
- A *token* is a unique ID in each launched process's environment. Its descendants inherit it.

To stop a worker, ``Lifecycle`` signals the main process, then its orphans, and kills what remains after
``stop_timeout``. ``context.end_orphans`` only requests a search, which ``manager.OrphanSweeper`` runs for all
workers together. It passes the result to ``Worker.end_orphans``, and this repeats until no orphan is left.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal as signals
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from math import inf
from pathlib import Path

from procguard.config.worker import WorkerConfig, error_file_of
from procguard.errors import UsageError
from procguard.process import lifecycle
from procguard.process.events import (
    WorkerEnded,
    WorkerEvent,
    WorkerStarted,
    WorkerStatus,
    WorkerUnkillable,
)
from procguard.process.exits import ExitKind, Stop, WorkerState, may_have_message
from procguard.process.lifecycle import Lifecycle, Stage
from procguard.process.log_rotation import LogFiles
from procguard.process.oom import OomWatch
from procguard.process.orphans import (
    OrphanFinder,
    OrphanSearch,
    ProcessId,
    is_left_behind,
    is_resource_tracker,
)
from procguard.process.pid_file import PidFile
from procguard.process.reaper import Reaper
from procguard.process.records import Record, RecordBook, config_hash
from procguard.process.spawn import Forker, MainProcess, OutOfResources, environment_of, spawn
from procguard.process.termination_message import termination_message
from procguard.system import proc
from procguard.system.event_loop import EventLoop
from procguard.system.files import is_stream
from procguard.system.kernel_calls import pidfd_wait
from procguard.system.signals import signal_number
from procguard.system.threads import report_background_error

_log = logging.getLogger(__name__)

ORPHAN_SEARCH_INTERVAL_S = 0.05
"""Throttles the search for new orphans while known ones are exiting."""
TRACKER_GRACE_S = 3.0
"""How long the ``multiprocessing`` resource tracker may outlive other orphans to clean up shared memory.

Must be less than ``lifecycle.KILL_WAIT_S``.
"""
TAIL_BYTES = 64 << 10
"""How much of the end of stderr is searched for the exit reason, such as a Python exception."""
NOWHERE = Path(os.devnull)
_STOP_SETTINGS = {"stop_signal", "stop_timeout", "depends_on", "pid_file", "log_file", "log_rotation"}
"""The settings needed to stop a worker and clean up after it."""
NO_PID = -1
"""A placeholder for an unknown main PID. It matches no process or session."""


@dataclass(frozen=True, slots=True)
class Output:
    """Paths or file descriptors that receive a worker's output instead of its configured log files."""

    stdout: Path | int
    stderr: Path | int
    foreground: bool = False
    """Whether the worker runs like a foreground shell command.

    It inherits stdin. If it is not a Python process, the stop signal goes to its whole process group.
    """
    forker: Forker | None = None
    """An optional hook that starts a foreground worker by forking instead of executing its command."""


@dataclass
class WorkerContext:
    """State shared by a ``ProcessManager``'s workers.

    Attributes:
        end_orphans: Called as ``end_orphans(worker, kill)`` to find and terminate a worker's orphans.
    """

    loop: EventLoop
    book: RecordBook
    log_files: LogFiles
    orphans: OrphanFinder
    reaper: Reaper
    oom: OomWatch
    logs: Path
    end_orphans: Callable[[Worker, bool], None]
    publish: Callable[[WorkerEvent], None]


class Worker:
    """One local worker and its processes. Use ``configure`` to change its settings."""

    def __init__(self, config: WorkerConfig, context: WorkerContext) -> None:
        self._context = context
        self._command_ids = count(1)  # command ID 0 is reserved for delayed starts
        self._futures: dict[int, Future[bool]] = {}
        self._spawn_error_class = UsageError
        self._process: MainProcess | None = None
        self.orphan_search: OrphanSearch | None = None
        """The criteria for finding the worker's processes. None when the worker has no processes."""
        self._token = ""
        self._started_at: float | None = None
        self._config_hash_at_start = ""
        self._start_count = 0
        self.environment: Mapping[str, str] = {}
        self.output: Output | None = None
        self._orphans: dict[ProcessId, int] = {}
        """The pidfd of each orphan that is still running."""
        self._resource_trackers: set[ProcessId] = set()
        self._kill_trackers_at = inf
        self._killing = False
        self._orphan_count = 0
        self._group_signaled = False
        self._orphan_search_scheduled = False
        self._pid_file: PidFile | None = None
        self.stopped_by_stop_all = False
        """Whether the worker was stopped by ``ProcessManager.stop_all_workers``.

        ``restart_healthy_workers`` restarts such workers, but not those that were stopped individually.
        """
        self.lifecycle = Lifecycle(config.stop_timeout)
        self.configure(config)

    def configure(self, config: WorkerConfig) -> None:
        """Update the settings. Raises ``UsageError`` if they are invalid.

        ``stop_signal`` and ``stop_timeout`` apply immediately. The others apply at the next start.
        """
        self.stop_signal = signal_number(config.stop_signal, f"{config.worker_id}: stop_signal")
        self.config = config
        # Omit defaults from the hash, so that adding a config option does not mark running workers outdated.
        self._config_hash = config_hash(config.model_dump(exclude_defaults=True))
        # Also accept the hash that older releases stored in their records, which includes the defaults.
        self._legacy_hash = config_hash(config.model_dump(exclude=None if config.env_file else {"env_file"}))
        self.lifecycle.stop_timeout_s = config.stop_timeout
        if not self.lifecycle.stoppable:
            self._set_log_paths()
        self._update_status()

    def _set_log_paths(self) -> None:
        self._stream: Path | None = None
        if self.output is not None:
            stdout = self.output.stdout
            stderr = self.output.stderr
            self.log_file = stdout if isinstance(stdout, Path) else NOWHERE
            self.error_file = stderr if isinstance(stderr, Path) else NOWHERE
            return
        name = self.config.log_file
        if name and is_stream(name):
            # A pipe or device could block the worker. It writes to the default file, which is forwarded
            # there.
            self._stream = Path(name)
            name = None
        self.log_file = Path(name or self._context.logs / f"{self.config.worker_id}.log")
        self.error_file = error_file_of(self.log_file)

    def start(
        self,
        future: Future[bool],
        delay_s: float,
        environment: Mapping[str, str],
        output: Output | None = None,
    ) -> None:
        """Request a start.

        ``future`` completes after the spawn attempt, or once a delayed start is queued.
        """
        self._handle_pending_exit()
        self.environment = environment
        self.output = output
        self._handle_event(lifecycle.StartRequested(self._register_command(future), delay_s))

    def stop(self, future: Future[bool], stop: Stop, *, force: bool) -> None:
        """Request a stop. ``future`` completes when all processes have exited or one is unkillable."""
        self._handle_pending_exit()
        self._handle_event(lifecycle.StopRequested(self._register_command(future), stop, force))

    def send_signal(self, number: int) -> bool:
        """Signal the main process. Return False if there is none."""
        if self._process is None or self.lifecycle.stage not in (
            Stage.RUNNING,
            Stage.STOPPING,
            Stage.UNKILLABLE,
        ):
            return False
        self._process.signal(number)
        return True

    @property
    def key(self) -> str:
        """The prefix that all of this worker's tokens share."""
        return self._context.book.key_of(self.config.worker_id)

    def adopt(self, record: Record | None, live_processes: list[tuple[str, ProcessId]]) -> bool:
        """Adopt the worker from a previous guard, and return whether its main process is still running.

        If the main process has exited, publish an exit with unknown status and kill the orphans.

        Args:
            live_processes: A ``(token, process)`` pair for each process of this worker, oldest first.
        """
        if self.lifecycle.stage is not Stage.IDLE or (record is None and not live_processes):
            return False
        process = self._find_main_process(record, live_processes)
        token = next((token for token, found in live_processes if process and found.pid == process.pid), "")
        token = token or (record.token if record else live_processes[0][0])
        self._process = process
        self._token = token
        self.orphan_search = _orphan_search(self.key, process, adopted=True)
        self._started_at = record.started_at if record else None
        self._start_count += 1
        self._forward_output()
        if process is None:
            self._handle_event(lifecycle.Spawned())
            # Replaying a start and an exit makes the state machine clean up as it does after any crash.
            self._handle_event(lifecycle.MainProcessExited(None))
            return False
        self._watch(process, record)
        return True

    def release(self) -> None:
        """Stop watching the processes and leave them running. Pending commands complete with False."""
        for future in self._futures.values():
            future.set_result(False)
        self._futures.clear()
        for pidfd in self._orphans.values():
            self._context.loop.remove_reader(pidfd)
            os.close(pidfd)
        self._orphans.clear()
        if self._process is not None:
            self._context.loop.remove_reader(self._process.pidfd)
            self._process.release()
            self._process = None

    @property
    def main_pid(self) -> int | None:
        """The PID of the main process, until it is reaped."""
        return self._process.pid if self._process else None

    def end_orphans(self, found: Iterable[ProcessId], *, kill: bool) -> None:
        """Watch the orphans in ``found``, and send them SIGKILL or the stop signal."""
        self._killing = kill
        for orphan in found:
            if orphan not in self._orphans:
                pidfd = proc.open_pidfd(orphan.pid, orphan.start_ticks)
                if pidfd is None:
                    continue
                self._orphans[orphan] = pidfd
                if is_left_behind(orphan.pid):
                    self._orphan_count += 1
                self._context.loop.add_reader(pidfd, partial(self._orphan_ended, orphan))
                if is_resource_tracker(orphan.pid):
                    self._resource_trackers.add(orphan)
                elif not kill and not self._was_signaled_with_group(orphan):
                    proc.send_signal(pidfd, self.stop_signal)
                    proc.send_signal(pidfd, signals.SIGCONT)
        if kill:
            self._kill_orphans()
        self._handle_event(lifecycle.OrphansFound(len(self._orphans)))

    def _was_signaled_with_group(self, orphan: ProcessId) -> bool:
        return self._group_signaled and self._process is not None and self._process.group_contains(orphan.pid)

    def _kill_orphans(self) -> None:
        """Send SIGKILL to the orphans. Resource trackers are spared for ``TRACKER_GRACE_S``."""
        now = time.monotonic()
        if self._resource_trackers and self._kill_trackers_at == inf:
            self._kill_trackers_at = now + TRACKER_GRACE_S
            self._context.loop.call_at((self, "trackers"), self._kill_trackers_at, self._kill_orphans)
        for orphan, pidfd in self._orphans.items():
            if orphan not in self._resource_trackers or now >= self._kill_trackers_at:
                proc.send_signal(pidfd, signals.SIGKILL)

    def _orphan_ended(self, orphan: ProcessId) -> None:
        pidfd = self._orphans.pop(orphan)
        self._context.loop.remove_reader(pidfd)
        with contextlib.suppress(ChildProcessError):  # the orphan may not be a child of this process
            pidfd_wait(pidfd, os.WEXITED | os.WNOHANG)
        os.close(pidfd)
        # The exited orphan may have left children of its own. Throttle the search for them, because one
        # search per exit is too slow with many orphans.
        if not self._orphans:
            self._context.end_orphans(self, self._killing)
        elif not self._orphan_search_scheduled:
            self._orphan_search_scheduled = True
            due = time.monotonic() + ORPHAN_SEARCH_INTERVAL_S
            self._context.loop.call_at((self, "orphans"), due, self._search_again)

    def _search_again(self) -> None:
        self._orphan_search_scheduled = False
        if self._orphans:
            self._context.end_orphans(self, self._killing)

    def _handle_event(self, event: lifecycle.Event) -> None:
        effects = self.lifecycle.step(event, time.monotonic())
        for effect in effects:
            self._perform(effect)
        self._context.loop.call_at(
            self, self.lifecycle.next_deadline(), partial(self._handle_event, lifecycle.Tick())
        )
        self._update_status()

    def _perform(self, effect: lifecycle.Effect) -> None:
        if isinstance(effect, lifecycle.Spawn):
            self._spawn()
        elif isinstance(effect, lifecycle.SendStopSignal):
            assert self._process is not None
            if self.output and self.output.foreground:
                self._group_signaled = self._process.signal_group_unless_python(self.stop_signal)
            if not self._group_signaled:
                self._process.signal(self.stop_signal)
            self._process.signal(signals.SIGCONT)  # a suspended process cannot handle the signal
        elif isinstance(effect, lifecycle.KillProcessGroup):
            if self._process is not None:
                self._process.kill_group()
        elif isinstance(effect, lifecycle.EndOrphans):
            self._context.end_orphans(self, effect.kill)
        elif isinstance(effect, lifecycle.CleanUp):
            self._clean_up()
        elif isinstance(effect, lifecycle.CommandDone):
            self._command_done(effect)
        else:
            self._publish(effect)

    def _publish(
        self, effect: lifecycle.PublishStarted | lifecycle.PublishExit | lifecycle.PublishUnkillable
    ) -> None:
        self._update_status()
        now = time.time()
        if isinstance(effect, lifecycle.PublishExit):
            self._context.publish(WorkerEnded(self._name, effect.exit, now))
        elif isinstance(effect, lifecycle.PublishStarted):
            if self._process is not None:  # an adopted worker may have exited while the guard was down
                self._context.publish(
                    WorkerStarted(self._name, self._process.pid, now, self._process.is_adopted)
                )
        else:
            self._context.publish(WorkerUnkillable(self._name, self.main_pid, now))

    def _command_done(self, done: lifecycle.CommandDone) -> None:
        self._update_status()
        future = self._futures.pop(done.command)
        if done.error:
            future.set_exception(self._spawn_error_class(done.error))
        else:
            future.set_result(done.ok)

    def _register_command(self, future: Future[bool]) -> int:
        number = next(self._command_ids)
        self._futures[number] = future
        return number

    def _spawn(self) -> None:
        self._group_signaled = False
        self._set_log_paths()
        self._update_status()
        try:
            process, record = self._spawn_and_write_record()
        except UsageError as error:
            self._spawn_error_class = OutOfResources if isinstance(error, OutOfResources) else UsageError
            self._handle_event(lifecycle.SpawnFailed(str(error)))
            return
        except Exception as error:  # noqa: BLE001 - log the bug and fail the start
            report_background_error(error)
            _log.exception("Internal error while starting %s; please report this bug", self._name)
            self._handle_event(lifecycle.SpawnFailed(f"{self._name}: {error!r}"))
            return
        self._start_count += 1
        self._watch(process, record)

    def _spawn_and_write_record(self) -> tuple[MainProcess, Record]:
        config = self.config
        records = self._context.book
        pid_file = self._configured_pid_file()
        with contextlib.ExitStack() as opened, contextlib.ExitStack() as undo:
            if pid_file:
                pid_file.prepare()
                undo.callback(pid_file.remove_temp_file)
            undo.callback(self._release_log_files)
            output = self.output or Output(self.log_file, self.error_file)
            stdout, stderr = (self._open_output(stream, opened) for stream in (output.stdout, output.stderr))
            self._forward_output()
            token = records.new_token(self._name)
            now = time.time()
            # With these settings, a later guard can stop the worker even if its configuration no longer lists
            # it.
            ending = config.model_dump(mode="json", include=_STOP_SETTINGS, exclude_defaults=True)
            # Write the record first, so that a guard that dies during the spawn leaves a trace of the
            # process.
            intent = Record(self._name, token, proc.boot_id(), self._config_hash, now, ending=ending)
            records.write(intent)
            undo.callback(records.remove, self._name)
            if config.on_supervisor_death == "kill":
                # The *reaper* is a separate process that kills the token's carriers if the guard dies.
                self._context.reaper.add(token)
            process = spawn(
                self._name,
                config.command,
                working_dir=config.working_dir,
                environment=environment_of(os.environ, config.env, self.environment, token),
                stdout=stdout,
                stderr=stderr,
                inherit_stdin=output.foreground,
                forker=output.forker,
            )
            record = replace(intent, pid=process.pid, start_ticks=process.start_ticks)
            records.write(record)
            undo.pop_all()
        self._token = token
        self._started_at = now
        self._pid_file = pid_file
        self.orphan_search = _orphan_search(self.key, process)
        if pid_file:
            pid_file.write(process.pid)
        return process, record

    def _watch(self, process: MainProcess, record: Record | None) -> None:
        self._process = process
        self._orphan_count = 0
        self.stopped_by_stop_all = False
        self._config_hash_at_start = record.config_hash if record else self._config_hash
        self._context.loop.add_reader(process.pidfd, self._main_process_exited)
        if process.is_adopted:
            self._rotate_log_files(process.pid)
            self._pid_file = self._configured_pid_file()
            if self.config.on_supervisor_death == "kill":
                self._context.reaper.add(self._token)
            if record is None or record.pid is None:
                self._context.book.write(self._record_of(process))
        self._handle_event(lifecycle.Spawned())

    def _handle_pending_exit(self) -> None:
        """Handle any pending exit. Commands call this first, so that a crash is not mistaken for a stop."""
        if self._process and self.lifecycle.stage is Stage.RUNNING and self._process.has_ended():
            self._main_process_exited()

    def _main_process_exited(self) -> None:
        process = self._process
        assert process is not None
        self._context.loop.remove_reader(process.pidfd)
        try:
            status = process.status()
        except OSError:  # for example, out of file descriptors; only the exit status is lost
            status = None
        # The low seven bits hold the fatal signal. The kernel's count of OOM kills explains a SIGKILL.
        oom = status is not None and status & 0x7F == signals.SIGKILL and self._context.oom.has_risen()
        # Do not read an adopted worker's stderr, because it may end with output from an earlier process.
        message = ""
        if may_have_message(status) and not process.is_adopted:
            stderr = self._context.log_files.tail(self.error_file, TAIL_BYTES, wait=False)
            message = termination_message(stderr)
        self._handle_event(lifecycle.MainProcessExited(status, oom, message))

    def _clean_up(self) -> None:
        if self._process is not None:
            if self._pid_file:
                self._pid_file.remove(self._process.pid)
            self._process.close()
        self._resource_trackers = set()
        self._kill_trackers_at = inf
        # A timer replaces the earlier one with the same key, so ``inf`` cancels it.
        self._context.loop.call_at((self, "trackers"), inf, self._kill_orphans)
        if self._orphan_count:
            has_daemonized = (
                self.lifecycle.last_exit is not None and self.lifecycle.last_exit.kind is ExitKind.CLEAN
            )
            hint = " (a worker must run in the foreground)" if has_daemonized else ""
            level = logging.WARNING if has_daemonized else logging.INFO
            if self._orphan_count == 1:
                what = "1 process behind; it was"
            else:
                what = f"{self._orphan_count} processes behind; they were"
            _log.log(level, "%s left %s terminated%s", self._name, what, hint)
        self._process = self.orphan_search = self._pid_file = None
        self._release_log_files()
        self._context.book.remove(self._name)
        self._update_status()

    def _find_main_process(
        self, record: Record | None, live_processes: list[tuple[str, ProcessId]]
    ) -> MainProcess | None:
        """Find the worker's running main process, normally by the PID in its record.

        If the previous guard died during a spawn, the record may be missing or outdated. In that case, the
        oldest of ``live_processes`` is taken to be the main process if it is a session leader. Orphans of the
        recorded process are recognized by their token and skipped.
        """
        if record is not None and record.pid is not None:
            if process := MainProcess.adopted(record.pid, record.start_ticks or 0):
                return process
            live_processes = [(token, found) for token, found in live_processes if token != record.token]
        for _, found in live_processes[:1]:
            stat = proc.find_stat(found.pid)
            if stat and stat.session == found.pid:
                return MainProcess.adopted(found.pid, found.start_ticks)
        return None

    def _record_of(self, process: MainProcess) -> Record:
        return Record(
            self._name,
            self._token,
            proc.boot_id(),
            self._config_hash_at_start,
            self._started_at or time.time(),
            process.pid,
            process.start_ticks,
            self.config.model_dump(mode="json", include=_STOP_SETTINGS, exclude_defaults=True),
        )

    def _open_output(self, target: Path | int, opened: contextlib.ExitStack) -> int:
        rotation = self.config.log_rotation
        log_files = self._context.log_files
        if isinstance(target, int):
            descriptor = os.dup(target)
        else:
            try:
                descriptor = log_files.open(target, bytes_max=rotation.max_bytes, backups=rotation.backups)
            except UsageError as error:
                raise UsageError(f"{self._name}: {error}") from None
        opened.callback(os.close, descriptor)
        return descriptor

    def _configured_pid_file(self) -> PidFile | None:
        return PidFile(self._name, Path(self.config.pid_file)) if self.config.pid_file else None

    def _rotate_log_files(self, pid: int) -> None:
        rotation = self.config.log_rotation
        for fd, path in enumerate((self.log_file, self.error_file), start=1):
            if not is_stream(path):
                self._context.log_files.add(
                    path, bytes_max=rotation.max_bytes, backups=rotation.backups, writer=(pid, fd)
                )

    def _forward_output(self) -> None:
        for path in (self.log_file, self.error_file):
            self._context.log_files.forward(path, self._stream)

    def _release_log_files(self) -> None:
        for path in (self.log_file, self.error_file):
            self._context.log_files.end_run(path)

    @property
    def _name(self) -> str:
        return self.config.worker_id

    def _update_status(self) -> None:
        state = self.lifecycle.state
        runs = self._process is not None and state in _STATES_WITH_PID
        wait_s = self.lifecycle.start_at - time.monotonic()
        self.status = WorkerStatus(
            worker_id=self._name,
            state=state,
            pid=self._process.pid if self._process and runs else None,
            started_at=self._started_at if runs else None,
            restarts=max(0, self._start_count - 1),
            last_exit=self.lifecycle.last_exit,
            log_file=str(self.log_file),
            adopted=runs and self._process is not None and self._process.is_adopted,
            next_start_at=time.time() + wait_s if wait_s < inf else None,
            error_file=str(self.error_file),
            outdated=runs and self._config_hash_at_start not in (self._config_hash, self._legacy_hash),
        )


_STATES_WITH_PID = (WorkerState.RUNNING, WorkerState.STOPPING, WorkerState.UNKILLABLE)


def _orphan_search(key: str, process: MainProcess | None, *, adopted: bool = False) -> OrphanSearch:
    if process is None:
        return OrphanSearch(key, NO_PID, 0, adopted)
    return OrphanSearch(key, process.pid, process.start_ticks, adopted)
