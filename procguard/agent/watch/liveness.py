"""``Liveness``: who of the workers hangs, and whether this node as a whole makes progress."""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from procguard.agent.watch import stuck_workers, timer_pipe
from procguard.agent.watch.health_port import VARIABLE, HealthPort
from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.watch.stuck_workers import StuckWorkers
from procguard.agent.watch.timer_pipe import TimerPipe
from procguard.agent.watch.timers import Timer
from procguard.errors import UsageError
from procguard.process.health.stacks import take_stacks, threads
from procguard.system import proc
from procguard.system.stacks import STACK_SIGNAL

_log = logging.getLogger(__name__)

LOOK_INTERVAL_S = 5.0
PIPE = "timers"
STEPS_VARIABLE = "PROCGUARD_STEPS"
"""As ``procguard.client.step_reports`` reads it."""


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
        self._are_timers_wanted = environment.get(timer_pipe.ENABLED_VARIABLE) == "1"
        self._timers = self._opened(environment.get(timer_pipe.FILE_VARIABLE), folder, stack)
        if port := environment.get(VARIABLE):
            stack.callback(HealthPort(port, self.silent_s).close)

    @property
    def worker_environment(self) -> dict[str, str]:
        """Variables for workers."""
        if self._timers is None:
            return {}
        path = str(self._timers.path)
        return {STEPS_VARIABLE: path, **({timer_pipe.FILE_VARIABLE: path} if self._are_timers_wanted else {})}

    @property
    def interval_s(self) -> float:
        """How often to call ``look``."""
        return min(LOOK_INTERVAL_S, self._stuck.timeout_s / 4 or LOOK_INTERVAL_S, self._steps.interval_s)

    def begin_round(self, restart_count: int, ranks: Mapping[int, int], next_ranks: Collection[int]) -> str:
        """New workers are about to start; see ``StepWatch.begin_round``."""
        if self._timers:
            self._timers.begin_round()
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
        """How long ago there was a sign of progress: of a worker that gives any, else of the agent."""
        is_late = self._timers and not (self._timers.is_waiting or self._steps.is_on_time)
        if is_late and self._timers and self._timers.heard_at is not None:
            return time.time() - self._timers.heard_at
        return time.monotonic() - self._beat_at

    def _opened(self, named: str | None, folder: Path | None, stack: ExitStack) -> TimerPipe | None:
        """The pipe by which workers are heard; only for timers it has to be there."""
        if self._are_timers_wanted and named:
            return self._opened_at(Path(named), stack)
        if folder is not None:
            with suppress(UsageError):  # not every file system has pipes
                return self._opened_at(folder / PIPE, stack)
        try:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="procguard_timers_")))
            return self._opened_at(folder / PIPE, stack)
        except (OSError, UsageError) as error:
            if self._are_timers_wanted:
                raise
            _log.info("Step reporting is unavailable: %s", error)
            return None

    def _opened_at(self, path: Path, stack: ExitStack) -> TimerPipe:
        pipe = TimerPipe(path, self._expired, self._steps.hear)
        stack.callback(pipe.close)
        return pipe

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
