"""A snapshot server reports malformed messages and its own bugs, and keeps its snapshots and workers."""

from __future__ import annotations

import logging
import os
import socket
import threading
from contextlib import ExitStack, closing
from importlib import import_module

import pytest

from procguard.snapshots import channel
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.mirrors.service import MirrorService
from procguard.snapshots.server import messages, writer
from procguard.snapshots.server.client import SnapshotClient, announce_directory
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.server.messages import SOCKET_ENV_VAR, Greeting, Request, ServerUpdate, WorkerUpdate
from procguard.snapshots.server.store import SnapshotStore
from procguard.snapshots.slots import DATA_START, SLOTS_PER_RANK, Index, Slot, snapshots_in
from tests.harness.waiting import DEADLINE_S, until

STEP = 7


class Node:
    """A server that holds a snapshot of ``STEP``. The worker uses plain JSON, as another release would."""

    def __init__(self, stack, directory):
        self._stack, self.directory = stack, directory
        self.server = stack.enter_context(closing(SnapshotServer()))
        self.path = self.server.environment[SOCKET_ENV_VAR]
        self.worker = self.start_worker(directory)

    def connect(self):
        connection = self._stack.enter_context(channel.connect(self.path)[0])
        connection.settimeout(DEADLINE_S)
        return connection

    def start_worker(self, directory):
        connection = self.connect()
        channel.send(connection, {"directory": str(directory), "ranks": 1})
        slots = [self._stack.enter_context(closing(Slot(each))) for each in channel.receive(connection)[1]]
        assert len(slots) == SLOTS_PER_RANK
        chunk = Chunk("w", 0, "uint8", (0,), (4,), DATA_START, 4)
        state = ["dict", "w", ["tensor", "w", 0, "uint8", [4], [0]]]
        os.pwrite(slots[0].descriptor, b"data", DATA_START)
        part = Part("session-1", STEP, 0, 1, "0", True, state, (chunk,))
        slots[0].seal(Index(part, (0,), Job("job", ()), 3), DATA_START + 4)
        return connection

    def assert_worker_is_served(self):
        channel.send(self.worker, {"stopped": True})
        until(lambda: self.server.stop_requested)
        self.server.before_workers_stop(is_final=False)
        assert channel.receive(self.worker) == ({"restart": True}, [])

    def assert_snapshot_is_kept(self):
        with closing(SnapshotClient(self.path)) as client:
            (slots,) = client.slots(self.directory, 1, lambda: None)
        for slot in slots:
            self._stack.callback(slot.close)
        assert [each.step for each in snapshots_in(slots)] == [STEP]
        self.server.close()
        assert CheckpointDirectory(self.directory).steps() == [STEP]


@pytest.fixture
def node(tmp_path):
    with ExitStack() as stack:
        yield Node(stack, tmp_path / "checkpoints")


def bug(*_):
    raise KeyError("a bug")


@pytest.fixture
def assert_bug_is_logged(internal_errors):
    def check(caplog):
        until(lambda: "ProcGuard had an internal error (KeyError at " in caplog.text)

    yield check
    texts = internal_errors()
    assert texts and all("KeyError: a bug" in text for text in texts)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"{", "JSON"),
        (b"\xff\xfe\xfd", "JSON"),
        (b"[]", "object"),
        (b'{"ranks": 1}', "directory"),
        (b'{"directory": 5, "ranks": 1}', "directory"),
        (b'{"directory": "a\\u0000", "ranks": 1}', "directory"),
        (b'{"directory": "a"}', "ranks"),
        (b'{"directory": "a", "ranks": "1"}', "ranks"),
        (b'{"directory": "a", "ranks": -1}', "ranks"),
        (b'{"directory": "a", "ranks": 1000000000}', "ranks"),
    ],
)
def test_a_malformed_request_is_logged_and_closes_only_its_own_connection(node, caplog, content, problem):
    connection = node.connect()
    connection.send(content)
    assert connection.recv(1) == b""
    (record,) = caplog.records
    assert (record.levelno, record.exc_info) == (logging.WARNING, None)
    assert problem in record.getMessage()
    node.assert_worker_is_served()
    node.assert_snapshot_is_kept()


@pytest.mark.parametrize("content", [b"{", b"7", b'{"save": "no"}', b'{"earlier": "1"}', b'{"finished": []}'])
def test_a_malformed_update_is_logged_and_the_worker_stays_connected(node, caplog, content):
    node.worker.send(content)
    node.assert_worker_is_served()
    assert [(each.levelno, each.exc_info) for each in caplog.records] == [(logging.WARNING, None)]
    node.assert_snapshot_is_kept()


def test_the_unknown_fields_of_a_newer_release_are_ignored(node, caplog):
    channel.send(node.worker, {"new": 1})
    node.assert_worker_is_served()
    assert not caplog.records


def test_a_directory_whose_name_is_not_utf_8_is_accepted(tmp_path, caplog):
    caplog.set_level("ERROR", "procguard")  # pytest-xdist cannot send a log line with this name
    with ExitStack() as stack:
        Node(stack, tmp_path / os.fsdecode(b"caf\xe9")).assert_snapshot_is_kept()


def test_a_bug_in_an_update_is_logged_and_the_worker_stays_connected(
    assert_bug_is_logged, node, caplog, monkeypatch
):
    monkeypatch.setattr(SnapshotStore, "record_earlier_steps", bug)
    channel.send(node.worker, {"earlier": 3})
    node.assert_worker_is_served()
    assert_bug_is_logged(caplog)
    node.assert_snapshot_is_kept()


def test_a_bug_in_a_request_is_logged_and_the_worker_gets_an_error_instead_of_waiting(
    assert_bug_is_logged, node, caplog, monkeypatch
):
    with monkeypatch.context() as patch, closing(SnapshotClient(node.path)) as client:
        patch.setattr(SnapshotStore, "slots_for", bug)
        with pytest.raises(ConnectionError):
            client.slots(node.directory, 1, lambda: None)
    assert_bug_is_logged(caplog)
    node.assert_snapshot_is_kept()


def test_a_worker_gets_its_snapshot_despite_a_bug_in_the_mirrors(
    assert_bug_is_logged, node, caplog, monkeypatch
):
    monkeypatch.setattr(MirrorService, "end_session", bug)
    node.assert_snapshot_is_kept()
    assert_bug_is_logged(caplog)


def test_a_bug_in_one_write_does_not_prevent_later_ones(assert_bug_is_logged, node, caplog, monkeypatch):
    monkeypatch.setattr(writer, "OTHER_WRITER_S", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(writer, "check_owner", bug)
        node.server.save()
        assert_bug_is_logged(caplog)
    until(lambda: node.server.save() or CheckpointDirectory(node.directory).steps())


def test_a_bug_with_one_directory_does_not_lose_the_snapshot_of_another(
    assert_bug_is_logged, node, tmp_path, caplog, monkeypatch
):
    node.start_worker(tmp_path / "second")
    snapshots = SnapshotStore.snapshots
    monkeypatch.setattr(
        SnapshotStore,
        "snapshots",
        lambda store, path: (bug if path == node.directory else snapshots)(store, path),
    )
    node.server.close()
    assert_bug_is_logged(caplog)
    assert CheckpointDirectory(tmp_path / "second").steps() == [STEP]


def test_a_client_logs_a_malformed_update_and_still_learns_of_a_restart(node, tmp_path, caplog):
    is_restarting, known = threading.Event(), set(node.server._connections)
    with closing(SnapshotClient(node.path)) as client:
        client.slots(tmp_path, 0, is_restarting.set)
        (connection,) = until(lambda: node.server._connections.keys() - known)
        connection.send(b"[]")
        node.server.before_workers_stop(is_final=False)
        assert is_restarting.wait(DEADLINE_S)
    assert [each.levelno for each in caplog.records] == [logging.WARNING]


@pytest.mark.parametrize(
    ("message", "released"),
    [
        (Greeting(1, "a", mirrors=True), {"protocol": 1, "node": "a", "mirrors": True}),
        (Request("a", 2), {"directory": "a", "ranks": 2}),
        (Request("a", 0), {"directory": "a", "ranks": 0}),
        (Request("a", mirrors=True), {"directory": "a", "mirrors": True}),
        (WorkerUpdate(stopped=True), {"stopped": True}),
        (WorkerUpdate(save=False), {"save": False}),
        (WorkerUpdate(earlier=0), {"earlier": 0}),
        (WorkerUpdate(finished=9), {"finished": 9}),
        (ServerUpdate(restart=True), {"restart": True}),
    ],
)
def test_a_message_has_the_wire_format_of_release_13b36b59(message, released):
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with sender, receiver:
        messages.send(sender, message)
        assert channel.receive(receiver) == (released, [])
    assert messages.parse(released, type(message)) == message


def test_the_names_of_release_13b36b59_can_be_imported():
    keeper = import_module("procguard.snapshots.keeper")
    assert (keeper.SnapshotKeeper, keeper.KeeperLink) == (SnapshotServer, SnapshotClient)
    constants = {
        "SOCKET_ENV_VAR",
        "GRACE_S",
        "ANNOUNCE_TIMEOUT_S",
        "OTHER_WRITER_S",
        "READY_SUFFIX",
        "POLL_S",
    }
    assert vars(keeper).keys() >= {*constants, "announce_directory"}


def test_a_slow_server_does_not_warn_about_a_training_that_the_script_has_moved_past(
    node, monkeypatch, caplog
):
    """Each request has its own thread, so a later one could overtake the one that retires the training."""
    has_returned = threading.Event()
    has_retired = threading.Event()
    retire = SnapshotStore.retire

    def retire_late(store, path):
        has_returned.wait(0.5)
        has_snapshots = retire(store, path)
        has_retired.set()
        return has_snapshots

    monkeypatch.setattr(SnapshotStore, "retire", retire_late)
    monkeypatch.setenv(SOCKET_ENV_VAR, node.path)
    node.server._store.record_restart()
    following = node.directory / "training-2"
    announce_directory(following, [node.directory])
    node.start_worker(following)
    has_returned.set()
    assert has_retired.wait(DEADLINE_S)
    assert "Choose a name" not in caplog.text
