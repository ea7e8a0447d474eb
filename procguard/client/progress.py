"""Reports this process's progress, so that hangs can be detected.

Reports go to the lighthouse (the quorum server), by way of a Manager, and to the local supervisor. There are
two kinds of supervisor. Each has a hang timeout, which stays inactive until this process arms it:

- The *agent* is ``procguard-run``, a torchrun replacement. Its timeout is armed by ``report_step`` or
  ``report_progress``.
- A *guard* is a general-purpose process supervisor. Its timeout may be shorter than a training step, and is
  armed by ``beat``. If there is no agent, ``report_progress`` also arms the guard's timeout.

All three functions reset any timeout that is already armed.

Reports also carry the process's *state*: running, waiting for peers, or paused. The state is derived from
each Manager's *phase*, such as computing or healing.
"""

from __future__ import annotations

import atexit
import faulthandler
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING, Any

from procguard.containment.hidden_threads import start_hidden_thread
from procguard.containment.parts import HANG_DETECTION
from procguard.env import TrainerSettings, WorkerSettings
from procguard.errors import ConfigError
from procguard.system.progress import Signal
from procguard.system.stacks import STACK_SIGNAL
from procguard.transport.progress_channel import ProgressChannel
from procguard.wire.messages import PHASE_SIGNALS, Phase
from procguard.wire.progress_messages import Report

if TYPE_CHECKING:
    from procguard.client.step.train_state import Phases

INTERVAL_S = 0.1
"""The rate limit for progress reports, and the background thread's polling interval."""
REPEAT_S = 1.0
"""How often to resend a paused or waiting state, in case a report was lost."""
PAUSE_S_MAX = 600.0
"""The longest time for which ``slow_work`` pauses hang detection."""

_log = logging.getLogger(__name__)


def report_progress(step: int | None = None) -> None:
    """Report progress to whichever supervisors are present. If there are none, the call does nothing.

    This resets a Manager's ``progress_timeout``, ``procguard-run --progress-timeout`` and the guard's
    ``heartbeat_timeout``. It never blocks, and is safe in any thread, in a signal handler and after a fork.

    Args:
        step: the step that just completed, if any. After resuming from a checkpoint, keep counting from the
            checkpoint's step number.

    Raises:
        ConfigError: ``PROCGUARD_GUARD`` or ``PROCGUARD_WORKER_ID`` is invalid.
    """
    reporter = _reporter(os.getpid())
    # Under procguard-run, do not arm the guard's timeout: it would expire during worker restarts.
    reporter.report(step, arm_agent_timeout=True, arm_guard_timeout=not reporter.channel.has_agent)


def pause_progress(why: str = "") -> AbstractContextManager[None]:
    """Suspend hang detection in a ``with`` block, such as a checkpoint or an evaluation."""
    return _reporter(os.getpid()).pause(why)


def report_step(step: int) -> None:
    """Like ``report_progress(step)``, but does not arm the guard's ``heartbeat_timeout``."""
    _reporter(os.getpid()).report(step, arm_agent_timeout=True)


def pause_steps() -> AbstractContextManager[None]:
    """Equivalent to ``pause_progress()``."""
    return pause_progress()


def beat() -> bool:
    """Like ``report_progress()``, but does not arm ``procguard-run --progress-timeout``.

    Returns whether a guard is configured.
    """
    has_guard: bool = _heartbeat().keep_alive(allow_first=True)
    _reporter(os.getpid()).report(None)
    return has_guard


@contextmanager
def slow_work(why: str) -> Iterator[None]:
    """Suspend hang detection for at most ``PAUSE_S_MAX``, because a compiler or a dataset can really hang."""
    with ExitStack() as pause:
        pause.enter_context(pause_progress(why))
        timer = threading.Timer(PAUSE_S_MAX, pause.close)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


@contextmanager
def resuming() -> Iterator[None]:
    """Suspend hang detection while the state loads, except for the agent's limit on a restart."""
    reporter = _reporter(os.getpid())
    reporter.is_resuming = True
    try:
        with reporter.pause("resume"):
            yield
    finally:
        reporter.is_resuming = False


def set_hang_timeout(owner: object, timeout_s: float) -> None:
    """Ask the agent for a restart after a hang of this length, because ``owner`` can resume. 0 withdraws."""
    reporter = _reporter(os.getpid())
    if timeout_s and TrainerSettings.read().progress_timeout != "off":
        reporter.hang_timeouts_s[id(owner)] = timeout_s
    else:
        reporter.hang_timeouts_s.pop(id(owner), None)
    reporter.send(is_state=True)


class Reporter:
    """Sends the progress reports of one process. Lock-free, because signal handlers call it.

    The guard's heartbeat protocol has no message for a pause. To keep the guard's timeout from expiring, a
    background thread sends heartbeats during each pause. The thread also sends heartbeats while a Manager is
    making progress or waiting for peers. The thread never sends the process's first heartbeat, which would
    arm the guard's timeout.
    """

    def __init__(self) -> None:
        self.channel = ProgressChannel()
        self.managers: set[weakref.ref[ManagerProgress]] = set()
        self.hang_timeouts_s: dict[int, float] = {}
        self.is_resuming = False
        self.has_progressed = False
        """Whether a Manager has changed its phase since the last ``tick``."""
        self.is_done = False
        """Whether the last Manager has shut down. The next progress report clears this flag."""
        self.last_sent_state: Signal | None = Signal.RESUME
        """The state that was last sent to the supervisor, or None if the last send failed."""
        try:
            self._has_guard = WorkerSettings.read().guard is not None
        except ConfigError:  # the first heartbeat will raise this ConfigError again
            self._has_guard = True
        self._pauses: set[object] = set()
        self._sent_at: dict[tuple[str, ...], float] = {}
        self._has_thread = False
        self._pid = os.getpid()
        self._unsent_step: int | None = None
        if self.channel.has_agent:
            atexit.register(self.send_unsent_step)
            with suppress(OSError, ValueError):  # stderr is closed
                # The agent sends this signal to get the stacks of a hung worker.
                faulthandler.register(STACK_SIGNAL, file=sys.__stderr__ or 2, all_threads=True, chain=False)

    def report(
        self,
        step: int | None,
        only_manager: ManagerProgress | None = None,
        *,
        arm_agent_timeout: bool = False,
        arm_guard_timeout: bool = False,
    ) -> None:
        """Reset any armed hang timeout. Applies to all Managers unless ``only_manager`` is given."""
        for manager in self._managers(only_manager):
            manager.phases.record_progress()
        if self.is_done:
            self.is_done = False
            self._sent_at = {}
        if step is not None:
            self.send_step(int(step))
        elif arm_agent_timeout:
            self.send(INTERVAL_S, progress=1)
        else:
            self.send(INTERVAL_S)
        if self._has_guard:
            _heartbeat().keep_alive(allow_first=arm_guard_timeout)

    @contextmanager
    def pause(self, why: str, only_manager: ManagerProgress | None = None) -> Iterator[None]:
        _log.debug("Progress paused: %s", why)
        self.send_unsent_step()
        with ExitStack() as stack:
            stack.callback(self.send_state_if_changed)
            stack.callback(self._pauses.discard, stack)
            self._pauses.add(stack)
            self.send_state_if_changed()
            self.start_thread()
            for manager in self._managers(only_manager):
                stack.enter_context(manager.phases.during(Phase.PAUSED))
            yield

    @HANG_DETECTION.function(even_if_off=True)
    def send_state_if_changed(self) -> None:
        if self.channel.has_supervisor and self._state() is not self.last_sent_state:
            self.send(is_state=True)

    # The launcher also needs the steps for its restart limits, so an error does not turn this off.
    @HANG_DETECTION.function(otherwise=False, even_if_off=True)
    def send(self, interval_s: float = 0.0, **fields: Any) -> bool:
        """Send ``fields`` and the current state. Skips a repeat within ``interval_s``, and returns False."""
        now = time.monotonic()
        # Each set of field names has its own rate limit, so that other reports cannot suppress a step.
        kind = tuple(fields)
        state = None
        if now - self._sent_at.get(kind, -inf) < interval_s:
            return False
        self._sent_at[kind] = now
        self.watch_compiler()
        # Repeat if another thread has changed the state during the send.
        while self.channel.has_supervisor and state is not self._state():
            state = self._state()
            self.last_sent_state = state
            restart_timeout_s = max((manager.restart_after_s for manager in self._managers()), default=None)
            paused = int(state is Signal.PAUSE)
            waiting = int(state is Signal.WAIT)
            fields["is_healing"] = any(manager.phase is Phase.HEAL for manager in self._managers())
            fields["hang_timeout_s"] = max(self.hang_timeouts_s.copy().values(), default=0.0)
            # The agent limits the time for a resume. That limit must not apply if another pause is active
            # too.
            fields["is_resuming"] = self.is_resuming and len(self._pauses) == 1
            report = Report(
                os.getpid(), paused=paused, waiting=waiting, restart_timeout_s=restart_timeout_s, **fields
            )
            if not self.channel.send(report):
                self.last_sent_state = None
                self._sent_at[kind] = -inf
        return True

    @HANG_DETECTION.function(even_if_off=True)
    def send_step(self, step: int) -> None:
        """Send a completed step, or keep it for ``send_unsent_step`` if it is too soon or the send fails."""
        is_sent = self.send(INTERVAL_S, step=step) and self.last_sent_state is not None
        self._unsent_step = None if is_sent else step
        if not is_sent:
            self.start_thread()

    @HANG_DETECTION.function(even_if_off=True)
    def send_unsent_step(self) -> None:
        """Send the step that the rate limit held back, which may be the last before a pause or an exit."""
        step = self._unsent_step
        if step is not None and self.channel.has_agent and self._pid == os.getpid():
            self._unsent_step = None
            self.send(step=step)
            if self.last_sent_state is None and self._unsent_step is None:  # the agent's queue is full
                self._unsent_step = step

    def start_thread(self) -> None:
        if (self._has_guard or self.channel.has_supervisor) and not self._has_thread:
            self._has_thread = True
            start_hidden_thread(self._run)

    @HANG_DETECTION.function(even_if_off=True)
    def tick(self) -> None:
        """Poll the state and report it. Reporting every change as it happens would be too expensive."""
        has_progressed, self.has_progressed = self.has_progressed, False
        self.send_unsent_step()
        self.send_state_if_changed()
        is_paused_or_waiting = self._state() is not Signal.RESUME
        if is_paused_or_waiting:
            self.send(REPEAT_S, is_state=True)
        if self._has_guard and (has_progressed or is_paused_or_waiting):
            _heartbeat().keep_alive(allow_first=False)

    @HANG_DETECTION.function(even_if_off=True)
    def watch_compiler(self) -> None:
        """Register callbacks that pause hang detection while ``torch.compile`` compiles.

        Call this repeatedly, because ``torch.compiler.reset()`` removes the callbacks.
        """
        handler = getattr(sys.modules.get("torch._dynamo.callback"), "callback_handler", None)
        if handler is not None and _compilation_begins not in handler.start_callbacks:
            handler.register_start_callback(_compilation_begins)
            handler.register_end_callback(_compilation_ends)

    def _run(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            self.tick()

    def _state(self) -> Signal:
        states = {PHASE_SIGNALS[manager.phase] for manager in self._managers()}
        if self._pauses or self.is_done or Signal.PAUSE in states:
            return Signal.PAUSE
        return Signal.WAIT if Signal.WAIT in states else Signal.RESUME

    def _managers(self, only_manager: ManagerProgress | None = None) -> list[ManagerProgress]:
        alive = (reference() for reference in tuple(self.managers))
        return [manager for manager in alive if manager is not None and only_manager in (None, manager)]


class ManagerProgress:
    """Forwards one Manager's progress to the ``Reporter``.

    In a forked child, reports reach the local supervisor but not the lighthouse.
    """

    def __init__(self, phases: Phases) -> None:
        self.phases = phases
        self.phase = Phase.COMPUTE
        self.restart_after_s = 0.0
        """A fallback hang timeout for ``procguard-run``, in seconds. 0 means unset.

        Applies once the peers have continued training without this replica, which is evidence of a hang.
        ``TrainingManager`` sets it.
        """
        reporter = _reporter(os.getpid())
        self._reporter = reporter
        self._key = weakref.ref(self, reporter.managers.discard)
        reporter.managers.add(self._key)
        reporter.is_done = False
        reporter.send(is_state=True)
        reporter.start_thread()

    def report(self) -> None:
        _reporter(os.getpid()).report(None, self)

    def pause(self, why: str) -> AbstractContextManager[None]:
        return _reporter(os.getpid()).pause(why, self)

    def step(self, number: int) -> None:
        self._reporter.send_step(number)

    def enter(self, phase: Phase) -> None:
        """Record the Manager's new phase.

        The hang timeout is suspended while this process waits for peers, so the end of a wait must be
        reported reliably. This method sends that update itself. The background thread that sends other
        updates needs the GIL, which a hung thread might never release.
        """
        self.phase = phase
        self._reporter.has_progressed = True
        if phase is Phase.PAUSED or self._reporter.last_sent_state is not Signal.RESUME:
            self._reporter.send_state_if_changed()

    def close(self) -> None:
        """Unregister the Manager. If it was the last, hang detection pauses until the next report."""
        self._reporter.send_unsent_step()  # after ``is_done``, a step would arm the agent's timeout again
        self._reporter.managers.discard(self._key)
        self._reporter.is_done = not self._reporter.managers
        self._reporter.send(is_state=True, is_done=self._reporter.is_done)


_compilations: list[ExitStack] = []


def _compilation_begins(*arguments: object) -> None:
    stack = ExitStack()
    _compilations.append(stack)
    stack.enter_context(slow_work("compilation"))


def _compilation_ends(*arguments: object) -> None:
    with suppress(IndexError):
        _compilations.pop().close()


@lru_cache(maxsize=1)
def _reporter(pid: int) -> Reporter:
    """Return this process's reporter. ``pid`` is the cache key, so that a forked child gets its own."""
    return Reporter()


@lru_cache
def _heartbeat() -> Any:
    from procguard.client.worker import heartbeat  # lazy, because it imports ZeroMQ

    return heartbeat
