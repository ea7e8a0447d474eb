"""The snapshot servers of several nodes: mirrors, lost nodes, and handovers. No trainer runs."""

from __future__ import annotations

import errno
import os
import socket
import threading
from contextlib import ExitStack, closing, suppress

import pytest
from msgspec.structs import replace

from procguard.snapshots import handover
from procguard.snapshots.dcp_files import data_file
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.mirrors import service, store, transfer
from procguard.snapshots.mirrors.link import MirrorLink
from procguard.snapshots.mirrors.schedule import targets
from procguard.snapshots.mirrors.transfer import Heartbeat, Hello, Offer, Reply
from procguard.snapshots.server import writer
from procguard.snapshots.server.client import SnapshotClient
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.server.messages import SOCKET_ENV_VAR
from procguard.snapshots.slots import DATA_START, Index, snapshots_in
from tests.harness.waiting import DEADLINE_S, until

SIZE = 3 << 19


class Node:
    """A server, and what the node's only rank would tell it."""

    def __init__(self, stack, directory, rank, size):
        self.rank, self.size, self.data = rank, size, {}
        self.server = stack.enter_context(closing(SnapshotServer()))
        path = self.server.environment[SOCKET_ENV_VAR]
        self.trainer = stack.enter_context(closing(SnapshotClient(path)))
        (slots,) = self.trainer.slots(directory, 1, lambda: None)
        self.slots = [stack.enter_context(closing(each)) for each in slots]
        self.link = stack.enter_context(closing(MirrorLink(path, directory)))
        self.peer = self.link.listen("127.0.0.1", [rank])
        (self.service,) = self.server._store._mirrors.values()

    def snapshot(self, step):
        """Seal a shard, which follows a replicated tensor that another node would write."""
        slot, self.data[step] = self.slots[step % len(self.slots)], os.urandom(SIZE)
        spare = Chunk("spare", 0, "uint8", (0,), (SIZE,), DATA_START, SIZE, is_spare=True)
        shard = Chunk("w", 0, "uint8", (self.rank * SIZE,), (SIZE,), DATA_START + SIZE, SIZE)
        state = ["dict", "w", ["tensor", "w", 0, "uint8", [self.size * SIZE], [0]]]
        part = Part(f"session-{step}", step, self.rank, self.size, "0", True, state, (spare, shard))
        os.pwrite(slot.descriptor, self.data[step], shard.start)
        slot.seal(Index(part, (self.rank,), Job("job", ()), 3), shard.start + SIZE)
        return slot

    def mirror(self, step, keep=0):
        self.link.copy(self.snapshot(step), f"session-{step}", f"session-{keep}", 0)
        return until(self.link.poll)

    def held(self):
        return [each.step for each in snapshots_in(self.service.store.slots)]

    def lose(self):
        self.server._store._slots.clear()
        self.service.close()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "GRACE_S", 0.1)
    monkeypatch.setattr(writer, "OTHER_WRITER_S", 0.01)
    monkeypatch.setattr(service, "HEARTBEAT_S", 0.02)

    def start(size):
        nodes = [Node(stack, tmp_path, rank, size) for rank in range(size)]
        target_of = targets(["host"] * size)
        for rank, node in enumerate(nodes):
            node.link.pair("session", [target_of.index(rank)], "", nodes[(rank + 1) % size].peer)
            node.link.open("session", rank, nodes[target_of[rank]].peer)
        return nodes

    with ExitStack() as stack:
        yield start


def saved_shards(path, step):
    directory = CheckpointDirectory(path)
    return [
        (directory.dir_of(step) / data_file(part.rank)).read_bytes()[part.chunks[0].start :][:SIZE]
        for part in directory.read(step)[0]
    ]


@pytest.mark.parametrize(("size", "lost"), [(2, 0), (3, 1), (5, 4)])
def test_the_survivors_of_a_lost_node_write_a_complete_checkpoint_without_their_trainers(
    start, tmp_path, size, lost
):
    nodes = start(size)
    for node in nodes:
        assert not node.mirror(7).error
        node.snapshot(8)
    nodes[lost].lose()
    assert until(CheckpointDirectory(tmp_path).steps) == [7]
    assert saved_shards(tmp_path, 7) == [node.data[7] for node in nodes]


def test_a_watcher_that_connected_before_the_pairing_learns_of_a_loss_immediately(start, monkeypatch):
    (node,) = start(1)
    monkeypatch.setattr(service, "HEARTBEAT_S", 2 * DEADLINE_S)
    with (
        socket.create_server(("127.0.0.1", 0)) as next_node,
        transfer.connect(node.peer, Hello("next", None)) as watcher,
    ):
        assert transfer.receive(watcher, Heartbeat) == Heartbeat()
        node.link.pair("next", [], "", replace(node.peer, port=next_node.getsockname()[1]))
        with next_node.accept()[0] as connection:
            transfer.send(connection, Heartbeat((5,)))
            assert until(lambda: transfer.receive(watcher, Heartbeat).lost) == (5,)


def test_the_mirrored_step_is_saved_without_delay_and_a_replaced_node_adds_no_newer_one(
    start, tmp_path, monkeypatch
):
    monkeypatch.setattr(writer, "OTHER_WRITER_S", 1e6)
    nodes = survivor, thawed = start(2)
    for node in nodes:
        assert not node.mirror(7).error
        node.snapshot(8)
    assert not survivor.server.is_mirror_saved
    for node in nodes:
        node.server.save([thawed.rank])
        until(lambda node=node: node.server.is_mirror_saved)
    directory = CheckpointDirectory(tmp_path)
    assert (directory.steps(), directory.staged_ranks(8, "session-8")) == ([7], set())
    assert not thawed.mirror(9, keep=7).error
    assert not survivor.server.is_mirror_saved


def test_the_mirrored_step_includes_earlier_trainings_and_outlasts_a_restart(start):
    sender, holder = start(2)
    assert not sender.mirror(7).error
    holder.trainer.announce_earlier_steps(100)
    until(lambda: holder.server.mirrored_step == 107)
    holder.link.pair("next", [0], "session-7", sender.peer)
    assert holder.server.mirrored_step == 107
    holder.link.pair("last", [0], "", sender.peer)
    assert holder.server.mirrored_step is None


@pytest.mark.parametrize("is_full", [False, True])
def test_a_server_that_cannot_save_knows_the_step_of_a_relaunch(start, tmp_path, monkeypatch, is_full):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (node,) = start(1)
    node.snapshot(7)
    node.server.save()
    until(CheckpointDirectory(tmp_path).steps)
    node.snapshot(8)
    if is_full:
        monkeypatch.setattr(CheckpointDirectory, "stage", fail)
    node.server.close()
    assert node.server.relaunch_step == (7 if is_full else None)


def test_a_restart_with_a_new_directory_is_reported_and_the_old_state_is_saved(start, tmp_path, caplog):
    (node,) = start(1)
    node.snapshot(7)
    node.server.before_workers_stop(is_final=False)
    with closing(SnapshotClient(node.server.environment[SOCKET_ENV_VAR])) as restarted:
        restarted.announce_directory(tmp_path / "new")
        until(lambda: CheckpointDirectory(tmp_path).steps() == [7] and not snapshots_in(node.slots))
    assert f"does not resume from step 7, which is saved in {tmp_path}." in caplog.text


def test_a_mirror_omits_spare_chunks_and_never_replaces_the_snapshot_to_keep(start):
    source, target = start(2)
    for step, keep, held in [(1, 0, [1]), (2, 1, [2, 1]), (3, 1, [3, 1]), (4, 3, [4, 3])]:
        assert not source.mirror(step, keep).error
        assert target.held() == held
    assert all(os.fstat(each.descriptor).st_size < SIZE + 8192 for each in target.service.store.slots)


def test_a_snapshot_that_is_overwritten_during_its_copy_leaves_no_mirror(start, monkeypatch):
    source, target = start(2)
    assert not source.mirror(1).error
    with monkeypatch.context() as patch:
        patch.setattr(store, "spare_bytes", lambda _: source.slots[2].clear() or 1 << 40)
        assert "replaced" in source.mirror(2, keep=1).error
    assert target.held() == [1]
    assert not source.mirror(3, keep=1).error


def test_a_node_without_spare_memory_rejects_a_mirror_and_can_free_the_others(start, monkeypatch):
    source, target = start(2)
    assert not source.mirror(1).error
    monkeypatch.setattr(store, "spare_bytes", lambda _: SIZE // 2)
    assert source.mirror(2, keep=1).lacks_memory
    target.link.drop()
    assert not any(os.fstat(each.descriptor).st_size for each in target.service.store.slots)


def is_closed(connection):
    with suppress(ConnectionError):
        return connection.recv(1) == b""
    return True


@pytest.mark.parametrize(
    ("token", "hello", "offer"),
    [
        ("0" * 32, Hello("session", 0), Offer("a", "", 1, 1)),
        ("0" * 32, Hello("session", None), None),
        (None, Hello("earlier", 0), Offer("a", "", 1, 1)),
        (None, Hello("session", 5), Offer("a", "", 1, 1)),
        (None, Hello("session", 0), Offer("a", "", -1, 1)),
        (None, Hello("session", 0), Offer("a", "", 1, 1 << 40)),
        (None, Hello("session", 0), "x" * (1 << 17)),
    ],
    ids=["token", "watch token", "session", "rank", "negative size", "index size", "message size"],
)
def test_a_server_closes_an_invalid_connection_and_keeps_working(start, token, hello, offer):
    source, target = start(2)
    with transfer.connect(replace(target.peer, token=token or target.peer.token), hello) as connection:
        with suppress(ConnectionError):
            transfer.send(connection, offer)
        assert is_closed(connection)
    assert not source.mirror(1).error


def test_a_copy_that_is_too_large_or_corrupt_is_rejected(start):
    _, target = start(2)
    with transfer.connect(target.peer, Hello("session", 0)) as connection:
        transfer.send(connection, Offer("a", "", 1 << 47, 1))
        assert transfer.receive(connection, Reply).lacks_memory
        transfer.send(connection, Offer("a", "", 1, 1))
        assert not transfer.receive(connection, Reply).error
        connection.sendall(b"ab")
        transfer.send(connection, 0)
        assert "checksum" in transfer.receive(connection, Reply).error
    assert target.held() == []


def test_a_copy_to_an_unreachable_node_ends_with_an_error(start):
    source, target = start(2)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        source.link.close()
        source.link.open("session", 0, replace(target.peer, port=unused.getsockname()[1]))
        assert "refused" in source.mirror(1).error


def test_a_leaving_node_is_announced_until_its_part_is_written(start, tmp_path, monkeypatch):
    (_, leaving), directory, disk = start(2), CheckpointDirectory(tmp_path), threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: disk.wait(60))
    leaving.snapshot(7)
    leaving.server.before_leaving()
    assert [(each.step, each.ranks) for each in handover.markers(directory).values()] == [(7, (1,))]
    disk.set()
    assert handover.await_handovers(directory, lambda _: True, lambda: False)
    assert directory.staged_ranks(7, "session-7") == {1}


def test_an_excluded_node_stages_its_part_of_each_snapshot_that_the_others_may_have(start, tmp_path):
    (_, excluded), directory = start(2), CheckpointDirectory(tmp_path)
    for step in 6, 7:
        excluded.snapshot(step)
    excluded.server.hand_over()
    until(lambda: all(directory.staged_ranks(step, f"session-{step}") == {1} for step in (6, 7)))
    assert not directory.steps()


def test_the_wait_for_a_node_that_was_lost_during_its_handover_ends_and_is_not_repeated(
    start, tmp_path, monkeypatch
):
    (_, lost), directory = start(2), CheckpointDirectory(tmp_path)
    monkeypatch.setattr(handover, "STALL_S", 1.0)
    handover.Handover(directory).announce(*snapshots_in([lost.snapshot(7)]))
    assert not handover.await_handovers(directory, lambda _: True, lambda: False)
    assert not handover.markers(directory)


@pytest.mark.parametrize("cause", ["save", "new directory"])
def test_closing_waits_for_an_earlier_write_that_outlasts_the_final_one(start, tmp_path, monkeypatch, cause):
    (node,), directory, stage = start(1), CheckpointDirectory(tmp_path), CheckpointDirectory.stage
    slow, closed = [], threading.Event()

    def stage_slowly_once(*arguments):
        if not slow:
            slow.append(threading.current_thread())
            until(directory.steps)
            closed.wait(0.3)
        stage(*arguments)

    monkeypatch.setattr(CheckpointDirectory, "stage", stage_slowly_once)
    node.snapshot(7)
    if cause == "save":
        node.server.save()
    else:
        node.server.before_workers_stop(is_final=False)
        with closing(SnapshotClient(node.server.environment[SOCKET_ENV_VAR])) as restarted:
            restarted.announce_directory(tmp_path / "new")
    until(lambda: slow)
    node.server.close()
    outcome = slow[0].is_alive(), handover.markers(directory), directory.steps()
    closed.set()
    assert outcome == (False, {}, [7])
