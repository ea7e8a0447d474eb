"""Virtual-time replacements for the files, threads and sockets that the launcher and the agent use."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from math import inf
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from procguard.admin import query
from procguard.agent.group import rendezvous_calls as round_calls
from procguard.agent.node import loop as reporter
from procguard.client import departure
from procguard.client.membership import lighthouse_client
from procguard.client.membership.session import ToLighthouse
from procguard.client.rendezvous import lighthouse_rendezvous, standalone, store_client
from procguard.client.rendezvous.session import NodeSession
from procguard.client.rendezvous.session_thread import RECEIVE_MAX, SessionThread
from procguard.wire import codec
from stress.sim.clock import Alarm, VirtualClock
from stress.sim.network import MemberEnd, Network, Path
from stress.sim.tasks import OsProcess, Task


def current_task() -> Task:
    assert Task.current is not None
    return Task.current


class File:
    """The methods of ``pathlib.Path`` that status files use, on a directory in memory."""

    def __init__(self, directory: dict[str, bytes], name: str) -> None:
        self._directory, self._name = directory, name

    def with_name(self, name: str) -> File:
        return File(self._directory, name)

    def with_suffix(self, suffix: str) -> File:
        return self.with_name(PurePosixPath(self._name).stem + suffix)

    def exists(self) -> bool:
        return self._name in self._directory

    def read_bytes(self) -> bytes:
        if not self.exists():
            raise FileNotFoundError(self._name)
        return self._directory[self._name]

    def read_text(self, encoding: str) -> str:
        return self.read_bytes().decode(encoding)

    def write_bytes(self, content: bytes) -> None:
        self._directory[self._name] = content

    def write_text(self, text: str, encoding: str) -> None:
        self.write_bytes(text.encode(encoding))

    def replace(self, target: File) -> None:
        target.write_bytes(self._directory.pop(self._name))

    def unlink(self, missing_ok: bool) -> None:
        self._directory.pop(self._name, None)


class Condition:
    """``threading.Condition`` for tasks, which need no lock."""

    def __init__(self) -> None:
        self._waiting: list[Task] = []

    def __enter__(self) -> None: ...

    def __exit__(self, *error: object) -> None: ...

    def wait(self, timeout_s: float = inf) -> None:
        task, waiting = current_task(), self._waiting
        waiting.append(task)
        if not task.wait_until(lambda: waiting is not self._waiting, task.os_process.clock.now + timeout_s):
            waiting.remove(task)

    def notify_all(self) -> None:
        waiting, self._waiting = self._waiting, []
        for task in waiting:
            task.wake()


class Queue:
    """``queue.SimpleQueue`` for tasks."""

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._changed = Condition()

    def put(self, item: object) -> None:
        self._items.append(item)
        self._changed.notify_all()

    def get(self, timeout_s: float = inf) -> Any:
        """Return the next item, or None after the timeout."""
        if not self._items:
            self._changed.wait(timeout_s)
        return self._items.popleft() if self._items else None


class Socket(MemberEnd):
    """A connection to the lighthouse on which a task can block."""

    def __init__(self, network: Network, path: Path) -> None:
        self._changed = Condition()
        self.received = 0
        self.on_input: Callable[[], None] = self._changed.notify_all
        super().__init__(network, path, lambda: self.on_input())  # noqa: PLW0108  # it may be replaced

    def receive(self, count_max: int) -> list[bytes]:
        frames = super().receive(count_max)
        self.received += len(frames)
        return frames

    def wait(self, timeout_s: float, fds: object = ()) -> list[int]:
        self.follow()
        if not self.request_socket.incoming:
            self._changed.wait(timeout_s)
        return []


class JobThread:
    def __init__(self, name: str) -> None:
        self._jobs = Queue()
        self.call = self._jobs.put
        Task(current_task().os_process, self._run, _reraise)

    def close(self, timeout_s: float) -> None:
        """Do nothing, because the task ends with its process."""

    def _run(self) -> None:
        while True:
            self._jobs.get()()


class _Conversation(SessionThread):
    """Runs the loop of the rendezvous thread from the virtual clock instead of a thread."""

    def __init__(self, session: NodeSession, transport: Socket) -> None:
        self.session, self.cancel_reason, self.callbacks = session, "", []
        self.changed: Any = Condition()
        self._last_canceled_round, self._is_closed = None, False
        self._socket, transport.on_input = transport, self.wake
        self._os_process: OsProcess = current_task().os_process
        self._alarm: Alarm | None = None

    def wake(self, at: float = 0.0) -> None:
        self._os_process.clock.cancel(self._alarm)
        self._alarm = self._os_process.clock.at(at, self._os_process.do, self._turn) if at < inf else None

    def close(self) -> None:
        self._is_closed = True
        self._socket.close()

    def _turn(self) -> None:
        if self._is_closed:
            return
        self._socket.follow()
        for effect in self._handle_frames(self._socket.receive(RECEIVE_MAX), self._os_process.clock.now):
            if isinstance(effect, ToLighthouse):
                self._socket.send(codec.encode(effect.message))
            else:
                self._socket.reconnect()
        self.cancel_reason = self.session.cancel_reason
        if self.cancel_reason and self.session.round is not self._last_canceled_round:
            self._last_canceled_round = self.session.round
            for callback in self.callbacks:
                callback()
        self.changed.notify_all()
        self.wake(self.session.next_deadline())


def _reraise(error: Exception) -> None:
    def fail() -> None:
        raise error

    current_task().os_process.clock.after(0.0, fail)


@contextmanager
def virtual_system(clock: VirtualClock) -> Iterator[None]:
    """Replace the clock, threads and ports of the modules that do not take them as arguments."""
    ports, time = count(30_000), SimpleNamespace(monotonic=clock)

    def held_port() -> SimpleNamespace:
        return SimpleNamespace(port=next(ports), close=lambda: None)

    replacements: list[tuple[object, str, object]] = [
        (lighthouse_rendezvous, "time", time),
        (lighthouse_rendezvous, "SessionThread", _Conversation),
        (lighthouse_rendezvous, "ReservedPort", held_port),
        (store_client, "time", time),
        (standalone, "ReservedPort", held_port),
        (round_calls, "JobThread", JobThread),
        (reporter, "time", time),
        (query, "time", time),
        (departure, "atexit", SimpleNamespace(register=lambda *call: None)),
        (lighthouse_client, "_probe", lambda host, port: "simulated"),
    ]
    with ExitStack() as stack:
        for module, name, replacement in replacements:
            stack.enter_context(patch.object(module, name, replacement))
        yield
