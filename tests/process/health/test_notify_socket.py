"""The Unix datagram socket (``NOTIFY_SOCKET``) that receives sd_notify(3) messages from workers.

The tests cover message parsing, malformed or excessive input, and the socket file.
"""

from __future__ import annotations

import os
import random
import shutil
import socket
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.errors import StateError
from procguard.process.health.events import (
    Event,
    Heartbeat,
    HeartbeatTimeoutSet,
    Notified,
    Ready,
    Stopping,
    TimeoutExtended,
    WatchdogTriggered,
)
from procguard.process.health.notify_socket import (
    DATAGRAM_BYTES_MAX,
    DATAGRAMS_PER_WAKE_MAX,
    PATH_BYTES_MAX,
    STATUS_CHARACTERS_MAX,
    Datagram,
    NotifySocket,
    parse,
    socket_path,
)
from tests.guard.programs import NOTIFY, process
from tests.harness.leaks import Leaks
from tests.harness.waiting import until


@pytest.fixture
def notify(tmp_path: Path) -> Iterator[NotifySocket]:
    opened = NotifySocket(tmp_path / "notify.sock")
    yield opened
    opened.close()


@pytest.fixture
def sender(notify: NotifySocket) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connected:
        connected.connect(str(notify.path))
        yield connected


@pytest.mark.parametrize(
    ("content", "events"),
    [
        (b"READY=1", (Ready(),)),
        (b"READY=1\n", (Ready(),)),
        (b"WATCHDOG=1", (Heartbeat(),)),
        (b"WATCHDOG=trigger", (WatchdogTriggered(),)),
        (b"STOPPING=1", (Stopping(),)),
        (b"WATCHDOG_USEC=2500000", (HeartbeatTimeoutSet(2.5),)),
        (b"EXTEND_TIMEOUT_USEC=30000000", (TimeoutExtended(30.0),)),
        (b"READY=1\nSTATUS=up\nWATCHDOG=1", (Ready(), Heartbeat())),
        (b"RELOADING=1\nMONOTONIC_USEC=17", (Notified(),)),
        (b"STATUS=loading", (Notified(),)),
        (b"", (Notified(),)),
        (b"READY=0", (Notified(),)),
        (b"READY", (Notified(),)),
        (b"WATCHDOG_USEC=0", (Notified(),)),
        (b"WATCHDOG_USEC=-1", (Notified(),)),
        (b"WATCHDOG_USEC=1e9", (Notified(),)),
        # str.isdigit() accepts a superscript two, but int() does not.
        (b"WATCHDOG_USEC=\xc2\xb2", (Notified(),)),
        (b"EXTEND_TIMEOUT_USEC=" + b"9" * 5000, (TimeoutExtended(86_400.0),)),
        (random.Random(0).randbytes(4096).replace(b"=", b"-"), (Notified(),)),
    ],
)
def test_sd_notify_message_is_parsed_into_the_matching_health_events(
    content: bytes, events: tuple[Event, ...]
) -> None:
    assert parse(content, 7).events == events


def test_parser_extracts_the_status_text_the_stack_dump_signal_and_the_unsupported_keys() -> None:
    content = b"STATUS=step 7 of 9\nMAINPID=1\nFDSTORE=1\nX_PROCGUARD_STACK_SIGNAL=44\nX_OTHER=5"
    assert parse(content, 7) == Datagram(7, (Notified(),), "step 7 of 9", 44, ("MAINPID", "FDSTORE"))


def test_status_text_is_truncated_and_its_unprintable_characters_are_replaced() -> None:
    parsed = parse(b"STATUS=\x1b[2J\x07step\x0b7 \xff" + b"x" * 1000, 7).status
    assert parsed is not None
    assert parsed.startswith("?[2J?step")
    assert parsed.isprintable()
    assert len(parsed) <= STATUS_CHARACTERS_MAX


LINES = st.sampled_from(
    [
        *(b"READY=", b"WATCHDOG=", b"WATCHDOG_USEC=", b"EXTEND_TIMEOUT_USEC=", b"STOPPING=", b"STATUS="),
        *(b"MAINPID=", b"FDSTORE=", b"X_PROCGUARD_STACK_SIGNAL=", b"1", b"trigger", b"99999999999", b"\n"),
        *(b"\0", b"=", b"\xff", "\N{SUPERSCRIPT TWO}".encode(), b"-", b" "),
    ]
)


@given(st.one_of(st.binary(max_size=200), st.lists(LINES, max_size=20).map(b"".join)))
def test_arbitrary_bytes_parse_to_timeouts_of_at_most_a_day_and_a_printable_status_text(
    content: bytes,
) -> None:
    parsed = parse(content, 7)
    for event in parsed.events:
        if isinstance(event, TimeoutExtended):
            assert 0 <= event.extra_s <= 86_400
        if isinstance(event, HeartbeatTimeoutSet):
            assert 0 < event.timeout_s <= 86_400
    assert parsed.status is None or parsed.status.isprintable()
    assert parsed.stack_signal is None or parsed.stack_signal >= 0


def test_datagram_carries_the_sender_pid(notify: NotifySocket) -> None:
    with process(
        f"{NOTIFY}\nsay('READY=1')\nsys.stdin.read()", env={"NOTIFY_SOCKET": str(notify.path)}
    ) as worker:
        datagrams: list[Datagram] = []
        until(lambda: datagrams.extend(notify.receive()) or datagrams)
        assert datagrams == [Datagram(worker.pid, (Ready(),))]


def test_empty_socket_yields_no_datagrams(notify: NotifySocket) -> None:
    assert notify.receive() == []


def test_file_descriptors_attached_to_a_barrier_message_are_closed(
    notify: NotifySocket, sender: socket.socket
) -> None:
    """A ``BARRIER=1`` message carries a pipe, and its sender waits until the receiver closes that pipe."""
    reading, writing = os.pipe()
    leaks = Leaks()
    socket.send_fds(sender, [b"BARRIER=1"], [writing] * 200)
    os.close(writing)
    (datagrams,) = notify.receive()
    assert datagrams.unsupported == ("BARRIER",)
    assert os.read(reading, 1) == b""  # EOF on the pipe means that all copies of its write end are closed.
    assert not leaks.descriptors()
    os.close(reading)


def test_oversized_datagram_is_dropped(notify: NotifySocket, sender: socket.socket) -> None:
    sender.send(b"READY=1\n" + b"x" * DATAGRAM_BYTES_MAX)
    sender.send(b"WATCHDOG=1")
    assert [each.events for each in notify.receive()] == [(Heartbeat(),)]


def test_flood_of_datagrams_is_received_completely_in_batches_of_bounded_size(
    notify: NotifySocket, sender: socket.socket
) -> None:
    sender.setblocking(False)
    sent = 0
    received = 0
    while sent < 2 * DATAGRAMS_PER_WAKE_MAX:
        try:
            sent += bool(sender.send(b"WATCHDOG=1"))
        except BlockingIOError:
            batch = len(notify.receive())
            assert 0 < batch <= DATAGRAMS_PER_WAKE_MAX
            received += batch
    while batch := len(notify.receive()):
        received += batch
    assert received == sent


def test_socket_file_is_accessible_only_to_its_owner_and_is_removed_on_close(tmp_path: Path) -> None:
    opened = NotifySocket(tmp_path / "new" / "notify.sock")
    assert stat.S_IMODE(opened.path.stat().st_mode) == 0o600
    opened.close()
    assert not opened.path.exists()


def test_stale_socket_file_is_replaced(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as left:
        left.bind(str(tmp_path / "notify.sock"))
    with (
        closing(NotifySocket(tmp_path / "notify.sock")) as notify,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
    ):
        sender.sendto(b"READY=1", str(notify.path))
        assert [(each.pid, each.events) for each in notify.receive()] == [(os.getpid(), (Ready(),))]


def test_failure_to_recreate_a_deleted_socket_is_logged_once_and_retried(tmp_path: Path, caplog) -> None:
    directory, loop = tmp_path / "state", Mock()
    with closing(NotifySocket(directory / "notify.sock")) as notify:
        shutil.rmtree(directory)
        directory.touch()  # a file blocks the creation of the directory
        assert notify.repair(loop, print) and notify.repair(loop, print)
        assert [record.levelname for record in caplog.records] == ["ERROR"]
        assert str(notify.path) in caplog.text
        directory.unlink()
        assert notify.repair(loop, print) and not notify.repair(loop, print)
        assert notify.path.is_socket()


def test_unusable_socket_path_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match=r"file/notify\.sock: cannot create"):
        NotifySocket(tmp_path / "file" / "notify.sock")


def test_socket_path_that_is_too_long_falls_back_to_a_deterministic_short_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert socket_path(tmp_path) == tmp_path / "notify.sock"
    deep = tmp_path / ("d" * 120)
    path = socket_path(deep)
    assert len(os.fsencode(path)) <= PATH_BYTES_MAX
    assert path == socket_path(deep) != socket_path(tmp_path / ("e" * 120))
    opened = NotifySocket(path)
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    opened.close()


def test_socket_directory_owned_by_another_user_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / f"procguard-{os.getuid()}" / "x.sock"
    path.parent.mkdir()
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    path.parent.rename(tmp_path / "procguard-12345")
    with pytest.raises(StateError, match="another user"):
        NotifySocket(tmp_path / "procguard-12345" / "x.sock")
