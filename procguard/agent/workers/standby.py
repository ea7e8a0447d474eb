"""Implements warm restarts, which let workers restart without importing their packages again.

1. The first workers start *cold*, as new processes. ProcGuard's *hook* in each of them logs its imports.
2. Once no more appear, ``_run`` merges the logs into a ``Plan``, and a *standby* process imports its modules.
3. The standby names the *unsafe* ones, which forked workers cannot share. For example, a module that reads
   ``RANK`` at import would have the same value in all of them. ``_preload`` starts over without those.
4. After a failure, ``starting`` forks the new workers from the standby, if it is ready.

A spare node has no workers to learn from, so it *borrows* the imports that the other nodes have published,
each under its *position*: its replica and its node rank there. By comparing them, it learns which environment
variables differ between nodes, and so make a module unsafe.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import psutil

from procguard import hook
from procguard.agent.workers.hook import STARTUP_DIRECTORY, WorkerHook, query_hook
from procguard.agent.workers.preload_plan import NodeImports, Plan
from procguard.agent.workers.processes import WorkerStart
from procguard.agent.workers.shared_imports import SharedImports, position_of
from procguard.agent.workers.standby_process import PLACEHOLDER_TOKEN, StandbyProcess
from procguard.agent.workers.warm_policy import Duty, explain_restart
from procguard.containment.parts import STANDBY
from procguard.process.spawn import Forker, MainProcess, environment_of
from procguard.system.threads import start_thread

_log = logging.getLogger(__name__)

POLL_S = 1.0
POLLS_MAX = 60
"""If the workers are still importing after this many polls, preload the modules seen so far."""
ANSWER_TIMEOUT_S = 2.0
BUSY_TIMEOUT_S = 2.0
"""How long a restart waits for a standby that was ready, and is adding the workers' latest imports."""
PRELOAD_ATTEMPTS_MAX = 5
"""If preloading finds fork-unsafe modules, it is retried in a new standby without them, up to this limit."""
REASONS_SHOWN_MAX = 3
NODES_MIN = 2
"""A spare needs the imports of this many nodes, to see which variables the script sets per node."""
HOOK_VARIABLES = (hook.VARIABLE, "PYTHONPATH")


class _ImportCounts:
    """Detects when the workers have imported further modules, and have then stopped importing."""

    def __init__(self) -> None:
        self._previous: dict[int, Any] | None = None
        self._settled: dict[int, Any] | None = None
        self._polls = 0

    def add_poll(self, counts: dict[int, Any]) -> bool:
        """Record the number of modules by PID. Return whether it has just settled at a new value."""
        self._polls = self._polls + 1 if counts and counts != self._settled else 0
        has_settled = self._polls > 0 and (counts == self._previous or self._polls >= POLLS_MAX)
        if has_settled:
            self._settled = counts
            self._polls = 0
        self._previous = counts
        return has_settled


class Standby:
    """Discovers in the background which modules the workers import, and preloads them in a standby process.

    Args:
        command: The workers' command line, or empty if they run a function.
        packages: Glob patterns for packages to preload in addition to the default allowlist.
        environment: What the workers inherit. On a spare, it is provisional until ``attach``.
        is_default: Whether to stay quiet and yield the CPU, because the user has not asked for a standby.

    Attributes:
        duty: whether to import, pause, or free the memory. The agent's thread sets it from ``warm_policy``.
        has_forked: whether any worker of the current attempt is warm.
        remark: explains the first restart that a lasting cause has made slow.
    """

    def __init__(
        self,
        command: Sequence[str],
        packages: Sequence[str],
        environment: Mapping[str, str],
        *,
        is_default: bool = False,
    ) -> None:
        self.duty = Duty.PAUSE if is_default else Duty.IMPORT
        self.has_forked = False
        self.remark = ""
        self._is_default = is_default
        self._level = logging.INFO if is_default else logging.WARNING
        self._command = command
        self._packages = packages
        self._environment = environment
        self._hook: WorkerHook | None = None
        self._record_event: Callable[..., None] = lambda *_, **__: None
        self._shared = SharedImports.of_job(command, environment, self._level)
        self._borrowed: Mapping[str, NodeImports] = {}
        """The source of the plan, until this node has workers of its own."""
        self._starts: Sequence[WorkerStart] = ()
        self._plan: Plan | None = None
        self._process: StandbyProcess | None = None
        self._cold_start_reason = "the workers exited before their imports were known"
        self._cold_start_fix = ""
        """What the user can do about that reason. It is empty if the reason will pass."""
        self._cold_cause = ""
        """The reason with its fix, if that has made the current attempt cold."""
        self._restarted_at: float | None = None
        self._restart_s: float | None = None
        """How long the latest restart took, until the standby's thread has examined it."""
        self._needs_preload = False
        self._is_forking = False
        self._is_ready = False
        self._is_restart_waiting = False
        """Whether a restart is waiting for the lock, in which case the standby must not rest."""
        self._lock = threading.Lock()
        """Held while the standby imports, and while this node's workers restart."""
        self._closed = threading.Event()
        # The kernel kills the standby when its parent thread exits, so standbys are only spawned from this
        # long-lived thread.
        self._thread = start_thread("procguard-standby", STANDBY.keep_running, self._run, self._closed)

    def attach(
        self, hook: WorkerHook, record_event: Callable[..., None], environment: Mapping[str, str]
    ) -> None:
        """Connect the standby to its agent. ``record_event`` logs an event, given its name and fields."""
        self._hook = hook
        self._record_event = record_event
        self._environment = environment

    @contextmanager
    def starting(
        self, starts: Sequence[WorkerStart], obstacle: str = "", *, is_trial: bool = False
    ) -> Iterator[Forker | None]:
        """Lock the standby while the workers start. Yield a function that forks a worker, or None.

        ``obstacle`` is a reason to start cold. With ``is_trial``, a forked worker that finds itself to
        differ from a new process exits, and the start is repeated cold.
        """
        is_first = not (self._starts or self._borrowed)
        self._starts = starts
        self.has_forked = False
        self._cold_cause = ""
        self._restart_s = None
        self._restarted_at = None if is_first else time.monotonic()
        self._is_restart_waiting = True
        has_lock = self._is_ready and not obstacle and self._lock.acquire(timeout=BUSY_TIMEOUT_S)
        self._is_restart_waiting = False
        try:
            if has_lock:
                self._end_borrowing(starts[0])
            self._is_forking = has_lock and self._is_ready  # the standby may have been discarded meanwhile
            if not (is_first or self._is_forking):
                self._log_cold_start(obstacle or self._cold_start_reason)
                if self._cold_start_fix and not obstacle:  # the console has already explained an obstacle
                    self._cold_cause = f"{self._cold_start_reason}. {self._cold_start_fix}"
            yield partial(self._fork, is_trial) if self._is_forking else None
            if self._is_forking:
                _log.info("Started the workers from the standby")
                self._record_event("warm start")
        finally:
            if has_lock:
                self._lock.release()

    def step_ended(self) -> None:
        """Call once the current attempt has made a step."""
        if self._restarted_at is not None:
            self._restart_s = time.monotonic() - self._restarted_at
            self._restarted_at = None

    @STANDBY.function()
    def fork_store(self, start: WorkerStart, fds: Sequence[int]) -> MainProcess | None:
        """While the workers are starting, fork a process that runs ``hook.store_program``."""
        environment = environment_of(self._environment, {}, start.environment, PLACEHOLDER_TOKEN)
        environment[hook.VARIABLE] = json.dumps({"path": STARTUP_DIRECTORY, "is_store": True})
        return self._fork(False, start.command, environment, fds)

    @STANDBY.function()
    def close(self) -> None:
        self._closed.set()
        while self._thread.is_alive():
            if process := self._process:
                process.kill()
            self._thread.join(0.1)
        self._discard("")
        if self._shared:
            self._shared.close()

    @STANDBY.function()
    def _fork(
        self, is_trial: bool, command: Sequence[str], environment: Mapping[str, str], fds: Sequence[int]
    ) -> MainProcess | None:
        if not (self._is_forking and self._process):
            return None
        request = {"command": list(command), "environment": dict(environment), "is_trial": is_trial}
        try:
            process = self._process.fork_for(request, fds)
        except OSError as error:
            self._discard(f"the standby is unusable: {error}")
            self._log_cold_start(self._cold_start_reason)
            self._is_forking = False
            self._needs_preload = True
            return None
        self.has_forked = True
        return process

    def _warn(self, text: str) -> None:
        _log.log(self._level, "--warm-restart: %s", text)

    @STANDBY.function()
    def _log_cold_start(self, reason: str) -> None:
        self._warn(f"starting cold, because {reason}")
        self._record_event("cold start", reason=reason)

    def _discard(self, problem: str, fix: str = "") -> None:
        self._is_ready = False
        process, self._process = self._process, None
        self._cold_start_reason = problem
        self._cold_start_fix = fix
        if process:
            process.close()

    def _run(self) -> None:
        """Poll the workers until their imports have settled, and preload those. Repeat after a change."""
        if self._process is not None:  # an internal error has interrupted the last run, perhaps mid-request
            with self._lock:
                self._discard("ProcGuard had an internal error")
        self._needs_preload = self._plan is not None
        counts = _ImportCounts()
        while not self._closed.wait(POLL_S):
            if starts := self._starts:
                with self._lock:
                    self._end_borrowing(starts[0])
                self._explain_restart(starts)
            if self.duty is Duty.RELEASE:
                self._release()
            if self.duty is not Duty.IMPORT:
                continue
            if not starts:
                self._borrow()
                continue
            if counts.add_poll(self._query_all(starts, "import count")):
                self._update_plan(starts)
            if (process := self._process) and process.has_exited:
                with self._lock:
                    self._discard("the standby was killed")
                    self._needs_preload = True
            if self._needs_preload and self._plan:
                with self._lock:
                    self._preload_and_publish(self._plan, starts[0])

    def _explain_restart(self, starts: Sequence[WorkerStart]) -> None:
        restart_s, self._restart_s = self._restart_s, None
        if restart_s is not None and not self.remark:
            workers = self._query_all(starts, "import time").values()
            slowest: dict[str, float] = max(workers, key=lambda seconds: sum(seconds.values()), default={})
            plan = self._plan if self.has_forked else None
            self.remark = explain_restart(restart_s, slowest, plan, self._cold_cause)

    def _preload_and_publish(self, plan: Plan, start: WorkerStart) -> None:
        self._needs_preload = False
        variables_read = self._preload(plan, start.command, start.environment)
        if variables_read is not None:
            variables = {key: value for key, value in start.environment.items() if key not in HOOK_VARIABLES}
            self._publish(plan.published_imports(variables, variables_read))

    def _release(self) -> None:
        with self._lock:
            self._discard("no memory was spare for a standby", "Free 1 GiB, or pass --warm-restart")
            self._needs_preload = True

    def _publish(self, imports: NodeImports) -> None:
        if self._shared and self._starts:
            self._shared.publish(position_of({**self._environment, **self._starts[0].environment}), imports)

    def _borrow(self) -> None:
        """On a spare, preload what the other nodes have published."""
        nodes = self._shared.nodes if self._shared else {}
        was_killed = self._needs_preload or (self._process is not None and self._process.has_exited)
        # ``SharedImports`` replaces the mapping on every change, so the same object means no change.
        if len(nodes) < NODES_MIN or (nodes is self._borrowed and not was_killed):
            return
        with self._lock:
            # Start over. A node that had published before its script set a variable made that variable look
            # node-specific, and a plan never forgets that.
            plan = Plan(self._command, self._packages)
            variables = plan.add_nodes(list(nodes.values()))
            # What was unsafe is still unsafe, so keep the process and those findings.
            if self._plan and plan.is_as_strict_as(self._plan) and not was_killed:
                plan.unsafe = self._plan.unsafe
            else:
                self._discard("the standby is still importing")
            self._plan = plan
            self._borrowed = nodes
            self._needs_preload = False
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
        self._needs_preload |= bool(self._borrowed)  # this node must publish its own imports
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
        """Add the workers' imports to the plan, and warn once about each that cannot be preloaded."""
        reports = list(self._query_all(starts, "imports").values())
        if not reports:
            return
        # The standby is launched with the workers' command line, and ProcGuard's ``sitecustomize`` hook takes
        # over before the script runs. This is only safe if the command starts Python directly: with a
        # wrapper, the standby would run the user's program.
        commands = [list(start.command) for start in starts]
        is_python = os.path.basename(commands[0][0]).startswith("python")
        if not (
            is_python
            and any(report["command"][1:] == command[1:] for report in reports for command in commands)
        ):
            self._cold_start_reason = f"the workers run {commands[0][0]} rather than Python itself"
            self._cold_start_fix = "Pass the Python script to procguard-run without a wrapper"
            return
        self._needs_preload |= self._plan is None
        self._plan = self._plan or Plan(commands[0], self._packages)
        known = len(self._plan.unlisted)
        known_patches = len(self._plan.patches)
        self._needs_preload |= self._plan.add(reports, [start.environment for start in starts])
        if unlisted := list(self._plan.unlisted)[known:]:
            self._warn(
                "these packages are not known to be safe, and will be imported at every restart unless you "
                f"add them to --preload: {','.join(unlisted)}"
            )
        # A patch, such as ``torch.load = my_load`` in the script, can affect the imports after it.
        for patch in list(self._plan.patches)[known_patches:]:
            self._warn(f"later imports are not preloaded, because {patch.text}")

    def _should_rest(self, is_cpu_busy: bool) -> bool:
        """Return whether to suspend the standby's imports, so that they do not slow training."""
        if self.duty is Duty.RELEASE:
            raise InterruptedError("it was released")
        has_workers = bool(self._starts)
        return (
            self._is_default
            and has_workers
            and not self._is_restart_waiting
            and (is_cpu_busy or self.duty is Duty.PAUSE)
        )

    def _preload(self, plan: Plan, command: Sequence[str], variables: Mapping[str, str]) -> list[str] | None:
        """Import the plan's modules in the standby, and start over without any that prove unsafe.

        Return the environment variables that the modules have read, or None if no standby is ready.
        """
        self._record_event("standby importing")
        try:
            for _ in range(PRELOAD_ATTEMPTS_MAX):
                if self._closed.is_set():
                    break
                self._cold_start_reason = "the standby is still importing"
                self._cold_start_fix = ""
                process = self._process or StandbyProcess(command, self._environment, variables)
                self._process = process
                answer = process.load(plan.request(), self._should_rest)
                if not answer["unsafe"]:
                    self._is_ready = True
                    memory_mib = round(psutil.Process(process.pid).memory_info().rss / 2**20)
                    _log.info("The standby has loaded %d modules (%d MiB)", answer["modules"], memory_mib)
                    self._record_event(
                        "standby ready", pid=process.pid, modules=answer["modules"], memory_mib=memory_mib
                    )
                    return list(answer["variables"])
                reasons = list(dict.fromkeys(answer["unsafe"].values()))
                if set(reasons) - set(plan.unsafe.values()):
                    shown = "; ".join(reasons[:REASONS_SHOWN_MAX])
                    self._warn(f"some modules will be imported at every restart: {shown}")
                plan.unsafe.update(answer["unsafe"])
                self._discard(f"the imports cannot be shared: {reasons[0]}")
            self._cold_start_fix = "Pass --warm-restart to see all modules that prevent a standby"
        except (OSError, psutil.Error) as error:
            self._discard(f"the standby failed while importing: {error}")
            self._needs_preload |= isinstance(error, InterruptedError)
        return None
