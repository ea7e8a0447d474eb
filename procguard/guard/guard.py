"""``ProcGuard``: runs a *guard*, the process that supervises the workers listed in a configuration file.

::

    guard = ProcGuard("configs/procguard_config.yaml")
    raise SystemExit(guard.run())

This class owns the lifecycle of the guard's components. Startup and recovery run on background threads.

``run`` returns when the guard is told to stop, when recovery fails permanently, or when all workers have
exited and none will restart. A guard that has no workers, or that has workers on other machines, runs until
it is stopped.

``recovery.handler`` restarts workers, and ``event_router`` brings it the failures that the monitor, the
adapter and the remote agents (``Launchers``) report.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
import threading
import time
from pathlib import Path

from procguard.config.problems import Problem, format_problems
from procguard.env import guard_folders
from procguard.errors import ConfigError, GuardError, ProcGuardError, StateError, UsageError
from procguard.guard.all_workers import AllWorkers
from procguard.guard.communication.base import CheckpointAdapter, CommunicationAdapter
from procguard.guard.communication.registry import make_adapter
from procguard.guard.config.loader import ConfigLoader
from procguard.guard.config.schema import GuardConfig
from procguard.guard.config_file import absolute_path, checked
from procguard.guard.control.commands import GuardCommands
from procguard.guard.control.server import ControlServer
from procguard.guard.control.snapshot import GuardState, GuardStatus
from procguard.guard.event_log import EventLog
from procguard.guard.event_router import EventRouter
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.desired_state import DesiredState
from procguard.guard.recovery.handler import FailureHandler, OutcomeKind, RecoveryOutcome
from procguard.guard.recovery.plan import max_stop_duration
from procguard.guard.recovery.reload import Reload, ReloadResult
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.workers import DIRECTORY_SUFFIX
from procguard.guard.remote.launchers import Launchers
from procguard.guard.remote.workers import RemoteWorkers
from procguard.guard.systemd import ServiceManager
from procguard.process.events import WorkerEnded, WorkerEvent
from procguard.process.exits import StopReason
from procguard.process.manager import ProcessManager
from procguard.process.stop_signals import Terminal, stop_signals, surviving
from procguard.system.files import is_disk_full
from procguard.system.logs import log_file, log_output
from procguard.system.open_files import raise_limit
from procguard.system.threads import JobThread

_log = logging.getLogger(__name__)

EXIT_FAILED = 1
EXIT_USAGE = 2
NAMES_SHOWN_MAX = 5
"""How many worker names the shutdown log message lists."""
CHECK_INTERVAL_S = 5.0
"""How often the main loop checks the state file's lock, free disk space, and whether the terminal is open."""
REMOTE_DIRECTORY = "remote"
THREAD_JOIN_TIMEOUT_S = 10.0
"""How long shutdown waits for the background thread, which may be in a communication adapter call.

This is longer than the adapter's default timeout.
"""
OPEN_FILES_WANTED = 1 << 16
"""The open file limit to request. The common default of 1,024 is enough for only about 250 workers."""


class ProcGuard:
    """Supervises the worker processes defined in a configuration file.

    Calling :meth:`run` is enough. To control each startup step, first call :meth:`load_config`,
    :meth:`setup_logging`, :meth:`initialize_components`, and :meth:`start_workers` in that order. After
    initialization, the components are available as ``state_manager``, ``process_manager``,
    ``process_monitor``, ``failure_handler``, and ``communication_adapter``.

    Args:
        config_path: Path of the YAML configuration file.
        checkpoint_adapter: Called before a recovery stops workers and after it restarts them.
        web: Serve the HTTP API and the dashboard regardless of ``web.enabled``.
    """

    def __init__(
        self,
        config_path: str | os.PathLike[str],
        *,
        checkpoint_adapter: CheckpointAdapter | None = None,
        web: bool = False,
    ) -> None:
        self.config_path = Path(config_path)
        self._config_file = absolute_path(self.config_path)
        self._config_warnings: list[Problem] = []
        self._full_directories: list[Path] = []
        self._web = web
        self.checkpoint_adapter = checkpoint_adapter
        self.config: GuardConfig | None = None
        self._stack = contextlib.ExitStack()
        self._initialized = False
        self._stop_requested = threading.Event()
        self._wake = threading.Event()
        self._started = False
        self._has_adopted = threading.Event()
        self._terminal = Terminal()
        self._is_under_nohup = False
        self._reload_lock = threading.Lock()
        self._exit_code = 0
        self._exit_reason = ""
        self._started_at = time.time()
        self._logging_is_set_up = False

    def load_config(self) -> GuardConfig:
        """Load and validate the configuration file. Raises ``ConfigError`` with one line per error."""
        self._config_file = absolute_path(Path(self.config_path))
        loader = ConfigLoader(self.config_path)
        self.config = loader.load()
        self._config_warnings = loader.warnings
        return self.config

    def setup_logging(self) -> None:
        """Apply the configuration's ``logging`` section until :meth:`close` is called."""
        if not self._logging_is_set_up:
            wanted = self._get_config().logging
            fd = self._stack.enter_context(log_file(wanted.file))
            self._stack.enter_context(log_output(wanted.format, wanted.level, fd, wanted.file))
            self._logging_is_set_up = True

    def initialize_components(self) -> None:
        """Create the components without starting them.

        Raises:
            StateError: The state file is unusable or is locked by another guard.
            UsageError: The communication adapter cannot be created.
        """
        if self._initialized:
            return
        config = self._get_config()
        for warning in self._config_warnings:
            _log.warning("%s", warning)
        raise_limit(OPEN_FILES_WANTED)
        self._worker_configs = {worker.worker_id: worker for worker in config.workers}
        state_file = Path(config.state.state_file)
        directory = state_file.with_name(state_file.name + DIRECTORY_SUFFIX)
        self.event_log = EventLog()
        self.state_manager = StateManager(state_file, config.state.auto_save)
        self.state_manager.lock()
        self._stack.callback(self.state_manager.close)
        self.process_manager = ProcessManager(directory)
        for worker in config.workers:
            self.process_manager.register_worker_config(worker.worker_id, worker)
        monitoring = config.monitoring
        self.process_monitor = ProcessMonitor(
            config.workers,
            monitoring.interval,
            monitoring.heartbeat_timeout,
            monitoring.zombie_detection,
            monitoring.cpu_threshold,
            monitoring.memory_threshold,
            process_manager=self.process_manager,
            state_dir=directory,
        )
        launchers = Launchers(
            directory / REMOTE_DIRECTORY,
            monitoring.heartbeat_timeout,
            recovers=config.recovery.enable_auto_recovery,
            is_local=self.process_manager.__contains__,
            has_local=lambda: any(status.pid for status in self.process_manager.statuses().values()),
            on_effect=lambda effect: self._events.remote_effect(effect),  # noqa: PLW0108 - created below
        )
        self.remote_workers = RemoteWorkers(launchers)
        workers = AllWorkers(
            self._worker_configs, self.process_manager, self.process_monitor, self.remote_workers
        )
        self.communication_adapter: CommunicationAdapter = make_adapter(config)
        self.failure_handler = FailureHandler(
            self.state_manager,
            workers,
            config.recovery.model_dump(),
            adapter=self.communication_adapter,
            checkpoint=self.checkpoint_adapter,
            worker_config=workers.config_of,
            environment=workers.environment,
            health=workers.get_status,
        )
        self._events: EventRouter = EventRouter(
            workers,
            self.process_monitor,
            self.state_manager,
            self.communication_adapter,
            self.failure_handler,
            self.event_log,
        )
        self._reload = Reload(
            self._worker_configs,
            self.process_manager,
            self.process_monitor,
            self.failure_handler,
            self.state_manager,
            self.communication_adapter,
            worker_exists=lambda worker_id: worker_id in workers.statuses(),
        )
        self._commands = GuardCommands(
            workers=workers,
            recovery=self.failure_handler,
            state=self.state_manager,
            event_log=self.event_log,
            reports=self.process_monitor.reports,
            get_guard_status=self._status,
            ended_at=self.event_log.ended_at,
            reload=lambda: self.reload()._asdict(),
        )
        self._service = ServiceManager(os.environ)
        self._jobs = JobThread("procguard-jobs")
        self._initialized = True

    def start_workers(self) -> bool:
        """Adopt running workers, resume any interrupted recovery, and start the remaining workers.

        Workers that a previous guard left running are adopted without a restart. Later calls have no effect.

        Returns:
            False if a recovery failed or was interrupted, or if a worker failed to start while automatic
            recovery is disabled. True otherwise.

        Raises:
            StateError: Another guard is using the control socket.
            GuardError: The web server cannot start.
            UsageError: The communication adapter cannot be initialized, or the ``web`` extra is missing.
        """
        self.initialize_components()
        if self._started:
            return self.failure_handler.gave_up is None
        self._started = True
        with self._reload_lock:
            self._start_services()
            # This also completes a reload that the previous guard left unfinished, which ``finish`` records.
            outcome = self.failure_handler.resume(self._worker_configs, first=self._adopt_workers)
            self._reload.finish()
            return bool(outcome)

    def reload(self) -> ReloadResult:
        """Reload the configuration file, and start, stop, or restart workers to match it.

        Unchanged workers keep running. Changes outside the ``workers`` section require a guard restart.
        Thread-safe, but must not be called from a callback.

        Raises:
            ConfigError: The file is invalid or empty. No changes are applied.
            GuardError: The guard has not started or is shutting down.
        """
        with self._reload_lock:
            if not self._started or self._stop_requested.is_set():
                raise GuardError(
                    "cannot reload while the guard is starting or shutting down; the file is read at startup"
                )
            after, problems = checked(self._config_file, replaces=self._get_config(), warn=_log.warning)
            if after is None or problems:
                self.event_log.add("reload", "reload rejected: the configuration is invalid")
                raise ConfigError(format_problems(problems))
            result = self._reload.apply(self._get_config(), after)
            self.config = self._get_config().model_copy(update={"workers": after.workers})
            # If shutdown interrupts a reload, the reload is completed when the guard next starts.
            if not self._stop_requested.is_set():
                self._reload.finish()
        self.event_log.add("reload", f"configuration reloaded: {result}")
        result.log()
        self._jobs.call(self._stop_if_complete)
        return result

    def run(self) -> int:
        """Supervise the workers until they finish or the guard is stopped, and return the exit code.

        If called on the main thread, this also handles signals. SIGTERM and SIGINT stop the guard, as does
        closing its terminal (except under ``nohup``). SIGHUP from any other source reloads the configuration.
        """
        self._is_under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        with contextlib.ExitStack() as at_exit:
            # Keep the signal handlers during close(), so that a second signal can force-kill the workers
            at_exit.enter_context(stop_signals(self._on_signal, although_ignored=(signal.SIGHUP,)))
            at_exit.enter_context(surviving(signal.SIGUSR2))  # log rotation sends it to supervisors
            at_exit.callback(self.close)
            self._get_config()
            self.setup_logging()
            self.initialize_components()
            _log.info("Supervising %d workers from %s", len(self._get_config().workers), self.config_path)
            self._jobs.call(self._start_all)
            while not self._stop_requested.is_set():
                self._wake.wait(min(CHECK_INTERVAL_S, self._service.watchdog_interval_s or CHECK_INTERVAL_S))
                self._wake.clear()
                self._service.ping_watchdog()
                self.state_manager.check_lock()
                self._check_storage()
                # Track the terminal, so that ``_on_signal`` can tell its hangup from a request to reload.
                self._terminal.poll()
            self._service.stopping(self._exit_reason or "stop requested")
            self._log_stop()
        return self._exit_code

    def _check_storage(self) -> None:
        """Check for a full disk, and retry saving the state file if the last write failed."""
        config = self._get_config()
        directories = {Path(file).parent for file in (config.state.state_file, config.logging.file) if file}
        self._full_directories = [directory for directory in directories if is_disk_full(directory)]
        if self.state_manager.write_error:
            with contextlib.suppress(StateError):
                self.state_manager.save()

    def _storage_warnings(self) -> tuple[str, ...]:
        full = {*self._full_directories, *self.process_manager.full_log_directories()}
        warnings = [f"disk full: {', '.join(map(str, sorted(full)))}"] if full else []
        if error := self.state_manager.write_error:
            warnings.append(f"state is not being saved: {error}")
        return tuple(warnings)

    def _log_stop(self) -> None:
        living = [
            worker_id
            for worker_id, status in self.process_manager.statuses().items()
            if status.pid is not None
        ]
        configs = dict(self._worker_configs)
        timeouts = {
            worker_id: configs[worker_id].stop_timeout for worker_id in living if worker_id in configs
        }
        longest_s = max_stop_duration(
            timeouts, {worker_id: config.depends_on for worker_id, config in configs.items()}
        )
        ellipsis = ", ..." if len(living) > NAMES_SHOWN_MAX else ""
        waits = f"; {', '.join(living[:NAMES_SHOWN_MAX])}{ellipsis} "
        waits += f"may take up to {longest_s:g} s to exit; repeat the signal to kill immediately"
        level = logging.ERROR if self._exit_code else logging.INFO
        _log.log(level, "Shutting down: %s%s", self._exit_reason or "stop requested", waits if living else "")

    def stop(self) -> None:
        """Make :meth:`run` stop all workers and return. A second call force-kills them. Thread-safe."""
        if self._stop_requested.is_set() and self._started:
            threading.Thread(target=self._force_kill_workers, name="procguard-force").start()
        self._stop_requested.set()
        self._wake.set()

    def close(self) -> None:
        """Stop all workers and release all resources. Idempotent."""
        self._stop_requested.set()
        with contextlib.ExitStack() as parts:  # callbacks run in reverse order, even if one raises
            parts.callback(self._stack.close)
            if self._initialized:
                self._initialized = False
                # Read from the bottom. Detection and recovery end first, so that no stopped worker is
                # restarted. ``close`` records that a shutdown has begun, and ``closed`` that it is complete.
                parts.callback(self._close_adapter)
                parts.callback(self.failure_handler.closed)
                parts.callback(self.process_manager.close)
                parts.callback(self.failure_handler.stop_local_workers)
                parts.callback(self.remote_workers.launchers.close)
                parts.callback(self._jobs.close, THREAD_JOIN_TIMEOUT_S, cancel=True)
                parts.callback(self.failure_handler.close)
                parts.callback(self.process_monitor.stop)
        self._logging_is_set_up = False

    def _close_adapter(self) -> None:
        try:
            self.communication_adapter.close()
        except Exception:  # noqa: BLE001 - a third-party adapter must not block shutdown
            _log.exception(
                "The adapter %s could not be closed", self._get_config().communication.adapter_type
            )

    # --- startup

    def _get_config(self) -> GuardConfig:
        return self.config or self.load_config()

    def _start_services(self) -> None:
        self._events.connect(self.process_manager)
        self.process_manager.subscribe(self._on_worker_event)
        self.failure_handler.subscribe(self._on_recovery_ended)
        self.process_monitor.start()
        if self._web or self._get_config().web.enabled:
            self._serve_web()
        control = ControlServer(
            self._commands,
            Path(self._get_config().state.state_file),
            directories=guard_folders(),
            config=self._config_file,
            started_at=self._started_at,
        )
        control.start()
        self._stack.callback(control.close)

    def _serve_web(self) -> None:
        """Start the web server.

        Errors that may be transient, such as a port in use, raise ``GuardError`` rather than ``ConfigError``,
        so that systemd restarts the guard.
        """
        try:
            from procguard.web.guard_server import guard_server  # lazy: the import takes half a second
        except ImportError as error:
            raise ConfigError(
                f"the web server (web.enabled, --web) requires {error.name}; run pip install "
                "'.[web]' in ProcGuard's clone, or disable it"
            ) from None
        config = self._get_config()
        launchers = self.remote_workers.launchers
        directory = self.process_manager.state_dir
        has_started = self._has_adopted.is_set
        self.web_server = guard_server(config, self._commands, launchers, directory, has_started)
        # Workers on other machines send their heartbeats to this web server. Start their heartbeat timers as
        # late as possible, so that the guard's own startup does not count against the timeout.
        launchers.start()
        try:
            self.web_server.start()
        except ConfigError as error:
            raise GuardError(str(error)) from None
        self._stack.callback(self.web_server.close)

    def _adopt_workers(self, desired: DesiredState) -> None:
        """Adopt the workers that an earlier guard left running. Runs before any slow part of startup."""
        adopted = self.process_manager.adopt()
        for worker_id in adopted:
            if self.process_manager.get_worker_status(worker_id).outdated:
                _log.warning(
                    "%s is running with an outdated configuration; run `procguard reload` to apply the "
                    "current one",
                    worker_id,
                )
        if adopted:
            _log.info("Adopted from an earlier guard: %s", ", ".join(adopted))
        # If the previous guard was killed during shutdown, finish stopping its workers. Do this before
        # opening the communication adapter, which can block for as long as its server is unreachable.
        desired.finish_interrupted_shutdown()
        self._events.open_adapter(self._get_config().communication.adapter_type, self._worker_configs)
        # Report readiness to systemd before starting the workers. Starting them can involve a long recovery,
        # which could exceed systemd's startup timeout.
        self._has_adopted.set()
        self._service.ready(f"guarding {len(self._worker_configs)} workers")
        self._reload.resume(desired)

    def _start_all(self) -> None:
        try:
            self.start_workers()
        except ConfigError as error:
            self._request_exit(EXIT_USAGE, str(error))
        except ProcGuardError as error:
            self._request_exit(EXIT_FAILED, str(error))
        except Exception as error:
            self._request_exit(
                EXIT_FAILED, f"internal error, please report this bug: {type(error).__name__}: {error}"
            )
            raise
        self._stop_if_complete()

    # --- shutdown

    def _on_worker_event(self, event: WorkerEvent) -> None:
        if isinstance(event, WorkerEnded):
            self._jobs.call(self._stop_if_complete)

    def _on_recovery_ended(self, outcome: RecoveryOutcome) -> None:
        if outcome.kind is OutcomeKind.GAVE_UP:
            # Keep the guard running if it has remote workers, so that operators can still control them.
            if self.remote_workers.statuses():
                _log.error(
                    "The guard keeps running for its remote workers; run `procguard start --all` to "
                    "restart them"
                )
            else:
                self._request_exit(outcome.exit_code or EXIT_FAILED, f"recovery failed: {outcome.reason}")
        self._jobs.call(self._stop_if_complete)

    def _stop_if_complete(self) -> None:
        """Shut down once no worker is running or will run, unless remote workers are registered."""
        if self.remote_workers.statuses():
            return
        if (completion := self.failure_handler.completion()) is not None:
            self._request_exit(EXIT_FAILED if completion.failed else 0, completion.text)

    def _request_exit(self, exit_code: int, reason: str) -> None:
        if not self._stop_requested.is_set():
            self._exit_code = exit_code
            self._exit_reason = reason
            self.stop()

    def _reload_by_signal(self) -> None:
        try:
            self.reload()
        except ProcGuardError as error:
            for line in str(error).splitlines():
                _log.error("Reload rejected: %s", line)

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGHUP and not self._terminal.hung_up:
            # A SIGHUP before initialization is ignored, even if startup has already read the configuration.
            if self._initialized:
                self._jobs.call(self._reload_by_signal)
            return
        if number == signal.SIGHUP and (self._is_under_nohup or self._stop_requested.is_set()):
            # When a terminal closes, both the shell and the kernel send SIGHUP. The second SIGHUP must not
            # count as a second stop request, which would kill the workers.
            return
        if not self._stop_requested.is_set():
            self._exit_reason = f"received {signal.Signals(number).name}"
        self.stop()

    def _force_kill_workers(self) -> None:
        with contextlib.suppress(UsageError):  # the process manager is already closed
            self.process_manager.stop_all_workers(force=True, reason=StopReason.SHUTDOWN)

    def _status(self) -> GuardStatus:
        gave_up = self.failure_handler.gave_up
        state = GuardState.RUNNING
        if gave_up is not None:
            state = GuardState.GAVE_UP
        elif self._stop_requested.is_set():
            state = GuardState.STOPPING
        elif self.failure_handler.in_progress:
            state = GuardState.RECOVERING
        return GuardStatus(
            pid=os.getpid(),
            started_at=self._started_at,
            config=str(self._config_file),
            state=state,
            reason=gave_up.reason if gave_up else self._exit_reason,
            exit_code=gave_up.exit_code if gave_up else self._exit_code,
            host=socket.gethostname(),
            warnings=self._storage_warnings(),
        )
