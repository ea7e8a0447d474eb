"""A drop-in replacement for torchft's ``LighthouseServer``, the server that forms quorums.

It runs on a thread of the current process, and is meant for tests and small jobs. Use
``procguard-lighthouse`` if the job must outlive this process. This server keeps no state on disk and has no
dashboard, but ``procguard status`` can query it.

It does not authenticate clients, and logs a warning if ``bind`` is not a loopback address.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import threading
import time
import weakref
from contextlib import suppress

from procguard.adapters.torchft.arguments import parse_bind, translate_errors
from procguard.env import Address
from procguard.errors import UsageError
from procguard.lighthouse.core import Core
from procguard.lighthouse.epoch_file import first_epoch
from procguard.lighthouse.events import LighthouseOptions
from procguard.lighthouse.service import Service
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.wire.messages import Settings

_log = logging.getLogger(__name__)

JOIN_TIMEOUT_MS = 100
HEARTBEAT_INTERVAL_MS = 100
HEARTBEAT_TIMEOUT_MS = 1_000
"""The default heartbeat timeout for trainers, whose heartbeats come from a separate monitor process."""
CLIENT_TIMEOUT_MS = 5_000
"""The default heartbeat timeout for callers of ``LighthouseClient.heartbeat``, as in torchft."""
DISCONNECT_GRACE_MS = 300
QUORUM_CACHE_TTL_S = 0.0
"""How long replicas may reuse a quorum. With 0, new replicas can join at every step, as in torchft."""
HEARTBEATS_PER_TIMEOUT_MIN = 3
SHUTDOWN_TIMEOUT_S = 5.0


class LighthouseServer:
    """A lighthouse that runs until ``shutdown`` is called, it is garbage collected, or the program exits.

    Args:
        bind (str): Address to listen on, such as ``[::]:29510``. Port 0 selects a free port. Failure
            notifications use a second port, which is ``port + 1`` unless the port is 0.
        min_replicas (int): Minimum number of replica groups in a quorum.
        join_timeout_ms (int): How long the lighthouse waits for the remaining live replicas to request a
            quorum before it forms the quorum without them. Default: 100.
        quorum_tick_ms (int): Ignored, because the lighthouse is event-driven.
        heartbeat_timeout_ms (int): Time without a heartbeat after which a replica is marked as failed.
            Default: 1000 for trainers with a monitor process, 5000 for callers of
            ``LighthouseClient.heartbeat``.

    Raises:
        RuntimeError: If the address cannot be bound or an argument is invalid.
    """

    def __init__(
        self,
        bind: str,
        min_replicas: int,
        join_timeout_ms: int | None = None,
        quorum_tick_ms: int | None = None,
        heartbeat_timeout_ms: int | None = None,
    ) -> None:
        with translate_errors():
            host, port = parse_bind(bind)
            options = _options(min_replicas, join_timeout_ms, heartbeat_timeout_ms)
            transport = ZmqLighthouseTransport(host, port)
        self._address = f"http://{Address(_advertised_host(host), transport.port)}"
        if not ipaddress.ip_address(host).is_loopback:
            _log.warning(
                "LighthouseServer(bind=%r) listens on a non-loopback address without "
                "authentication. Any client that can reach port %d can evict replicas. Use "
                "`procguard-lighthouse --keys` to require authentication.",
                bind,
                transport.port,
            )
        running = _ServerThread(transport, options._replace(notice_port=transport.notice_port))
        self._finalizer = weakref.finalize(self, running.stop)

    def address(self) -> str:
        """Return the address of the lighthouse.

        Returns:
            str: ``http://host:port``, for ``TORCHFT_LIGHTHOUSE``, ``PROCGUARD_LIGHTHOUSE``, or a client.
        """
        return self._address

    def shutdown(self) -> None:
        """Stop the lighthouse and close its ports. Repeated calls have no effect."""
        self._finalizer()


class _ServerThread:
    """Runs the lighthouse loop.

    It holds no reference to the ``LighthouseServer``, so that the server object can be garbage collected.

    The *epoch* is the number that distinguishes restarts of the lighthouse. It comes from the clock, because
    no earlier value is stored on disk.
    """

    def __init__(self, transport: ZmqLighthouseTransport, options: LighthouseOptions) -> None:
        self._transport = transport
        self._stopping = False
        core = Core(options, first_epoch(time.time_ns() // 1_000_000), time.monotonic())
        self._service = Service(core, transport, lambda epoch: None)
        self._thread = threading.Thread(target=self._run, name="procguard-lighthouse", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._service.run(stop=lambda: self._stopping)
        finally:
            self._transport.close()

    def stop(self) -> None:
        self._stopping = True
        with suppress(OSError):  # the loop has already exited
            self._transport.wake()
        self._thread.join(SHUTDOWN_TIMEOUT_S)


def _options(
    min_replicas: int, join_timeout_ms: int | None, heartbeat_timeout_ms: int | None
) -> LighthouseOptions:
    _check_positive_int("min_replicas", min_replicas)
    join_ms = (
        JOIN_TIMEOUT_MS
        if join_timeout_ms is None
        else _check_positive_int("join_timeout_ms", join_timeout_ms)
    )
    if heartbeat_timeout_ms is None:
        timeout_ms = HEARTBEAT_TIMEOUT_MS
        client_ms = CLIENT_TIMEOUT_MS
    else:
        timeout_ms = _check_positive_int("heartbeat_timeout_ms", heartbeat_timeout_ms)
        client_ms = timeout_ms
    settings = Settings(
        heartbeat_interval_s=min(HEARTBEAT_INTERVAL_MS, timeout_ms / HEARTBEATS_PER_TIMEOUT_MIN) / 1000,
        heartbeat_timeout_s=timeout_ms / 1000,
        thread_heartbeat_timeout_s=client_ms / 1000,
        disconnect_grace_s=min(DISCONNECT_GRACE_MS, timeout_ms / 2) / 1000,
        join_timeout_s=join_ms / 1000,
        standing_lease_s=QUORUM_CACHE_TTL_S,
    )
    return LighthouseOptions(settings, min_replicas, notice_port=0, restarted=False)


def _check_positive_int(name: str, value: object) -> int:
    if type(value) is not int or value < 1:
        raise UsageError(f"{name} is {value!r}; expected a positive integer")
    return value


def _advertised_host(host: str) -> str:
    if not ipaddress.ip_address(host).is_unspecified:
        return host
    name = socket.gethostname()
    try:
        socket.getaddrinfo(name, None)
    except OSError:  # the host name does not resolve
        return "127.0.0.1"
    return name
