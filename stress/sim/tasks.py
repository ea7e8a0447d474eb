"""Run blocking code in virtual time, on threads of which only one runs at a time.

The trainer's code (``Replica``, ``Formation``, ``LighthouseClient``) makes blocking calls and runs here
unmodified. Each of its threads is a ``Task``: a real thread that runs from one wait to the next while the
clock's loop is blocked. There are therefore no races or contended locks, and the clock alone orders events.

Killing a process raises ``Killed`` where its tasks wait, which passes through ``except Exception``.
"""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable
from concurrent.futures import Future
from math import inf
from typing import Any

from stress.sim.clock import VirtualClock

STACK_BYTES = 1 << 18


class Killed(BaseException):
    """Raised in a task whose process was killed."""


class _Thread:
    """A pooled thread that runs one task after another until the program exits."""

    idle: list[_Thread] = []  # noqa: RUF012  # a shared pool, because starting a thread takes 150 us

    def __init__(self) -> None:
        self.go = _thread.allocate_lock()
        self.go.acquire()
        self.back = _thread.allocate_lock()
        self.back.acquire()
        self.run: Callable[[], None] | None = None
        threading.Thread(target=self._loop, name="simulated", daemon=True).start()

    @classmethod
    def take(cls) -> _Thread:
        if cls.idle:
            return cls.idle.pop()
        before = threading.stack_size(STACK_BYTES)
        try:
            return cls()
        finally:
            threading.stack_size(before)

    def resume(self) -> None:
        """Transfer control to the thread, and wait until it yields."""
        self.go.release()
        self.back.acquire()

    def pause(self) -> None:
        """Yield control and wait to be resumed. Call this from the thread itself."""
        self.back.release()
        self.go.acquire()

    def _loop(self) -> None:
        while True:
            self.go.acquire()
            assert self.run is not None
            self.run()
            self.run = None
            self.back.release()


class OsProcess:
    """A simulated process, which is running, suspended or dead. Its tasks share that state."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.running = True
        self.dead = False
        self.tasks: list[Task] = []
        self._held: list[Callable[[], None]] = []

    def do(self, call: Callable[[], None]) -> None:
        """Make the call now if running, on resumption if suspended, and never if dead."""
        if self.running:
            call()
        elif not self.dead:
            self._held.append(call)

    def stop(self) -> None:
        self.running = False

    def resume(self) -> None:
        if self.dead or self.running:
            return
        self.running = True
        held, self._held = self._held, []
        for call in held:
            self.do(call)

    def die(self) -> None:
        """Kill all tasks where they wait. Do not call this from one of them."""
        self.dead, self.running = True, False
        self._held.clear()
        for task in tuple(self.tasks):
            task.kill()


class Task:
    """One thread of a simulated process. Exceptions from ``run`` are passed to ``failed``."""

    current: Task | None = None
    """The task that is currently running, if any."""

    def __init__(self, os_process: OsProcess, run: Callable[[], None], failed: Callable[[Exception], None]):
        self.os_process = os_process
        self._run = run
        self._failed = failed
        self._thread: _Thread | None = None
        self._killed = False
        self._is_woken = False
        os_process.tasks.append(self)
        self.wake()

    def wake(self) -> None:
        """Make the task recheck its wait condition. This may be called from anywhere."""
        if not self._is_woken:
            self._is_woken = True
            self.os_process.clock.after(0.0, self.os_process.do, self._go)

    def kill(self) -> None:
        self._killed = True
        if self._thread is not None:
            self._go()

    def wait_until(self, ready: Callable[[], bool], until: float = inf) -> bool:
        """Block this task until ``ready()`` or the time ``until``, and return whether it is ready."""
        clock = self.os_process.clock
        alarm = None
        while not (done := ready()) and clock.now < until:
            if alarm is None and until < inf:
                alarm = clock.at(until, self.wake)
            self._pause()
        clock.cancel(alarm)
        return done

    def sleep(self, seconds: float) -> None:
        """Block this task for ``seconds`` of virtual time."""
        until = self.os_process.clock.now + seconds
        self.wait_until(lambda: False, until)

    def _pause(self) -> None:
        if self._killed:
            raise Killed
        assert self._thread is not None and Task.current is self
        Task.current = None
        self._thread.pause()
        Task.current = self
        if self._killed:
            raise Killed

    def _go(self) -> None:
        self._is_woken = False
        if self._killed and self._thread is None:
            return
        if self._thread is None:
            self._thread = _Thread.take()
            self._thread.run = self._body
        assert Task.current is None, "tasks must not nest"
        self._thread.resume()
        Task.current = None
        if self._thread.run is None:
            _Thread.idle.append(self._thread)
            self._thread = None
            self._killed = True
            self.os_process.tasks.remove(self)

    def _body(self) -> None:
        Task.current = self
        try:
            self._run()
        except Killed:
            pass
        except Exception as error:  # noqa: BLE001  # the callback handles it
            self._failed(error)


class TaskFuture(Future[None]):
    """A future for which a task waits in virtual time."""

    def result(self, timeout: float | None = None) -> None:
        self._wait()
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._wait()
        return super().exception(0)

    def _wait(self) -> None:
        if not self.done():
            task = Task.current
            assert task is not None
            self.add_done_callback(lambda _: task.wake())
            task.wait_until(self.done)


class TaskWorker:
    """The simulated quorum thread, which runs jobs in order in virtual time."""

    def __init__(self, os_process: OsProcess) -> None:
        self._os_process = os_process
        self._jobs: list[tuple[Callable[[], None], Future[None]]] = []
        self._task: Task | None = None
        self._is_idle = True

    def submit(self, job: Callable[[], None]) -> Future[None]:
        future: Future[None] = TaskFuture()
        self._jobs.append((job, future))
        if self._task is None:
            self._task = Task(self._os_process, self._run, _never)
        elif self._is_idle:
            self._task.wake()
        return future

    def close(self, timeout_s: float) -> None:
        """Do nothing, because the task ends with its process."""

    def _run(self) -> None:
        assert self._task is not None
        while True:
            self._is_idle = True
            self._task.wait_until(lambda: bool(self._jobs))
            self._is_idle = False
            job, future = self._jobs.pop(0)
            try:
                job()
            except Exception as error:  # noqa: BLE001  # delivered through the future
                future.set_exception(error)
            else:
                future.set_result(None)


def _never(error: Exception) -> Any:
    raise AssertionError("the quorum thread ended") from error
