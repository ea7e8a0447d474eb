"""The entry point of the *listener*, a process that sends a trainer's heartbeats and reports its exit.

As a separate process, it is unaffected by the trainer's GIL. It must outlive the trainer, so it runs in its
own session, ignores the signals that a terminal or scheduler sends to the whole job, and holds none of the
trainer's standard streams.

The trainer spawns it with ``ListenerProcess``. The lighthouse's address is passed on the command line, any
authentication keys through a pipe, and the rest of the configuration over an inherited socket.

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
from functools import partial

from procguard.client.group.service import GroupService
from procguard.client.membership.link import Link, ListenerLink
from procguard.client.membership.listener_loop import ListenerLoop
from procguard.client.membership.process_watch import ProcessWatcher
from procguard.client.membership.session import Session
from procguard.client.membership.spawn import NO_FD, inherited_fds
from procguard.system.kernel_calls import pidfd_from_parent
from procguard.system.promptness import lock_mapped_pages, request_short_time_slice
from procguard.system.signals import JOB_WIDE_SIGNALS
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport, answered_over_ipv6
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire.codec import WIRE
from procguard.wire.listener_messages import LogLine
from procguard.wire.messages import NoticeBatch

EXIT_DELAY_S = 0.05
"""How long the listener sleeps before it exits.

Process teardown takes 2 ms of CPU time, which would compete with other trainers as they react to a failure.
"""


PROGRAM = "from procguard.client.membership.listener import run; run()"
"""The Python source that ``ListenerProcess`` runs.

It takes four arguments: the lighthouse's host, its port, the IP version ("4", "6", or empty if unknown), and
the listener's pub/sub topic in hexadecimal.
"""


class LinkLog(logging.Handler):
    """Forwards log records to the trainer, because the listener has no standard streams."""

    def __init__(self, link: Link) -> None:
        super().__init__(logging.INFO)
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.send(LogLine(record.levelno, record.getMessage()[:4096]))


def inherited_keys(fd: int) -> MemberKeys:
    """Read the authentication keys from the pipe that the trainer passed to this process.

    This does not wait for EOF, because a forked child of the trainer may keep the pipe open.
    """
    text = os.read(fd, select.PIPE_BUF).decode("ascii")
    os.close(fd)
    return MemberKeys.from_text(text, "the key inherited from the trainer")


def main(host: str, port: int, topic: bytes) -> None:
    for number in JOB_WIDE_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    request_short_time_slice()
    # ``memfd`` is the page that holds the trainer's status, and ``pidfd`` refers to the trainer's process.
    link_fd, memfd, pidfd, keys_fd = inherited_fds()
    link = ListenerLink(socket.socket(fileno=link_fd))
    logging.getLogger("procguard").addHandler(LinkLog(link))
    watch = None
    status = None
    if pidfd != NO_FD:
        watch = ProcessWatcher(None if memfd == NO_FD else memfd, pidfd_from_parent(pidfd))
        status = watch.status
    keys = None if keys_fd == NO_FD else inherited_keys(keys_fd)
    transport = ZmqMemberTransport(host, port, keys)
    # On rank 0 of a replica with several ranks, the listener also merges their quorum requests and votes.
    group_service = GroupService(
        partial(ZmqRankServer, keys=keys), status.group_decisions if status else None
    )
    # Keep the listener in memory, so that page faults do not delay its heartbeats.
    lock_mapped_pages()
    try:
        session = Session(threaded=False, topic=topic)
        ListenerLoop(session, transport, link, watch, group_service).run()
        time.sleep(EXIT_DELAY_S)
    finally:
        group_service.close()
        transport.close()


def run() -> None:
    WIRE.prepare(NoticeBatch)
    gc.freeze()  # a GC pass over the imported modules could delay a failure notification by 2 ms
    host, port, family, topic = sys.argv[2:]
    if family:
        # Begin with the IP version over which the trainer has reached the lighthouse.
        answered_over_ipv6[host, int(port)] = family == "6"
    try:
        main(host, int(port), bytes.fromhex(topic))
    except Exception as error:
        from procguard.containment import error_log

        error_log.record_if_internal(error, "listener", "a listener has exited")
        raise
    os._exit(0)  # no cleanup remains, and interpreter shutdown takes 5 ms
