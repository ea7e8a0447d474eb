"""Starts and ends listeners: in a process of their own, or in a thread of the trainer.

Both kinds have a ``Link`` to the trainer and end the same way, so that ``listener_supervisor`` treats them
alike. To make one, to close it and to ask how it ended may take a moment each.
"""

from __future__ import annotations

import os
import secrets
import select
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Protocol

from procguard.client.group.service import GroupService
from procguard.client.membership.link import Link, LinkEnd, link_pair
from procguard.client.membership.listener_loop import ListenerLoop
from procguard.client.membership.process_watch import SharedStatus, WatchedProcess
from procguard.client.membership.session import Session, TrainerStatus
from procguard.client.membership.spawn import spawn_python
from procguard.transport.base import MemberTransport, RankServer
from procguard.wire.guard_messages import LISTENER, START_VARIABLE
from procguard.wire.listener_messages import LINK, PeerNotices, Stop
from procguard.wire.messages import Cause, Phase, StopScope, listener_topic

NONCE_BYTES = 16
END_TIMEOUT_S = 2.0
VERDICT_TIMEOUT_S = 0.1


class Listener(Protocol):
    """A running listener."""

    @property
    def link(self) -> LinkEnd:
        """Our end."""
        ...

    pid: int | None
    """Of the process of its own in which it runs; None: in a thread of this one."""

    @property
    def end_fd(self) -> int | None:
        """Readable once its process has ended; None where only the end of its link can tell."""
        ...

    def close(self) -> None:
        """Stop it; may take a moment."""
        ...

    def ended_with(self) -> str:
        """How it ended, once its link or its process has; nothing of it is left then. May take a moment."""
        ...


class ListenerProcess:
    """A listener in a process of its own, which watches this one by the descriptors of ``watched``.

    Args:
        program, arguments: a text of Python, and what it finds in ``sys.argv[2:]``, its topic last. It
            inherits the link, the descriptors of ``watched`` and the secret (``spawn.inherited_fds``).
        secret: handed down through a pipe, as an argument or a variable could be seen by others and a file
            may have changed since we read it; empty: no pipe.

    Raises:
        OSError: it could not be started.
    """

    def __init__(
        self, program: str, arguments: Sequence[str], watched: WatchedProcess, secret: bytes = b""
    ) -> None:
        if getattr(sys, "frozen", False):  # by PyInstaller, say: it would run the train script again
            raise OSError(
                f"{sys.executable} is a frozen program; run the trainer with a regular Python interpreter"
            )
        with ExitStack() as on_failure, ExitStack() as after_all:
            ours, theirs = link_pair()
            on_failure.callback(ours.close)
            after_all.callback(theirs.close)
            secret_fd = None
            if secret:
                secret_fd = _pipe_with(secret)
                after_all.callback(os.close, secret_fd)
            self._process = spawn_python(
                program,
                [*arguments, new_topic().hex()],
                (theirs.fileno(), watched.memfd, watched.pidfd, secret_fd),
                _environ(),
            )
            on_failure.pop_all()
        self.pid: int | None = self._process.pid
        self.link = Link(ours)
        LINK.prepare(PeerNotices)  # while the other process starts

    @property
    def end_fd(self) -> int | None:
        return self._process.end_fd

    def close(self) -> None:
        self.link.send(Stop())
        self.link.close()
        threading.Thread(
            target=self._end, args=(END_TIMEOUT_S,), name="procguard-reaper", daemon=True
        ).start()

    def ended_with(self) -> str:
        if not self._end(VERDICT_TIMEOUT_S):
            return "it stopped reading from its connection"
        status = self._process.status
        if status is None:
            return "reaped by other code in this process"
        code = os.waitstatus_to_exitcode(status)
        return f"signal {-code}" if code < 0 else f"exit code {code}"

    def _end(self, patience_s: float) -> bool:
        """Leave no zombie; False: it did not go by itself."""
        went = self._process.wait(patience_s)
        if not went:
            self._process.kill()
            self._process.wait(END_TIMEOUT_S)  # not for ever: the kernel may hold it
        self._process.close()
        return went


class ListenerThread:
    """A listener in a daemon thread: while there is no listener process, or none is wanted."""

    pid: int | None = None
    end_fd: int | None = None

    def __init__(
        self,
        transport: MemberTransport,
        status: SharedStatus,
        open_server: Callable[[str], RankServer],
        topic: bytes,
        *,
        pass_notices: bool,
    ) -> None:
        ours, theirs = link_pair()
        self.link = Link(ours)
        session = Session(threaded=True, topic=topic, pass_notices=pass_notices)
        self._inner = Link(theirs)
        self._transport = transport
        self._group_service = GroupService(open_server)
        self._loop = ListenerLoop(session, transport, self._inner, ThreadWatch(status), self._group_service)
        threading.Thread(target=self._run, name="procguard-session", daemon=True).start()

    def close(self) -> None:
        self.link.send(Stop())
        self.link.close()

    def ended_with(self) -> str:
        return "its thread exited"

    def _run(self) -> None:
        try:
            self._loop.run()
        finally:
            self._group_service.close()
            self._transport.close()
            self._inner.close()


class ThreadWatch:
    """How a listener in a thread sees its trainer: never dead or stopped."""

    def __init__(self, status: SharedStatus) -> None:
        self._status = status

    def fds(self) -> Sequence[int]:
        return ()

    def look(self) -> tuple[TrainerStatus, Cause | None]:
        phase, progress, step, stops = self._status.read()
        vitals = self._status.read_vitals()
        return TrainerStatus(Phase(phase), progress, step, False, StopScope(stops), *vitals), None


def new_topic() -> bytes:
    """A topic that only one listener knows."""
    return listener_topic(secrets.token_bytes(NONCE_BYTES))


def _pipe_with(content: bytes) -> int:
    """A descriptor from which one ``read`` takes this. Its end may not come while a forked child lives."""
    assert len(content) <= select.PIPE_BUF  # so that writing it never waits for a reader
    ours, theirs = os.pipe()
    os.write(theirs, content)
    os.close(theirs)
    return ours


def _environ() -> dict[str, str]:
    """Ours, by which a guard that looks for what we have left knows the listener for what it is."""
    environ = dict(os.environ)
    if environ.get(START_VARIABLE):
        environ[START_VARIABLE] += f":{LISTENER}"
    return environ
