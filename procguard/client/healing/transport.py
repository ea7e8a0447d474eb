"""Checkpoint transports, through which a replica heals: it downloads the state of an up-to-date replica.

``CheckpointTransport`` is torchft's interface of the same name, plus ``advertise`` and ``abort``.
``HTTPTransport`` is the default implementation. In each *round* (one attempt at a training step), the Manager
uses it as follows:
1. ``metadata()`` creates a URL with a new secret token. Peers receive the URL with the quorum.
2. The source replica calls ``send_checkpoint``, and the healing replica calls ``recv_checkpoint``.
3. ``disallow_checkpoint`` is called before the optimizer step, because the source serves its live tensors.

After a failure, another thread calls ``abort()``. The abort stays in effect until the next ``metadata()``, so
a download that starts just afterward fails too, instead of waiting for a dead peer. A late ``abort()`` would
fail the next round, so call it only while the failed round is still in progress.

The token is the only protection for the weights, so it never appears in logs, errors or responses.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache, partial
from typing import Any, Protocol

from procguard.client.healing.fetch import CheckpointFetch
from procguard.client.healing.reuse import digests_of, find_held, request_digests
from procguard.client.healing.server import (
    DIGESTS_QUERY,
    MANIFEST_QUERY,
    PATH_PREFIX,
    CheckpointSource,
    Publication,
    format_omit_query,
    format_query,
)
from procguard.client.healing.sharing import (
    Manifest,
    assign_downloads,
    confirmed,
    manifest_of,
    validate_manifest,
)
from procguard.client.healing.state_tree import transform
from procguard.client.healing.stream import Encoded, Omitted, encode
from procguard.env import HEAL_IFNAME
from procguard.errors import CheckpointError, ConfigError, UsageError
from procguard.system.network.interfaces import interface_of, local_interfaces, select_address
from procguard.system.network.peer_ports import bind_address

POLL_S = 0.25
COMPARISON_FRACTION = 0.5
"""How much of the timeout a rank may spend on finding the arrays that it or its neighbors have."""
UNKNOWN_QUERY_STATUSES = (400, 403)
"""How older releases reject a query. The oldest take it for a part of the token."""

_log = logging.getLogger(__name__)


class CheckpointTransport(Protocol):
    """Transfers the state of an up-to-date replica to healing replicas."""

    def metadata(self) -> str:
        """Start a round, and return where peers can fetch this replica's state."""
        ...

    def advertise(self, host: str) -> None:
        """Set the host that ``metadata`` returns, unless the transport was constructed with a host."""
        ...

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Let the replicas in ``dst_ranks`` fetch ``state_dict``, without waiting for them.

        Raises ``UnsupportedState``, or ``CheckpointError`` if the round was aborted.
        """
        ...

    def disallow_checkpoint(self) -> None:
        """Block until no transfer is reading the state. Called before the state changes."""
        ...

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Fetch and verify the state of ``step``. Raises ``CheckpointError``."""
        ...

    def abort(self) -> None:
        """Cancel this round's transfers in both directions. Thread-safe and nonblocking."""
        ...

    def shutdown(self, wait: bool = True) -> None:
        """Release the port. With ``wait``, running transfers finish first."""
        ...


class HTTPTransport:
    """Serves and fetches state dicts over HTTP.

    Args:
        timeout: how long ``disallow_checkpoint`` and ``shutdown`` wait for transfers that make no progress.
        host: the address at which peers reach this rank. Default: the address of the interface named in
            ``PROCGUARD_HEAL_IFNAME``, ``NCCL_SOCKET_IFNAME`` or ``GLOO_SOCKET_IFNAME``, or else the address
            that the Manager advertises.
        port: the port to listen on. 0 selects a free one, within ``PROCGUARD_PORT_RANGE`` if that is set.
    """

    def __init__(self, timeout: timedelta, host: str | None = None, port: int = 0) -> None:
        self._timeout_s = _seconds(timeout)
        self._host_is_given = host is not None
        self._host = host or socket.gethostname()
        self._lock = threading.Lock()
        self._fetches: set[CheckpointFetch] = set()
        self._aborted = False
        self._closed = False
        self._port = port
        self.on_progress: Callable[[], None] = lambda: None
        """Called periodically while a transfer makes progress."""
        self._source = CheckpointSource(port, bind_address(host))
        _transports.add(self)

    def metadata(self) -> str:
        with self._lock:
            self._check_open()
            self._aborted = False
            host = f"[{self._host}]" if ":" in self._host else self._host
            return f"http://{host}:{self._source.port}{PATH_PREFIX}{self._source.mint_token()}"

    def advertise(self, host: str) -> None:
        if not self._host_is_given:
            host = healing_address(host)
            self._host = host
            if bind_address(host) != self._source.address and not self._closed:
                self._source.close()
                self._source = CheckpointSource(self._port, bind_address(host))

    def check(self, state_dict: Any) -> None:
        """Raise ``UnsupportedState`` if the state cannot be sent."""
        encode(state_dict)

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Publish a state for peers that hold the token. Transfers fail after stalling for ``timeout``."""
        encoded = encode(state_dict)
        manifest = cache(partial(manifest_of, encoded))
        digests = partial(digests_of, encoded, {})
        self._publish(Publication(step, encoded, _seconds(timeout), manifest, digests))

    def _publish(self, publication: Publication) -> None:
        with self._lock:
            self._check_open()
            if self._aborted:
                raise CheckpointError(f"aborted: sending step {publication.step}")
            self._source.publish(publication)

    def await_transfers(self, count: int, timeout: timedelta) -> None:
        """Wait until ``count`` transfers have succeeded or failed, or all transfers stall for ``timeout``."""
        active_at = time.monotonic()
        while not self._source.wait_for_transfers(count, POLL_S):
            if self._source.last_progress_at > active_at:
                active_at = self._source.last_progress_at
                self.on_progress()
            elif time.monotonic() - active_at > _seconds(timeout):
                return

    def disallow_checkpoint(self) -> None:
        self._source.withdraw(self._timeout_s)

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Fetch a state into contiguous host memory. Fails if the source stalls for ``timeout``."""
        fetch = CheckpointFetch(src_rank, metadata, step, _seconds(timeout), self.on_progress)
        state = self._run(fetch)
        if _log.isEnabledFor(logging.INFO):
            megabytes = fetch.received_bytes / 1e6
            _log.info(
                "Received %.1f MB of state in %.2f s (%.1f MB/s) on interface %s (%s)",
                megabytes,
                fetch.transfer_time_s,
                megabytes / max(fetch.transfer_time_s, 1e-9),
                interface_of(fetch.local_address, local_interfaces()) or "unknown",
                fetch.local_address,
            )
        return state

    def recv_missing(
        self,
        src_rank: int,
        metadata: str,
        step: int,
        timeout: timedelta,
        neighbors: Sequence[str],
        own: int,
        read_own: Callable[[], Encoded | None] = lambda: None,
    ) -> Any:
        """Like ``recv_checkpoint``, but download only what neither this rank nor its neighbors provide.

        The *neighbors* are the ranks of this replica on this node. If several need the same array, one of
        them fetches it from the source and serves it to the others. This is a collective call: all of the
        ranks must make it, and they fail together.

        Args:
            neighbors: the ``metadata()`` URLs of all participating ranks, including this one.
            own: this rank's index in ``neighbors``.
            read_own: returns this rank's current state. Arrays that the source has too are copied from it.
        """
        download = _SharedDownload(self, src_rank, metadata, step, timeout, neighbors, own)
        try:
            own_state = read_own()
            time_limit_s = _seconds(timeout) * COMPARISON_FRACTION
            deadline = time.monotonic() + time_limit_s
            held = find_held(own_state, download.query_source, time_limit_s)
            del own_state  # it may hold copies, whose memory the download needs
            if held:
                _log.info("Reusing %.1f MB of state", sum(buffer.nbytes for buffer in held.values()) / 1e6)
            if len(neighbors) == 1:
                return _completed(download.from_source(omitted=held), held)
            candidates = download.exchange_manifests(held)
            manifests = download.exchange_digests(candidates, deadline)
            state, from_neighbors = download.exchange_arrays(manifests, held)
        except BaseException:
            self._source.abort()  # so that the other ranks do not wait for this rank's arrays
            raise
        self.disallow_checkpoint()
        return _completed(state, held | from_neighbors)

    recv_shared = recv_missing  # an earlier public name

    def _run(self, fetch: CheckpointFetch) -> Any:
        with self._lock:
            self._check_open()
            if self._aborted:
                fetch.abort()
            self._fetches.add(fetch)
        try:
            return fetch.run()
        finally:
            with self._lock:
                self._fetches.discard(fetch)

    def abort(self) -> None:
        with self._lock:
            self._aborted = True
            for fetch in self._fetches:
                fetch.abort()
            self._source.abort()

    def shutdown(self, wait: bool = True) -> None:
        with self._lock:
            was_closed, self._closed = self._closed, True
        if was_closed:
            return
        if wait:
            self._source.withdraw(self._timeout_s)
        self.abort()
        self._source.close()

    def _check_open(self) -> None:
        if self._closed:
            raise CheckpointError("this checkpoint transport is shut down, or was inherited by a fork")

    def _after_fork_in_child(self) -> None:
        # The lock is replaced, because another thread may have held it during the fork. Inherited sockets are
        # closed, because they would keep peers from detecting the parent's exit.
        self._lock = threading.Lock()
        self._closed = True
        self._source.close_inherited()
        for fetch in self._fetches:
            fetch.close_inherited()
        self._fetches = set()


@dataclass(repr=False)  # the URLs contain tokens
class _SharedDownload:
    """One rank's part in ``HTTPTransport.recv_missing``. Arrays are identified by their index in the state.

    Two DDP ranks both lack the arrays X and Y. They exchange *manifests*, which name each missing array by a
    fast checksum, and see that X and Y seem to be common. They exchange SHA-256 digests to be sure. Then one
    downloads X and the other Y, and they exchange the arrays.

    In each exchange, a rank publishes its side with ``_offer``, and requests its neighbors'. No barrier is
    needed, because a server holds a request until it has that kind of data.
    """

    transport: HTTPTransport
    src_rank: int
    source_url: str
    step: int
    timeout: timedelta
    neighbors: Sequence[str]
    own: int
    _missing: Manifest = field(default_factory=list)
    _digests: dict[int, bytes] | None = None

    def exchange_manifests(self, held: Collection[int]) -> list[Manifest]:
        """Return the arrays that each rank lacks. This one already has those in ``held``."""
        everything = validate_manifest(self._get(f"{self.source_url}?{MANIFEST_QUERY}"))
        # An array with an empty name is never shared, and keeps its place, so the indices stay valid.
        self._missing = [
            ("" if index in held else name, size) for index, (name, size) in enumerate(everything)
        ]
        self._offer()
        return [validate_manifest(self._get(f"{neighbor}?{MANIFEST_QUERY}")) for neighbor in self.neighbors]

    def exchange_digests(self, candidates: list[Manifest], deadline: float) -> list[Manifest]:
        """Return the ranks' manifests with the source's digests, so that equal names prove equal arrays."""
        self._digests = request_digests(
            self._missing, assign_downloads(candidates), self.query_source, deadline - time.monotonic()
        )
        self._offer()
        return [
            confirmed(candidate, self._get(f"{neighbor}?{format_query(DIGESTS_QUERY, ())}"))
            for neighbor, candidate in zip(self.neighbors, candidates, strict=True)
        ]

    def exchange_arrays(self, manifests: list[Manifest], held: Collection[int]) -> tuple[Any, dict[int, Any]]:
        """Download and pass on this rank's part. Return that incomplete state, and the neighbors' arrays."""
        own = self.own
        downloader_of = assign_downloads(manifests)
        names = [name for name, _ in manifests[own]]
        delegated = {index for index, name in enumerate(names) if downloader_of.get(name, own) != own}
        state = self.from_source(omitted={*delegated, *held})
        arrays = zip(names, encode(state).buffers(), strict=False)
        self._offer({name: array for name, (array, _) in arrays if downloader_of.get(name) == own})
        received: dict[str, Any] = {}
        # Each rank begins with another neighbor, which spreads the load.
        for neighbor in (*self.neighbors[own + 1 :], *self.neighbors[:own]):
            received |= self._get(neighbor)
        self.transport.await_transfers(len(self.neighbors) - 1, self.timeout)
        if not all(names[index] in received for index in delegated):
            raise CheckpointError("another rank of this replica did not pass on its part of the state")
        return state, {index: received[names[index]] for index in delegated}

    def from_source(self, omitted: Collection[int]) -> Any:
        url = f"{self.source_url}?{format_omit_query({*omitted})}" if omitted else self.source_url
        return self.transport.recv_checkpoint(self.src_rank, url, self.step, self.timeout)

    def query_source(self, query: str) -> Any:
        """Return the source's answer, or None if it runs a release that does not know the query."""
        fetch = self._fetch_of(f"{self.source_url}?{query}")
        try:
            return self.transport._run(fetch)
        except CheckpointError:
            if fetch.status not in UNKNOWN_QUERY_STATUSES:
                raise
            return None
        finally:
            self.transport.on_progress()

    def _offer(self, arrays: dict[str, Any] | None = None) -> None:
        """Serve everything that this rank has so far, because a neighbor may be one exchange behind."""
        missing = self._missing
        digests = self._digests
        encoded = None if arrays is None else encode(arrays)
        get_digests = None if digests is None else lambda buffers: digests
        self.transport._publish(
            Publication(self.step, encoded, _seconds(self.timeout), lambda: missing, get_digests)
        )

    def _get(self, url: str) -> Any:
        return self.transport._run(self._fetch_of(url))

    def _fetch_of(self, url: str) -> CheckpointFetch:
        return CheckpointFetch(
            self.src_rank, url, self.step, _seconds(self.timeout), self.transport.on_progress
        )


def healing_address(default: str) -> str:
    """Return the address on which to serve checkpoints. Raises ``ConfigError`` for an unknown interface.

    ``default`` is the local address of the lighthouse connection, which is often on a slow network. In order
    of preference, the result is:

    1. The address of the interface in ``PROCGUARD_HEAL_IFNAME``.
    2. The address of the interface that NCCL or Gloo uses.
    3. ``default``.

    Option 2 applies only if ``default`` is the IP address of a local, non-loopback interface. In other
    setups, such as NAT, peers may be able to reach only ``default``.
    """
    names = HEAL_IFNAME.read(os.environ)
    if isinstance(names, str):
        interfaces = local_interfaces()
        address = select_address(names, interfaces, default)
        if address is None:
            raise ConfigError(
                f"{HEAL_IFNAME.name}={names!r} matches no interface that is up and has an address; use one "
                f"of {', '.join(interfaces)}"
            )
        return address
    # ``select_address`` uses NCCL's syntax, in which "=" requires exact names, as Gloo does.
    for variable, syntax in (("NCCL_SOCKET_IFNAME", ""), ("GLOO_SOCKET_IFNAME", "=")):
        names = os.environ.get(variable, "").strip()
        # ``bind_address`` is empty unless its argument is a loopback address.
        if names and not bind_address(default):
            interfaces = local_interfaces()
            address = select_address(syntax + names, interfaces, default)
            if address is not None and not bind_address(address) and interface_of(default, interfaces):
                return address
    return default


def _completed(state: Any, arrays: dict[int, Any]) -> Any:
    """Return ``state`` with each omitted array filled in from ``arrays``, by buffer index."""
    return transform(state, lambda _, leaf: arrays[leaf.buffer] if type(leaf) is Omitted else leaf)


def _seconds(timeout: timedelta) -> float:
    seconds = timeout.total_seconds()
    if seconds <= 0:
        raise UsageError(f"a checkpoint timeout of {seconds:g} s; use a value above 0")
    return seconds


_transports: weakref.WeakSet[HTTPTransport] = weakref.WeakSet()


def _close_inherited_transports() -> None:
    for transport in list(_transports):
        transport._after_fork_in_child()


os.register_at_fork(after_in_child=_close_inherited_transports)
