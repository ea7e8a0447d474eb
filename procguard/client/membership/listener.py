"""The listener process, started by its trainer (``listener_hosts.ListenerProcess``) and by nobody else.

Immune to the trainer's GIL and to the signals that end a trainer: it has a session of its own and ignores
INT, TERM and HUP, because its last duty comes after the trainer's end. It holds none of the trainer's
standard streams. Its configuration comes over the link; its arguments say only which descriptors it was
given. One of them is a pipe with the key of its replica, if the lighthouse asks for keys.

Imports zmq, msgspec and ProcGuard's own modules for it, nothing else: it must be there in 30 ms.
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
from procguard.transport.zmq.endpoints import ZmqMemberTransport, heard_over_ipv6
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire.codec import WIRE
from procguard.wire.listener_messages import LogLine
from procguard.wire.messages import Cause, CauseKind, NoticeBatch, Phase, StopScope

PARTING_PAUSE_S = 0.05
"""After the last message: the end of this process costs 2 ms of a CPU that the survivors need."""
_PHASES = {int(phase): phase for phase in Phase}


PROGRAM = "from procguard.client.membership.listener import run; run()"
"""For ``ListenerProcess``; its arguments are the lighthouse's host and port, and 4 or 6: the IP version over
which the trainer hears it, or nothing if it has not yet."""


class ProcessWatch:
    """The process watcher's findings, as the session takes them."""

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
    """A death, for the wire."""
    if death.exec:
        return Cause(CauseKind.PROCESS_REPLACED)
    return Cause(CauseKind.PROCESS_EXIT, death.exit_code, death.signal, death.core)


class LinkLog(logging.Handler):
    """Sends log lines to the trainer, which has somewhere to show them."""

    def __init__(self, link: Link) -> None:
        super().__init__(logging.INFO)
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.send(LogLine(record.levelno, record.getMessage()[:4096]))


def inherited_keys(fd: int) -> MemberKeys:
    """From the pipe that our trainer left them in: all at once, as its end may wait for a forked child's."""
    text = os.read(fd, select.PIPE_BUF).decode("ascii")
    os.close(fd)
    return MemberKeys.from_text(text, "the key inherited from the trainer")


def main(host: str, port: int, topic: bytes) -> None:
    """Run one session to its end."""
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
        time.sleep(PARTING_PAUSE_S)
    finally:
        group_service.close()
        transport.close()


def run() -> None:
    """Be the process that ``PROGRAM`` starts."""
    WIRE.prepare(NoticeBatch)
    gc.freeze()  # a collection need not look at what was imported: 2 ms that a notice might wait for
    host, port, family, topic = sys.argv[2:]
    if family:
        heard_over_ipv6[host, int(port)] = family == "6"
    main(host, int(port), bytes.fromhex(topic))
    os._exit(0)  # nothing is left to tidy up, and the interpreter's own end takes 5 ms
