"""The listener process, which monitors one trainer. The trainer starts it with ``ListenerProcess``.

It is independent of the trainer's GIL and must outlive the trainer to report its exit. It therefore runs in
its own session, ignores SIGINT, SIGTERM and SIGHUP, and holds none of the trainer's standard streams. Its
arguments give the inherited descriptors, the lighthouse's address and a ZeroMQ subscription topic that only
this listener uses. The trainer sends the remaining configuration over an inherited socket. If the lighthouse
requires a key, the replica's key arrives through a pipe.

To start within 30 ms, it imports only zmq, msgspec and the ProcGuard modules that it needs.
"""

from __future__ import annotations

import gc
import logging
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Sequence
from functools import partial

from procguard.client.group.service import GroupService
from procguard.client.membership.link import Link, ListenerLink
from procguard.client.membership.listener_loop import ListenerLoop
from procguard.client.membership.process_watch import Death, ProcessWatcher
from procguard.client.membership.session import Session, TrainerStatus
from procguard.client.membership.spawn import NO_FD, inherited_fds
from procguard.system.kernel_calls import pidfd_from_parent
from procguard.system.promptness import run_promptly, stay_in_memory
from procguard.system.signals import SENT_TO_ALL
from procguard.transport.zmq.endpoints import ZmqMemberTransport, answered_over_ipv6
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire.codec import WIRE
from procguard.wire.listener_messages import LogLine
from procguard.wire.messages import Cause, CauseKind, NoticeBatch, Phase, StopScope

EXIT_DELAY_S = 0.05
"""How long the listener waits between its last message and its exit.

Exiting takes 2 ms of CPU time, which would delay the surviving trainers' reaction to the failure.
"""
_PHASES = {int(phase): phase for phase in Phase}


PROGRAM = "from procguard.client.membership.listener import run; run()"
"""The program for ``ListenerProcess``.

The caller passes the lighthouse's host and port, and the IP version that worked for the trainer: "4", "6", or
empty if unknown. ``ListenerProcess`` adds the other arguments.
"""


class ProcessWatch:
    """Adapts a ``ProcessWatcher`` to the ``TrainerWatch`` interface."""

    def __init__(self, watcher: ProcessWatcher) -> None:
        self._watcher = watcher

    def fds(self) -> Sequence[int]:
        return self._watcher.fds()

    def look(self) -> tuple[TrainerStatus, Cause | None]:
        seen = self._watcher.look()
        trainer = TrainerStatus(stopped=seen.death is None and seen.letter == "T")
        if self._watcher.status is not None:
            phase, progress, step, stops = self._watcher.status.read()
            trainer = TrainerStatus(
                _PHASES.get(phase, Phase.STARTING),
                progress,
                step,
                trainer.stopped,
                StopScope(stops),
                *self._watcher.status.read_vitals(),
            )
        return trainer, cause_of(seen.death) if seen.death else None


def cause_of(death: Death) -> Cause:
    """Convert a ``Death`` to its wire representation."""
    if death.exec:
        return Cause(CauseKind.PROCESS_REPLACED)
    return Cause(CauseKind.PROCESS_EXIT, death.exit_code, death.signal, death.core)


class LinkLog(logging.Handler):
    """Forwards log records to the trainer, because the listener has no standard streams."""

    def __init__(self, link: Link) -> None:
        super().__init__(logging.INFO)
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.send(LogLine(record.levelno, record.getMessage()[:4096]))


def inherited_keys(fd: int) -> MemberKeys:
    """Read the keys from the trainer's pipe.

    This does not wait for EOF, because a forked child of the trainer may keep the pipe open.
    """
    text = os.read(fd, select.PIPE_BUF).decode("ascii")
    os.close(fd)
    return MemberKeys.from_text(text, "the key inherited from the trainer")


def main(host: str, port: int, topic: bytes) -> None:
    """Set up the connections to the trainer and the lighthouse, and run the listener's event loop."""
    for number in SENT_TO_ALL:
        signal.signal(number, signal.SIG_IGN)
    run_promptly()
    link_fd, memfd, pidfd, keys_fd = inherited_fds()
    link = ListenerLink(socket.socket(fileno=link_fd))
    logging.getLogger("procguard").addHandler(LinkLog(link))
    watch = None
    if pidfd != NO_FD:
        watch = ProcessWatch(ProcessWatcher(None if memfd == NO_FD else memfd, pidfd_from_parent(pidfd)))
    keys = None if keys_fd == NO_FD else inherited_keys(keys_fd)
    transport = ZmqMemberTransport(host, port, keys)
    group_service = GroupService(partial(ZmqRankServer, keys=keys))
    stay_in_memory()
    try:
        session = Session(threaded=False, topic=topic)
        ListenerLoop(session, transport, link, watch, group_service).run()
        time.sleep(EXIT_DELAY_S)
    finally:
        group_service.close()
        transport.close()


def run() -> None:
    """Run the listener process. ``PROGRAM`` calls this."""
    WIRE.prepare(NoticeBatch)
    gc.freeze()  # a garbage collection that scans the imported objects could delay a notification by 2 ms
    host, port, family, topic = sys.argv[2:]
    if family:
        answered_over_ipv6[host, int(port)] = family == "6"
    main(host, int(port), bytes.fromhex(topic))
    os._exit(0)  # no cleanup remains, and interpreter shutdown takes 5 ms
