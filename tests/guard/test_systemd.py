"""The sd_notify messages that the guard (ProcGuard's process supervisor) sends to systemd.

A Unix datagram socket stands in for systemd.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.guard.systemd import ServiceManager


@pytest.fixture
def notify_socket(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        listening.setblocking(False)
        yield listening


def test_ready_watchdog_and_stopping_notifications_are_sent_to_the_notify_socket(
    notify_socket: socket.socket,
) -> None:
    environ = {"NOTIFY_SOCKET": notify_socket.getsockname(), "WATCHDOG_USEC": "3000000", "PATH": "/bin"}
    service = ServiceManager(environ)
    assert environ == {"PATH": "/bin"}, "workers must not inherit the systemd variables"
    assert service.watchdog_interval_s == 1.0
    service.ready("guarding 2 workers")
    service.ping_watchdog()
    service.stopping("by SIGTERM")
    assert [notify_socket.recv(100) for _ in range(3)] == [
        b"READY=1\nSTATUS=guarding 2 workers",
        b"WATCHDOG=1",
        b"STOPPING=1\nSTATUS=by SIGTERM",
    ]


def test_notification_reaches_a_socket_in_the_linux_abstract_namespace() -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(f"\0procguard-test-{os.getpid()}")
        listening.setblocking(False)
        ServiceManager({"NOTIFY_SOCKET": f"@procguard-test-{os.getpid()}"}).ping_watchdog()
        assert listening.recv(100) == b"WATCHDOG=1"


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {"NOTIFY_SOCKET": "", "WATCHDOG_USEC": "3000000"},
        {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "soon"},
        {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "0"},
        {"NOTIFY_SOCKET": "/nowhere", "WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "1"},
        {"NOTIFY_SOCKET": "relative", "WATCHDOG_USEC": ""},
    ],
)
def test_missing_or_invalid_systemd_environment_variables_disable_the_watchdog_without_errors(
    environ: dict[str, str],
) -> None:
    service = ServiceManager(environ)
    assert service.watchdog_interval_s is None
    service.ready("guarding")
    service.ping_watchdog()
