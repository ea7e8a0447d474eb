"""The service in a node's launcher that mirrors one checkpoint directory's snapshots to another node.

It sends this node's snapshots, holds another node's, and watches the next node. The watches form a ring,
along which the news of a lost node reaches all survivors even if their trainers are blocked in a collective
and the lighthouse was lost too.

``link`` sends the trainers' requests, and ``transfer`` defines the protocol between nodes.
"""

from __future__ import annotations

import hmac
import secrets
import socket
import threading
import time
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from typing import Any

import msgspec

from procguard.errors import ProcGuardError
from procguard.snapshots import channel
from procguard.snapshots.mirrors import transfer
from procguard.snapshots.mirrors.store import MirrorStore
from procguard.snapshots.mirrors.transfer import Heartbeat, Hello, Peer, Reply, Sender
from procguard.snapshots.slots import Overwritten, Slot
from procguard.system.decoding import resolved
from procguard.system.network import peer_ports
from procguard.system.threads import start_thread

HEARTBEAT_S = 1.0
SILENCE_S = 5.0
CONNECTIONS_MAX = 256


class _Session:
    """One start of the trainers."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.lost: tuple[int, ...] = ()
        self.ended = threading.Event()


class MirrorService:
    """Serves this node's trainers and the other nodes. It opens no port until a trainer asks for one.

    Args:
        on_node_lost: called on another thread, with the ranks of a node that has become unreachable.
    """

    def __init__(self, on_node_lost: Callable[[Collection[int]], None]) -> None:
        self.store = MirrorStore()
        self._on_node_lost = on_node_lost
        self._token = secrets.token_hex(transfer.TOKEN_BYTES // 2)
        self._lock = threading.Lock()
        self._servers: dict[str, socket.socket] = {}
        self._admitted = threading.Semaphore(CONNECTIONS_MAX)
        self._session: _Session | None = None
        self._changed = threading.Condition()
        """Notified when a node is lost or the service closes, so that watchers wait for no heartbeat."""

    def serve_trainer(self, connection: socket.socket) -> None:
        """Answer a request of ``MirrorLink``. A *slot* is the shared memory of one rank's snapshot.

        - ``held``: pass on the slots of the mirrors here, from which a resume restores a lost node's state.
        - ``listen``: open a port, and return it with the token that other nodes must send.
        - ``pair``: begin a session, accept the mirrors of ``ranks``, and watch a node. Earlier mirrors are
          freed, except those of ``ranks`` if ``keep`` names a snapshot.
        - ``drop``: free the mirrors and accept no more, as when memory is short.
        - ``copy``: send one rank's snapshots to ``target``, until the trainer disconnects.
        """
        match channel.receive(connection)[0]:
            case {"op": "held"}:
                for slot in self.store.slots:
                    channel.send(connection, {}, [slot.descriptor])
                channel.send(connection, {})
            case {"op": "listen", "host": host}:
                channel.send(connection, self._listen(peer_ports.bind_address(host)))
            case {"op": "pair", "session": name, "ranks": ranks, "keep": keep, "watch": watched}:
                self.end_session()
                self.store.expect(ranks, keep)
                session = _Session(name)
                self._session = session
                start_thread(
                    "procguard-mirror", self._watch, msgspec.convert(watched, resolved(Peer)), session
                )
                channel.send(connection, {})
            case {"op": "drop"}:
                self.store.expect(())
                channel.send(connection, {})
            case {"op": "copy", "target": target, "session": name, "rank": rank}:
                self._send_copies(connection, msgspec.convert(target, resolved(Peer)), Hello(name, rank))

    def end_session(self) -> None:
        """Stop watching and being watched. The mirrors remain."""
        session, self._session = self._session, None
        if session is not None:
            session.ended.set()

    def close(self) -> None:
        self.end_session()
        with self._lock:
            while self._servers:
                with self._servers.popitem()[1] as server, suppress(OSError):
                    server.shutdown(socket.SHUT_RDWR)  # wakes accept()
        self._notify_watchers()
        self.store.close()

    def _listen(self, address: str) -> dict[str, Any]:
        with self._lock:
            if address not in self._servers:
                try:
                    self._servers[address] = peer_ports.listen(address, 0, socket.SOMAXCONN)
                except ProcGuardError as error:
                    return {"error": str(error)}
                start_thread("procguard-mirror", self._accept, self._servers[address])
            return {"port": self._servers[address].getsockname()[1], "token": self._token}

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = server.accept()
                if self._admitted.acquire(blocking=False):
                    start_thread("procguard-mirror", self._serve_peer, connection)
                else:
                    connection.close()

    def _serve_peer(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, MemoryError):
            connection.settimeout(transfer.TIMEOUT_S)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if hmac.compare_digest(transfer.read(connection, transfer.TOKEN_BYTES), self._token.encode()):
                hello = transfer.receive(connection, Hello)
                session = self._session
                # A peer without a rank is this node's watcher. Any other sends that rank's snapshots.
                if hello.rank is None:
                    self._send_heartbeats(connection, hello.session)
                elif session is not None and session.name == hello.session:
                    self.store.serve(connection, hello.rank)
        self._admitted.release()

    def _send_heartbeats(self, connection: socket.socket, name: str) -> None:
        def lost_ranks() -> tuple[int, ...]:
            # The watcher may have been paired before this node, or may still be in the previous session.
            session = self._session
            return session.lost if session is not None and session.name == name else ()

        while self._servers:
            lost = lost_ranks()
            transfer.send(connection, Heartbeat(lost))
            if lost:
                return
            with self._changed:
                self._changed.wait_for(lambda: lost_ranks() or not self._servers, HEARTBEAT_S)

    def _notify_watchers(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _watch(self, peer: Peer, session: _Session) -> None:
        """Receive a peer's heartbeats, and report a loss once they stop or name lost ranks."""
        lost: tuple[int, ...] = ()
        was_reachable = False
        try:
            with transfer.connect(peer, Hello(session.name, None)) as connection:
                connection.settimeout(SILENCE_S)
                while not (lost or session.ended.is_set()):
                    lost = transfer.receive(connection, Heartbeat).lost
                    was_reachable = True
        except OSError:
            lost = peer.ranks if was_reachable else ()  # otherwise, a firewall is the likely cause
        if lost and not session.ended.is_set():
            session.lost = lost
            self._notify_watchers()
            self._on_node_lost(lost)

    def _send_copies(self, trainer: socket.socket, target: Peer, hello: Hello) -> None:
        """Copy each snapshot that a trainer passes to ``target``, and answer with the outcome."""
        sender: Sender | None = None
        try:
            while True:
                request, (descriptor,) = channel.receive(trainer)
                # The mirrors on this node must leave room for the memory that its trainers need again.
                self.store.reserved_bytes = request["reserved_bytes"]
                began = time.monotonic()
                try:
                    with closing(Slot(descriptor)) as slot:
                        held = slot.read_sealed()
                        if held is None or held.metadata.part.snapshot != request["snapshot"]:
                            raise Overwritten("the snapshot was replaced")
                        sender = sender or Sender(target, hello)
                        reply = sender.copy(held, request["keep"])
                except (OSError, Overwritten) as error:
                    if sender is not None:
                        sender.close()
                    sender = None
                    reply = Reply(str(error) or type(error).__name__)
                outcome = {"snapshot": request["snapshot"], "copy_s": time.monotonic() - began}
                channel.send(trainer, outcome | msgspec.structs.asdict(reply))
        finally:
            if sender is not None:
                sender.close()
