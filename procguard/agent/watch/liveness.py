"""``Liveness``: who of the workers hangs, and whether this node as a whole makes progress."""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from procguard.agent.watch import stuck_workers
from procguard.agent.watch.health_port import VARIABLE, HealthPort
from procguard.agent.watch.receiver import ENABLED_VARIABLE, FILE_VARIABLE, Receiver
from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.watch.stuck_workers import StuckWorkers
from procguard.agent.watch.timers import Timer
from procguard.errors import StateError, UsageError
from procguard.process.health.stacks import take_stacks, threads
from procguard.system import proc
from procguard.system.stacks import STACK_SIGNAL
from procguard.wire import progress_messages

_log = logging.getLogger(__name__)


class Hang(NamedTuple):
    """A process that is past its time, or soon will be: then ``why`` is empty."""

    pid: int
    why: str
    timer: Timer | None = None
    stacks: str = ""
    """Where it was, as far as anybody could tell."""
    is_only_told: bool = False
    """Nothing is to be ended for it."""
    is_stuck: bool = False
    """In state D."""


class Liveness:
    """Of one node's workers, as long as ``stack`` is open.

    Args:
        environment: the agent's; its variables say which of all this is wanted.
        folder: of the run, where workers that outlive this agent find the next one; None: there is none.
        stuck_timeout_s: None: as the environment says, or for ever.
        steps: hears of the workers' steps.
        hangs: called with each worker that does, on any thread.

    Raises:
        UsageError: a variable cannot be, a port is taken.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        folder: Path | None,
        stuck_timeout_s: float | None,
        steps: StepWatch,
        hangs: Callable[[Hang], None],
        stack: ExitStack,
    ) -> None:
        self._steps, self._hangs = steps, hangs
        self._beat_at = time.monotonic()
        self._stuck = StuckWorkers(_timeout(environment) if stuck_timeout_s is None else stuck_timeout_s)
        self._are_timers_wanted = environment.get(ENABLED_VARIABLE) == "1"
        named = environment.get(FILE_VARIABLE) if self._are_timers_wanted else None
        self._receiver = self._opened(Path(named) if named else None, folder, stack)
        if port := environment.get(VARIABLE):
            stack.callback(HealthPort(port, self.silent_s).close)

    @property
    def worker_environment(self) -> dict[str, str]:
        """Variables for workers."""
        if self._receiver is None:
            return {}
        pipe = str(self._receiver.pipe)
        variables = {
            progress_messages.VARIABLE: str(self._receiver.socket.path),
            progress_messages.PIPE_VARIABLE: pipe,
        }
        return variables | ({FILE_VARIABLE: pipe} if self._are_timers_wanted else {})

    @property
    def interval_s(self) -> float:
        """How often to call ``look``."""
        return min(self._stuck.timeout_s / 4 or self._steps.interval_s, self._steps.interval_s)

    def begin_round(self, restart_count: int, ranks: Mapping[int, int], next_ranks: Collection[int]) -> str:
        """New workers are about to start; see ``StepWatch.begin_round``."""
        if self._receiver:
            self._receiver.begin_round()
        return self._steps.begin_round(restart_count, ranks, next_ranks)

    def look(self, pids: Mapping[int, int]) -> None:
        """The agent is awake, and these are its workers that run."""
        self._beat_at = time.monotonic()
        if self._stuck.timeout_s:
            stats = {rank: proc.find_stat(pid) for rank, pid in pids.items()}
            letters = {rank: stat.letter for rank, stat in stats.items() if stat}
            rank = self._stuck.look(letters, self._beat_at)
            if rank is not None:
                why = f"blocked in a system call for {self._stuck.timeout_s:g} s (state D)"
                self._hangs(Hang(pids[rank], why, is_stuck=True))

    def silent_s(self) -> float:
        """Return the time since the last sign of progress: of a worker that gives any, else of the agent."""
        overdue_s = 0.0 if self._receiver and self._receiver.has_timer else self._steps.overdue_s
        return overdue_s or time.monotonic() - self._beat_at

    def _opened(self, pipe: Path | None, folder: Path | None, stack: ExitStack) -> Receiver | None:
        if folder is not None:
            with suppress(UsageError, StateError):  # not every file system has pipes and sockets
                return stack.enter_context(closing(Receiver(folder, pipe, self._steps, self._expired)))
        try:
            temporary = TemporaryDirectory(prefix="procguard_progress_", ignore_cleanup_errors=True)
            folder = Path(stack.enter_context(temporary))
            return stack.enter_context(closing(Receiver(folder, pipe, self._steps, self._expired)))
        except (OSError, UsageError, StateError) as error:
            if self._are_timers_wanted:
                raise
            _log.log(
                logging.WARNING if self._steps.is_enforced else logging.INFO,
                "Hang detection is unavailable: %s",
                error,
            )
            return None

    def _expired(self, timer: Timer) -> None:
        stacks, late_s = stacks_of(timer.pid), time.time() - timer.expires_at
        why = f"hung: its timer {timer.scope!r} expired {late_s:.1f} s ago"
        self._hangs(Hang(timer.pid, why, timer, stacks, is_only_told=timer.signal <= 0))


def stacks_of(pid: int) -> str:
    """Return all thread stacks from py-spy or faulthandler, or else the kernel's view of the threads."""
    found = take_stacks(pid, [(pid, STACK_SIGNAL)])
    return found.text or f"({found.by})\n{json.dumps(threads(pid), indent=1)}"


def session_of(pid: int) -> int | None:
    """The pid of the worker to which a process belongs: each leads a session."""
    try:
        return os.getsid(pid)
    except OSError:
        return None


def _timeout(environment: Mapping[str, str]) -> float:
    text = environment.get(stuck_workers.VARIABLE) or "0"
    try:
        return max(0.0, float(text))
    except ValueError:
        raise UsageError(
            f"{stuck_workers.VARIABLE}: {text!r} is not a valid duration. Use seconds, or 0 to disable."
        ) from None
