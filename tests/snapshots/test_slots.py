"""Slots, and the checkpoints that a node writes from them. Each rank has a shard and a shared tensor."""

from __future__ import annotations

import errno
import os
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from procguard.errors import CheckpointError
from procguard.snapshots import slots
from procguard.snapshots.dcp_files import data_file
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.fingerprint_format import fingerprint_file
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.slots import DATA_START, Index, Overwritten, Slot, snapshots_in

JOB = Job("job", ("here",))
REPLICATED = b"the bias"


def shard_of(rank):
    return b"shard %2d" % rank


@pytest.fixture
def new_slot():
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(Slot()))


@pytest.fixture
def filled(new_slot):
    def fill(rank=0, *, step=5, ranks=3, is_sharded=True, is_mirror=False, is_symmetric=True, **settings):
        state = ["dict", "bias", ["tensor", "bias", 0, "uint8", [8], None]]
        chunks = (Chunk("bias", 0, "uint8", (0,), (8,), DATA_START, 8, is_spare=rank > 0),)
        if is_sharded:
            state += ["weight", ["tensor", "weight", 0, "uint8", [8 * ranks], None]]
            chunks += (Chunk("weight", 0, "uint8", (8 * rank,), (8,), DATA_START + 8, 8),)
        if is_mirror:
            settings["original_chunks"] = chunks
            chunks = chunks[1:]
        part = Part(f"run-{step}-0", step, rank, ranks, "0", is_symmetric, state, chunks, JOB)
        slot = new_slot()
        os.pwrite(slot.descriptor, (bytes(8) if is_mirror else REPLICATED) + shard_of(rank), DATA_START)
        slot.seal(Index(part, job=JOB, keep=1, **{"neighbors": (rank,)} | settings), DATA_START + 16)
        return slot

    return fill


@pytest.fixture
def directory(tmp_path):
    return CheckpointDirectory(tmp_path, JOB)


def snapshot_of(*held):
    (snapshot,) = snapshots_in(held)
    return snapshot


def stored_chunks(directory, step):
    return {
        (directory.dir_of(step) / data_file(part.rank)).read_bytes()[chunk.start :][: chunk.length]
        for part in directory.read(step)[0]
        for chunk in part.chunks
    }


def test_a_slot_grows_in_pieces_to_exactly_what_fits(new_slot, monkeypatch):
    monkeypatch.setattr(slots, "GROWTH_BYTES", 400)
    slot = new_slot()
    slot.reserve(1000, spare_bytes=Mock(side_effect=[1000, 600, 200]))
    with pytest.raises(MemoryError, match=r"\b6 MiB.* 2 MiB"):
        slot.reserve(6 << 20, spare_bytes=lambda: 2 << 20)
    assert os.fstat(slot.descriptor).st_size == 1000
    slot.release()
    assert os.fstat(slot.descriptor).st_size == 0
    monkeypatch.setattr(slots, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(MemoryError, match="full"):
        slot.reserve(1, spare_bytes=lambda: 1)


@pytest.mark.parametrize("empty", [Slot.clear, Slot.release])
@pytest.mark.parametrize("size", [3, slots.FINGERPRINT_BYTES_MAX])
def test_the_header_page_is_shared_until_the_slot_is_emptied(filled, size, empty):
    slot = filled(step=123)
    slot.fingerprint = b"f" * size
    slot.resumes = 258
    shared = Slot(slot.descriptor)
    assert (shared.sealed_step(), shared.resumes, shared.fingerprint) == (123, 258, b"f" * size)
    empty(slot)
    assert (shared.sealed_step(), shared.resumes, shared.fingerprint) == (None, 0, b"")
    assert shared.read_sealed() is None and not any(shared.header())


def test_a_reader_never_returns_data_of_a_slot_that_was_reused_meanwhile(filled, monkeypatch):
    monkeypatch.setattr(slots, "PIECE_BYTES", 3)
    slot = filled()
    sealed = slot.read_sealed()
    chunk = sealed.metadata.part.chunks[0]
    assert list(sealed.read(chunk)) == [b"the", b" bi", b"as"]
    slot.seal(sealed.metadata, DATA_START + 16)
    with pytest.raises(Overwritten):
        next(sealed.read(chunk))
    slot.header = Mock(side_effect=[sealed.header, slot.header()] * 2)
    assert (slot.read_sealed(), slot.sealed_step()) == (None, None)


def test_complete_snapshots_are_listed_newest_first_unless_they_keep_failing(filled, new_slot):
    held = {
        (step, rank): filled(rank, step=step, neighbors=(0, 1)) for step in (1, 3, 2, 4) for rank in (0, 1)
    }
    held[4, 1] = new_slot()
    held[3, 1].resumes = slots.RESUMES_MAX
    held[2, 0].resumes = slots.RESUMES_MAX - 1
    found = snapshots_in(held.values())
    assert [(snapshot.session, snapshot.step) for snapshot in found] == [("run", 2), ("run", 1), ("run", 3)]


def test_the_last_node_to_write_publishes_the_checkpoint(filled, directory):
    first, last = snapshot_of(filled(0)), snapshot_of(filled(1), filled(2))
    first.by_rank[0].slot.fingerprint = b"samples"
    staging, publishing = Mock(), Mock()
    assert not first.write(directory, staging) and staging.call_count == 2
    assert last.write(directory, publishing) and publishing.call_count > 2
    assert stored_chunks(directory, 5) == {REPLICATED, *map(shard_of, range(3))}
    assert (directory.path / fingerprint_file(0)).read_bytes() == b"samples"
    assert not (directory.path / fingerprint_file(1)).exists()
    directory.storage.put = Mock(side_effect=OSError("full"))
    assert first.write(directory), "a checkpoint needs no fingerprint"


def test_a_node_completes_a_mirror_with_its_own_replicated_tensors(filled, directory):
    own, mirror = snapshot_of(filled(1), filled(2)), snapshot_of(filled(0, is_mirror=True))
    with pytest.raises(CheckpointError, match="bias"):
        mirror.write_mirror(mirror, directory)
    assert not own.write(directory)
    on_progress = Mock()
    assert own.write_mirror(mirror, directory, on_progress) and on_progress.call_count > 2
    assert stored_chunks(directory, 5) == {REPLICATED, *map(shard_of, range(3))}


def test_a_node_writes_alone_only_if_it_has_the_whole_state(filled, directory):
    for obstacle in ({"is_sharded": True}, {"is_symmetric": False}, {"needs_every_rank": True}):
        assert not snapshot_of(filled(1, **{"is_sharded": False} | obstacle)).write_alone(directory)
    whole = snapshot_of(filled(1, is_sharded=False), filled(2, is_sharded=False))
    assert not whole.write(directory)
    on_progress = Mock()
    assert whole.write_alone(directory, on_progress) and on_progress.call_count > 2
    assert stored_chunks(directory, 5) == {REPLICATED}
    (name,) = {part.snapshot for part in directory.read(5)[0]}
    assert name != whole.name and slots.session_of(name) == whole.session
