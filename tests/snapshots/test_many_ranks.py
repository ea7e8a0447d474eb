"""Commits that do not merge the indexes, deferred DCP metadata, and waits whose cost does not grow."""

from __future__ import annotations

import json
import os
import random
import threading
import tracemalloc
import zlib
from contextlib import closing
from itertools import pairwise, product
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from benchmarks.many_ranks import first_rank_operations, part_of
from procguard.errors import CheckpointError
from procguard.snapshots import activity, dcp_files, summaries
from procguard.snapshots.directory import CheckpointDirectory, publishing
from procguard.snapshots.format import Chunk, Part
from procguard.snapshots.layouts import STAGING
from procguard.snapshots.server.client import SnapshotClient
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.server.messages import SOCKET_ENV_VAR
from procguard.snapshots.storage.locations import locate
from tests.cli.test_checkpoints import run
from tests.harness.waiting import DEADLINE_S, until


@pytest.fixture
def large(monkeypatch):
    monkeypatch.setattr(publishing, "INLINE_ENTRIES_MAX", 0)


def stage(place, ranks=3, step=1, without=()):
    directory = CheckpointDirectory(locate(place))
    for rank in set(range(ranks)).difference(without):
        part = part_of(rank, ranks, 1)
        part = replace(part, step=step, state=[*part.state, "note", ',"summary":'])
        directory.stage(part, lambda _: [bytes(4)])
    return directory, part


def is_proven(parts):
    found = {each.rank: summaries.summarize(each, 0) for each in parts}
    return summaries.proves_complete(found, parts.__getitem__)


def test_summaries_prove_a_checkpoint_complete_exactly_if_each_element_is_stored_once():
    rng, state, outcomes = random.Random(0), ["dict", "w", ["tensor", "w", 0, "uint8", [4, 4], None]], set()
    for _ in range(300):
        boxes = list(product(*(pairwise(sorted({0, 4, *rng.sample(range(4), 2)})) for _ in range(2))))
        place = rng.randrange(len(boxes))
        boxes[place : place + 1] = rng.choices(boxes, k=rng.randrange(3))
        parts = [
            Part(
                "s",
                1,
                rank,
                len(boxes),
                "0",
                True,
                state,
                (Chunk("w", 0, "uint8", (a, c), (b - a, d - c), 0, 0),),
            )
            for rank, ((a, b), (c, d)) in enumerate(boxes)
        ]
        stored = sorted(cell for rows, columns in boxes for cell in product(range(*rows), range(*columns)))
        outcomes.add(is_tiled := stored == list(product(range(4), repeat=2)))
        assert is_proven(parts) == is_tiled
    assert outcomes == {False, True}


@pytest.mark.parametrize("group", [0, 1, 7])
def test_a_tensor_that_one_rank_names_and_no_rank_stores_prevents_the_commit(tmp_path, large, group):
    (directory, _), part = stage(str(tmp_path), without=[1]), part_of(1, 3, 1)
    part = replace(part, state=[*part.state, "extra", ["tensor", "extra", group, "uint8", [2], None]])
    with pytest.raises(CheckpointError, match="only part of 'extra'"):
        directory.write(part, lambda _: [bytes(4)], 1)
    assert directory.steps() == []


def test_a_large_commit_decodes_two_indexes_and_reports_progress_for_every_rank(tmp_path, large, monkeypatch):
    (directory, part), decoded, reports = stage(str(tmp_path), ranks=12), [], []
    decode = publishing.decode_index
    monkeypatch.setattr(publishing, "decode_index", lambda index: decoded.append(index) or decode(index))
    assert directory.publish(part, 1, on_progress=lambda: reports.append(None))
    assert len(decoded) == 2 and len(reports) >= 12
    place = directory.dir_of(1)
    assert json.loads((place / "manifest.json").read_bytes())["checkpoint"]["parts"] == {
        str(rank): zlib.crc32((place / f"procguard-{rank}.json").read_bytes()) for rank in range(12)
    }


def test_a_commit_reads_the_summaries_of_many_ranks_concurrently(place, large, monkeypatch):
    directory, part = stage(place, ranks=12)
    barrier, read_range = threading.Barrier(12, timeout=DEADLINE_S), directory.storage.read_range

    def slow_read(*arguments):
        barrier.wait()
        return read_range(*arguments)

    monkeypatch.setattr(directory.storage, "read_range", slow_read)
    assert directory.publish(part, 1)
    assert [each.rank for each in directory.read(1)[0]] == list(range(12))


def test_parts_that_an_earlier_release_staged_without_summaries_are_published(tmp_path, monkeypatch):
    monkeypatch.setattr(summaries, "encode_index", msgspec.json.encode)
    directory, part = stage(str(tmp_path))
    assert directory.publish(part, 1)
    assert run("verify", tmp_path).stdout == "step 1: ok\n"


def test_the_complete_command_adds_the_files_that_a_small_checkpoint_would_have(place, tmp_path, request):
    small, part = stage(str(tmp_path / "small"))
    small.publish(part, 1)
    request.getfixturevalue("large")
    directory, _ = stage(place)
    directory.publish(part, 1)
    assert "job not finished; dcp.load needs" in run("list", place).stdout
    for _ in range(2):
        assert run("verify", place).stdout == "step 1: ok\n"
        assert "ready for dcp.load" in run("complete", place).stdout
    assert "dcp.load" not in run("list", place).stdout
    for name in (".metadata", "__values.distcp"):
        content = directory.storage.read(f"{directory.place_of(1)}/{name}", 1 << 20)
        assert content == (small.dir_of(1) / name).read_bytes()
    directory.storage.put(f"{directory.place_of(1)}/.metadata", b"changed")
    assert ".metadata does not match" in run("verify", place, code=1).stdout


def test_dcp_metadata_takes_little_memory_for_the_tensors_that_each_rank_has_to_itself(tmp_path):
    def counters_of(rank):
        part = part_of(rank, 64, 50)
        return replace(part, chunks=tuple(each for each in part.chunks if not each.sizes))

    parts, used = [counters_of(rank) for rank in range(64)], []

    def measured():
        yield from parts[:2]
        tracemalloc.start()
        try:
            for part in parts[2:]:
                yield part
                used.append(tracemalloc.get_traced_memory()[0])
        finally:
            tracemalloc.stop()

    dcp_files.write_metadata(measured(), lambda name: (tmp_path / name).open("wb"), lambda: None)
    bytes_per_counter = (used[-1] - used[-41]) / (40 * 50)
    assert bytes_per_counter < 50


def test_a_completion_that_fails_leaves_the_checkpoint_as_it_was(tmp_path, large):
    directory, part = stage(str(tmp_path))
    directory.publish(part, 1)
    (directory.dir_of(1) / "procguard-2.json").write_text("{}")
    before = sorted(os.listdir(directory.dir_of(1)))
    with pytest.raises(CheckpointError, match="checksum"):
        directory.complete(1, lambda *_: None)
    assert sorted(os.listdir(directory.dir_of(1))) == before


def test_the_launcher_completes_the_last_checkpoint_of_a_finished_job(tmp_path, large):
    directory, part = stage(str(tmp_path))
    directory.publish(part, 1)
    with (
        closing(SnapshotServer()) as launcher,
        closing(SnapshotClient(launcher.environment[SOCKET_ENV_VAR])) as trainer,
    ):
        trainer.announce_directory(tmp_path)
        trainer.announce_finish(1)
        until(lambda: launcher._writer.endings._finished_steps)
        assert directory.lacks_dcp_files(1)
    assert not directory.lacks_dcp_files(1)


def test_the_newest_abandoned_checkpoint_with_all_parts_is_published_and_none_is_deleted(place):
    directory, part = stage(place)
    directory.publish(part, 1)
    for step, without in [(2, []), (3, []), (4, [1]), (5, [0])]:
        stage(place, step=step, without=without)
    directory.publish_abandoned()
    assert run("verify", place).stdout == "step 3: ok\nstep 1: ok\n"


def test_a_checkpoint_that_was_set_aside_is_not_published_again(place):
    directory, part = stage(place)
    directory.publish(part, 1)
    directory._layout.begin(1, part.snapshot)  # as a second writer of a part may
    directory.mark_diverged(1, "0")
    directory.publish_abandoned()
    assert directory.steps() == []


def test_the_file_operations_of_a_rank_do_not_depend_on_how_many_others_are_writing(tmp_path_factory):
    few, many = (first_rank_operations(tmp_path_factory.mktemp("job"), ranks, 1) for ranks in (8, 200))
    assert many == few > 0


def test_a_wait_lasts_while_any_one_of_many_writers_is_active(tmp_path, monkeypatch):
    (tmp_path / STAGING).mkdir()
    for rank in range(10, 40):
        (last := tmp_path / STAGING / f"1-s.{rank}.tmp").touch()
    now = 0
    monkeypatch.setattr(activity, "time", SimpleNamespace(monotonic=lambda: now))
    writers = activity.WriterActivity(CheckpointDirectory(tmp_path), 30, lambda _: True)
    while not writers.has_stopped() and (now := now + 1) < 200:
        if now <= 100:
            os.utime(last, (now, now))
    assert 120 < now <= 131
