"""Implements ``--warm-restart``, which lets workers restart without importing their packages again.

A *standby* process imports the packages in advance, and later forks the new workers. If no standby is ready,
the workers are started from scratch (a *cold start*).

A spare node has no workers to learn from, so it *borrows* the imports that the other nodes have published.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import psutil

from procguard import hook
from procguard.agent.workers.hook import STARTUP_DIRECTORY, WorkerHook, query_hook
from procguard.agent.workers.preload_plan import NodeImports, Plan
from procguard.agent.workers.processes import WorkerStart
from procguard.agent.workers.shared_imports import SharedImports, position_of
from procguard.hook import channel
from procguard.process.records import KEY_LENGTH
from procguard.process.spawn import Forker, MainProcess, environment_of
from procguard.system.fork_lock import fork_lock
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

POLL_S = 1.0
POLLS_MAX = 60
"""If the workers are still importing after this many polls, preload the modules seen so far."""
ANSWER_TIMEOUT_S = 2.0
IMPORT_TIMEOUT_S = 1800.0
FORK_TIMEOUT_S = 10.0
BUSY_TIMEOUT_S = 2.0
"""How long a restart waits for the standby to finish importing before it falls back to a cold start."""
PRELOAD_ATTEMPTS_MAX = 5
"""If preloading finds fork-unsafe modules, it is retried in a new standby without them, up to this limit."""
REASONS_SHOWN_MAX = 3
NODES_MIN = 2
"""A spare needs the imports of this many nodes, to see which variables the script sets per node."""
HOOK_VARIABLES = (hook.VARIABLE, "PYTHONPATH")
PLACEHOLDER_TOKEN = "0" * 2 * KEY_LENGTH
"""A dummy value for the token by which the agent identifies a worker.

Each forked worker overwrites this value in place, so that the real token appears in ``/proc/PID/environ``.
"""


class StandbyProcess:
    """A handle to a standby process. Methods raise ``OSError`` if the process exits or stops responding."""

    def __init__(
        self, command: Sequence[str], inherited: Mapping[str, str], variables: Mapping[str, str]
    ) -> None:
        self._control, theirs = socket.socketpair()
        with ExitStack() as undo, theirs:
            undo.enter_context(self._control)
            self._output = undo.enter_context(tempfile.TemporaryFile())
            environment = environment_of(inherited, {}, variables, PLACEHOLDER_TOKEN)
            settings = {**json.loads(environment[hook.VARIABLE]), "standby": theirs.fileno()}
            with fork_lock:
                self._process = subprocess.Popen(
                    list(command),
                    stdin=subprocess.DEVNULL,
                    stdout=self._output,
                    stderr=self._output,
                    env={**environment, hook.VARIABLE: json.dumps(settings)},
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            undo.pop_all()
        self.pid = self._process.pid

    def call(self, request: Mapping[str, Any], timeout_s: float, fds: Sequence[int] = ()) -> Any:
        self._control.settimeout(timeout_s)
        try:
            channel.send(self._control, request, fds)
            return channel.receive(self._control)
        except ConnectionError:
            self._output.seek(0)
            last = self._output.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise ConnectionError(f"it exited{f' after printing {last!r}' if last else ''}") from None

    def fork(self, command: Sequence[str], environment: Mapping[str, str], fds: Sequence[int]) -> MainProcess:
        """Fork a worker, and let it start the script once the agent is monitoring the new process."""
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                request = {"command": list(command), "environment": dict(environment)}
                if problem := self.call(request, FORK_TIMEOUT_S, [*fds, theirs.fileno()]):
                    raise OSError(problem)
            ours.settimeout(FORK_TIMEOUT_S)
            process = MainProcess.reparented(channel.receive(ours))
            with suppress(OSError):  # if the worker has died, normal exit handling reports it
                channel.send(ours, "start")
            return process

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        """Terminate the standby, which also interrupts a pending call."""
        if not self.has_exited:
            with suppress(OSError):
                os.killpg(self.pid, signal.SIGKILL)

    def close(self) -> None:
        self.kill()
        self._process.wait()
        self._control.close()
        self._output.close()


class Standby:
    """Discovers in the background which modules the workers import, and preloads them in a standby process.

    Args:
        command: The workers' command line, or empty if they run a function.
        packages: Glob patterns for packages to preload in addition to the default allowlist.
        environment: What the workers inherit. On a spare, it is provisional until ``attach``.
    """

    def __init__(
        self, command: Sequence[str], packages: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self._command, self._packages, self._environment = command, packages, environment
        self._hook: WorkerHook | None = None
        self._record_event: Callable[..., None] = lambda *_, **__: None
        self._shared = SharedImports.of_job(command, environment)
        self._borrowed: Mapping[str, NodeImports] = {}
        """The source of the plan, until this node has workers of its own."""
        self._starts: Sequence[WorkerStart] = ()
        self._plan: Plan | None = None
        self._process: StandbyProcess | None = None
        self._cold_start_reason = "the workers exited before their imports were known"
        self._needs_preload = False
        self._is_forking = False
        self._lock = threading.Lock()
        """Held while the standby imports, and while this node's workers restart."""
        self._closed = threading.Event()
        # The kernel kills the standby when its parent thread exits, so standbys are only spawned from this
        # long-lived thread.
        self._thread = start_thread("procguard-standby", self._run)

    def attach(
        self, hook: WorkerHook, record_event: Callable[..., None], environment: Mapping[str, str]
    ) -> None:
        """Connect the standby to its agent. ``record_event`` logs an event, given its name and fields."""
        self._hook, self._record_event, self._environment = hook, record_event, environment

    @contextmanager
    def starting(self, starts: Sequence[WorkerStart]) -> Iterator[Forker | None]:
        """Lock the standby while the workers start. Yield a function that forks a worker, or None."""
        is_first, self._starts = not (self._starts or self._borrowed), starts
        is_reserved = not is_first and self._lock.acquire(timeout=BUSY_TIMEOUT_S)
        try:
            if is_reserved:
                self._end_borrowing(starts[0])
            self._is_forking = is_reserved and self._process is not None
            if not (is_first or self._is_forking):
                self._log_cold_start(
                    self._cold_start_reason if is_reserved else "the standby is still importing"
                )
            yield self._fork if self._is_forking else None
            if self._is_forking:
                _log.info("Started the workers from the standby")
                self._record_event("warm start")
        finally:
            if is_reserved:
                self._lock.release()

    def close(self) -> None:
        self._closed.set()
        while self._thread.is_alive():
            if process := self._process:
                process.kill()
            self._thread.join(0.1)
        self._discard("")
        if self._shared:
            self._shared.close()

    def _fork(
        self, command: Sequence[str], environment: Mapping[str, str], fds: Sequence[int]
    ) -> MainProcess | None:
        if not (self._is_forking and self._process):
            return None
        try:
            return self._process.fork(command, environment, fds)
        except OSError as error:
            self._discard(f"the standby is unusable: {error}")
            self._log_cold_start(self._cold_start_reason)
            self._is_forking, self._needs_preload = False, True
            return None

    def _log_cold_start(self, reason: str) -> None:
        _log.warning("--warm-restart: starting cold, because %s", reason)
        self._record_event("cold start", reason=reason)

    def _discard(self, problem: str) -> None:
        process, self._process, self._cold_start_reason = self._process, None, problem
        if process:
            process.close()

    def _run(self) -> None:
        previous = learned = None
        polls = 0
        while not self._closed.wait(POLL_S):
            if not (starts := self._starts):
                self._borrow()
                continue
            with self._lock:
                self._end_borrowing(starts[0])
            counts = self._query_all(starts, "import count")
            polls = polls + 1 if counts and counts != learned else 0
            # The workers have stopped importing, or the wait has timed out
            if polls and (counts == previous or polls >= POLLS_MAX):
                learned, polls = counts, 0
                self._update_plan(starts)
            previous = counts
            if (process := self._process) and process.has_exited:
                with self._lock:
                    self._discard("the standby was killed")
                    self._needs_preload = True
            if self._needs_preload and self._plan:
                with self._lock:
                    self._needs_preload = False
                    self._preload(self._plan, starts[0].command, starts[0].environment)

    def _borrow(self) -> None:
        nodes = self._shared.nodes if self._shared else {}
        was_killed = self._process is not None and self._process.has_exited
        if len(nodes) < NODES_MIN or (nodes is self._borrowed and not was_killed):
            return
        with self._lock:
            # Start over, because variables can appear to differ while some nodes are still importing.
            plan = Plan(self._command, self._packages)
            variables = plan.add_nodes(list(nodes.values()))
            if self._plan and plan.is_as_strict_as(self._plan) and not was_killed:
                plan.unsafe = self._plan.unsafe
            else:
                self._discard("the standby is still importing")
            self._plan, self._borrowed = plan, nodes
            # Without this node's own hook, the standby would run the script.
            paths = os.pathsep.join(filter(None, [STARTUP_DIRECTORY, self._environment.get("PYTHONPATH")]))
            variables |= {hook.VARIABLE: json.dumps({"path": STARTUP_DIRECTORY}), "PYTHONPATH": paths}
            self._preload(plan, self._command, variables)

    def _end_borrowing(self, start: WorkerStart) -> None:
        """Drop a borrowed plan that lacks this position, on which the script may set other variables."""
        if self._shared:
            self._shared.stop_reading()
        if self._borrowed and position_of({**self._environment, **start.environment}) not in self._borrowed:
            self._discard("the node that this one replaces had not published its imports")
            self._plan = None
        self._borrowed = {}

    def _query_all(self, starts: Sequence[WorkerStart], request: str) -> dict[int, Any]:
        answers = {}
        for start in starts:
            for pid, path in self._hook.sockets_by_pid(start.local_rank).items() if self._hook else ():
                with suppress(OSError):
                    answers[pid] = query_hook(path, request, ANSWER_TIMEOUT_S)
        if starts and not (answers or self._plan):
            self._cold_start_reason = (
                "the workers did not report their imports, which requires a Python script"
            )
        return answers

    def _update_plan(self, starts: Sequence[WorkerStart]) -> None:
        reports = list(self._query_all(starts, "imports").values())
        if not reports:
            return
        # The standby is launched with the workers' command line, and ProcGuard's ``sitecustomize`` hook takes
        # over before the script runs. This is only safe if the command starts Python directly: with a
        # wrapper, the standby would run the user's program.
        commands = [list(start.command) for start in starts]
        is_python = os.path.basename(commands[0][0]).startswith("python")
        if not (
            is_python and any(report["command"][1:] == each[1:] for report in reports for each in commands)
        ):
            self._cold_start_reason = f"the workers run {commands[0][0]} rather than Python itself"
            return
        self._needs_preload |= self._plan is None
        self._plan = self._plan or Plan(commands[0], self._packages)
        known = len(self._plan.unlisted)
        self._needs_preload |= self._plan.add(reports, [start.environment for start in starts])
        if self._shared:
            variables = starts[0].environment
            published = {key: value for key, value in variables.items() if key not in HOOK_VARIABLES}
            self._shared.publish(
                position_of({**self._environment, **variables}),
                self._plan.node_imports(reports[0], published),
            )
        if unlisted := list(self._plan.unlisted)[known:]:
            _log.warning(
                "--warm-restart: these packages are not known to be safe, and will be imported at every "
                "restart unless you add them to --preload: %s",
                ",".join(unlisted),
            )

    def _preload(self, plan: Plan, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self._record_event("standby importing")
        try:
            for _ in range(PRELOAD_ATTEMPTS_MAX):
                if self._closed.is_set():
                    return
                self._process = process = self._process or StandbyProcess(
                    command, self._environment, variables
                )
                answer = process.call(plan.request(), IMPORT_TIMEOUT_S)
                if not answer["unsafe"]:
                    memory_mib = round(psutil.Process(process.pid).memory_info().rss / 2**20)
                    _log.info("The standby has loaded %d modules (%d MiB)", answer["modules"], memory_mib)
                    self._record_event(
                        "standby ready", pid=process.pid, modules=answer["modules"], memory_mib=memory_mib
                    )
                    return
                reasons = list(dict.fromkeys(answer["unsafe"].values()))
                if set(reasons) - set(plan.unsafe.values()):
                    shown = "; ".join(reasons[:REASONS_SHOWN_MAX])
                    _log.warning("--warm-restart: some modules will be imported at every restart: %s", shown)
                plan.unsafe.update(answer["unsafe"])
                self._discard(f"the imports cannot be shared: {reasons[0]}")
        except (OSError, psutil.Error) as error:
            self._discard(f"the standby failed while importing: {error}")
