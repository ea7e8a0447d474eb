"""Runs a listener either in a separate process or in a thread of the trainer, behind one interface.

A *listener* monitors a trainer, sends its heartbeats, and forwards the lighthouse's failure notifications to
the trainer over a socket pair (the *link*). Each listener subscribes to a private ZeroMQ *topic*. The
subscription ends with the connection, which lets the lighthouse detect that the listener has disconnected.

Starting a listener may block briefly.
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
from procguard.env import Variable
from procguard.transport.base import MemberTransport, RankServer
from procguard.wire.guard_messages import LISTENER_TAG, PROCESS_TAGS_VARIABLE
from procguard.wire.listener_messages import LINK, PeerNotices, StopListener
from procguard.wire.messages import Cause, listener_topic

NONCE_BYTES = 16
EXIT_TIMEOUT_S = 2.0
EXIT_STATUS_TIMEOUT_S = 0.1


class Listener(Protocol):
    """The trainer's handle to a running listener."""

    @property
    def link(self) -> LinkEnd: ...

    pid: int | None
    """The listener's process ID, or None if it runs in a thread."""

    @property
    def pidfd(self) -> int | None:
        """Becomes readable when the listener process exits. If None, watch the link for EOF instead."""
        ...

    def close(self) -> None:
        """Stop the listener. May block briefly."""
        ...

    def describe_exit(self) -> str:
        """Reap a listener that has exited or closed its link, and return the reason. May block briefly."""
        ...


class ListenerProcess:
    """A listener in a separate process.

    Args:
        program: the Python source to run.
        arguments: the program's command-line arguments. A new topic is appended to them.
        watched: the file descriptors through which the listener monitors the trainer.
        secret: the authentication keys, if any. A pipe carries them, so other processes cannot read them. The
            listener does not read the key file, which may have changed since the trainer read it.

    Raises:
        OSError: the process could not be started.
    """

    def __init__(
        self, program: str, arguments: Sequence[str], watched: WatchedProcess, secret: bytes = b""
    ) -> None:
        if getattr(sys, "frozen", False):  # under PyInstaller, sys.executable would rerun the script
            raise OSError(
                f"{sys.executable} is a frozen program; run the trainer with a regular Python interpreter"
            )
        with ExitStack() as on_failure, ExitStack() as cleanup:
            local, remote = link_pair()
            on_failure.callback(local.close)
            cleanup.callback(remote.close)
            secret_fd = None
            if secret:
                secret_fd = _pipe_with(secret)
                cleanup.callback(os.close, secret_fd)
            self._process = spawn_python(
                program,
                [*arguments, new_topic().hex()],
                (remote.fileno(), watched.memfd, watched.pidfd, secret_fd),
                _environ(),
            )
            on_failure.pop_all()
        self.pid: int | None = self._process.pid
        self.link = Link(local)
        LINK.prepare(PeerNotices)  # build the message decoder while the listener is starting

    @property
    def pidfd(self) -> int | None:
        return self._process.pidfd

    def close(self) -> None:
        self.link.send(StopListener())
        self.link.close()
        threading.Thread(
            target=self._reap, args=(EXIT_TIMEOUT_S,), name="procguard-reaper", daemon=True
        ).start()

    def describe_exit(self) -> str:
        if not self._reap(EXIT_STATUS_TIMEOUT_S):
            return "it stopped reading from its connection"
        status = self._process.status
        if status is None:
            return "reaped by other code in this process"
        code = os.waitstatus_to_exitcode(status)
        return f"signal {-code}" if code < 0 else f"exit code {code}"

    def _reap(self, timeout_s: float) -> bool:
        """Reap the process, killing it after ``timeout_s``. Return False if it had to be killed."""
        has_exited = self._process.wait(timeout_s)
        if not has_exited:
            self._process.kill()
            self._process.wait(EXIT_TIMEOUT_S)  # even a killed process can hang in the kernel
        self._process.close()
        return has_exited


class ListenerThread:
    """A listener in a daemon thread, used while the listener process is not ready or is disabled.

    If ``forward_notices`` is False, the trainer is not notified of peer failures.
    """

    pid: int | None = None
    pidfd: int | None = None

    def __init__(
        self,
        transport: MemberTransport,
        status: SharedStatus,
        open_server: Callable[[str], RankServer],
        topic: bytes,
        *,
        forward_notices: bool,
    ) -> None:
        local, remote = link_pair()
        self.link = Link(local)
        session = Session(threaded=True, topic=topic, forward_notices=forward_notices)
        self._listener_link = Link(remote)
        self._transport = transport
        # In rank 0, this merges the quorum requests and commit votes of the replica's ranks.
        self._group_service = GroupService(open_server, status.group_decisions)
        self._loop = ListenerLoop(
            session, transport, self._listener_link, ThreadWatch(status), self._group_service
        )
        threading.Thread(target=self._run, name="procguard-session", daemon=True).start()

    def close(self) -> None:
        self.link.send(StopListener())
        self.link.close()

    def describe_exit(self) -> str:
        return "its thread exited"

    def _run(self) -> None:
        try:
            self._loop.run()
        finally:
            self._group_service.close()
            self._transport.close()
            self._listener_link.close()


class ThreadWatch:
    """Reads the trainer's status from a thread of the trainer. Cannot detect an exit or a SIGSTOP."""

    def __init__(self, status: SharedStatus) -> None:
        self._status = status

    def fds(self) -> Sequence[int]:
        return ()

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        return self._status.read(), None


def new_topic() -> bytes:
    return listener_topic(secrets.token_bytes(NONCE_BYTES))


def _pipe_with(content: bytes) -> int:
    """Return the read end of a pipe that holds ``content``.

    The reader must not wait for EOF, because a forked child may keep the write end open.
    """
    assert len(content) <= select.PIPE_BUF  # so that the write cannot block
    read_end, write_end = os.pipe()
    os.write(write_end, content)
    os.close(write_end)
    return read_end


def _environ() -> dict[str, str]:
    """Return the listener's environment, which exempts it from the supervisor's orphan cleanup.

    The listener must outlive its trainer to report the exit.
    """
    environ = dict(os.environ)
    if tags := Variable(PROCESS_TAGS_VARIABLE, str).read(environ):
        environ[PROCESS_TAGS_VARIABLE] = f"{tags}:{LISTENER_TAG}"
    return environ
