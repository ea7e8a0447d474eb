"""Reports this process's progress to its supervisors: the lighthouse, the guard and ``procguard-run``.

Every public progress call goes through ``Supervisors`` and resets every timer that is running. A timer only
starts with a call that was made for its supervisor, because the program may call the others less often.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from procguard.client.step_reports import StepReports
from procguard.env import WorkerSettings
from procguard.errors import ConfigError
from procguard.wire.messages import Phase

if TYPE_CHECKING:
    from procguard.client.step.train_state import Phases

KEEP_ALIVE_INTERVAL_S = 0.1
_PAUSES = frozenset({Phase.QUORUM, Phase.HEAL, Phase.PAUSED})

_log = logging.getLogger(__name__)


def report_progress(step: int | None = None) -> None:
    """Report progress to whichever supervisors are present. Without one, the call does nothing.

    This resets a Manager's ``progress_timeout``, ``procguard-run --progress-timeout`` and the guard's
    ``heartbeat_timeout``. It never blocks, and is safe in any thread, in a signal handler and after a fork.

    Args:
        step: the step that just completed, if any. After a resume, continue from the checkpoint's step.

    Raises:
        ConfigError: ``PROCGUARD_GUARD`` or ``PROCGUARD_WORKER_ID`` is invalid.
    """
    supervisors = _supervisors(os.getpid())
    # A guard that started procguard-run must not expect heartbeats while that restarts its workers.
    supervisors.report(step, starts_agent=True, starts_guard=not supervisors.agent.is_present)


def pause_progress(why: str = "") -> AbstractContextManager[None]:
    """Suspend hang detection in a ``with`` block, such as a checkpoint or an evaluation."""
    return _supervisors(os.getpid()).pause(why)


def report_step(step: int) -> None:
    """Like ``report_progress(step)``, but does not start the guard's ``heartbeat_timeout``."""
    _supervisors(os.getpid()).report(step, starts_agent=True)


def pause_steps() -> AbstractContextManager[None]:
    """Equivalent to ``pause_progress()``."""
    return pause_progress()


def beat() -> bool:
    """Like ``report_progress()``, but does not start ``procguard-run --progress-timeout``.

    Returns whether a guard is configured.
    """
    has_guard: bool = _heartbeat().keep_alive(may_begin=True)
    _supervisors(os.getpid()).report(None)
    return has_guard


class Supervisors:
    """The supervisors of one process.

    The guard expects heartbeats only after the first, so only an explicit report sends that one. From then on
    a thread also sends them for a Manager's steps and during pauses, for which the guard has no message.
    It takes no lock, because signal handlers call it.
    """

    def __init__(self) -> None:
        self.agent = StepReports()
        self.managers: set[weakref.ref[ManagerProgress]] = set()
        self.has_progressed = False
        """Set by Managers, and cleared by the thread."""
        try:
            self._has_guard = WorkerSettings.read().guard is not None
        except ConfigError:  # raised again by the first heartbeat, if the program sends any
            self._has_guard = True
        self._pauses: set[object] = set()
        """Their holders. This object holds one from the last Manager's shutdown to the next step."""
        self.is_idle = False
        """No Manager is left, and nothing has been reported since."""
        self._thread: threading.Thread | None = None

    def report(
        self,
        step: int | None,
        only: ManagerProgress | None = None,
        *,
        starts_agent: bool = False,
        starts_guard: bool = False,
    ) -> None:
        for manager in self._managers(only):
            manager.phases.progressed()
        self.is_idle = False
        if starts_agent:
            self.set_paused(self, False)
        if step is None:
            self.agent.progress(may_begin=starts_agent)
        else:
            self.agent.step(step)
        if self._has_guard:
            _heartbeat().keep_alive(may_begin=starts_guard)

    @contextmanager
    def pause(self, why: str, only: ManagerProgress | None = None) -> Iterator[None]:
        _log.debug("Progress paused: %s", why)
        with ExitStack() as stack:
            for manager in self._managers(only):
                stack.enter_context(manager.phases.during(Phase.PAUSED))
            self.set_paused(stack, True)
            stack.callback(self.set_paused, stack, False)
            yield

    def set_paused(self, holder: object, is_paused: bool) -> None:
        """Begin or end one holder's pause. Detection resumes when the last pause ends."""
        if is_paused is (holder in self._pauses):
            return
        (self._pauses.add if is_paused else self._pauses.discard)(holder)
        while self.agent.is_paused is not (is_any := bool(self._pauses)):  # another thread may change both
            self.agent.pause(is_any)
        self.start_thread()

    def remove(self, manager: weakref.ref[ManagerProgress]) -> None:
        self.managers.discard(manager)
        self.set_paused(manager, False)

    def start_thread(self) -> None:
        is_needed = self._has_guard or (self.agent.is_present and self.managers)
        if is_needed and self._thread is None:
            thread = self._thread = threading.Thread(target=self._run, name="procguard-progress", daemon=True)
            thread.start()

    def _managers(self, only: ManagerProgress | None = None) -> list[ManagerProgress]:
        alive = (reference() for reference in tuple(self.managers))
        return [each for each in alive if each is not None and only in (None, each)]

    def _run(self) -> None:
        while True:
            time.sleep(KEEP_ALIVE_INTERVAL_S)
            self.tick()

    def tick(self) -> None:
        """Report a wait for peers. The guard also gets a heartbeat after progress, and during a pause."""
        has_progressed, self.has_progressed = self.has_progressed, False
        is_paused = bool(self._pauses if self.is_idle else self._pauses - {self})
        is_waiting = any(each.phase is Phase.COLLECTIVE for each in self._managers())
        if is_waiting and not has_progressed:
            self.agent.waiting()
        if self._has_guard and (has_progressed or is_paused or is_waiting):
            _heartbeat().keep_alive(may_begin=False)


class ManagerProgress:
    """Connects a Manager to the supervisors. In a forked child, the lighthouse is left out."""

    def __init__(self, phases: Phases) -> None:
        self.phases, self.phase = phases, Phase.COMPUTE
        supervisors = self._supervisors = _supervisors(os.getpid())
        self._key = weakref.ref(self, supervisors.remove)
        supervisors.managers.add(self._key)
        supervisors.set_paused(supervisors, False)
        supervisors.start_thread()

    def report(self) -> None:
        _supervisors(os.getpid()).report(None, self)

    def pause(self, why: str) -> AbstractContextManager[None]:
        return _supervisors(os.getpid()).pause(why, self)

    def step(self, number: int) -> None:
        self._supervisors.agent.step(number)

    def enter(self, phase: Phase) -> None:
        """Record a sign of progress. Waits in collectives are too frequent to report each as a pause."""
        self._supervisors.has_progressed = True
        last, self.phase = self.phase, phase
        if phase in _PAUSES or last in _PAUSES:
            self._supervisors.set_paused(
                self._key, phase in _PAUSES and self._key in self._supervisors.managers
            )

    def close(self) -> None:
        """After the last Manager, expect no progress until the next report."""
        self._supervisors.is_idle = self._supervisors.managers == {self._key}
        self._supervisors.set_paused(self._supervisors, self._supervisors.is_idle)
        self._supervisors.remove(self._key)


@lru_cache(maxsize=1)
def _supervisors(pid: int) -> Supervisors:
    return Supervisors()


@lru_cache
def _heartbeat() -> Any:
    from procguard.client.worker import heartbeat  # loads ZeroMQ

    return heartbeat
