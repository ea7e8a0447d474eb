"""The launcher does not compete with healthy writers, and warns if they need more time than they get."""

from __future__ import annotations

import os
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from procguard.snapshots import activity, channel, layouts
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Part
from procguard.snapshots.handover import Handover
from procguard.snapshots.server import worker_writes, writer
from tests.harness.waiting import until
from tests.snapshots.server.test_errors import STEP, Node


@pytest.mark.parametrize("ending", ["hangs", "is killed"])
def test_the_launcher_writes_only_after_the_progress_of_its_worker_has_ended(tmp_path, monkeypatch, ending):
    now, polls, directory = 0, Mock(), CheckpointDirectory(tmp_path)
    monkeypatch.setattr(worker_writes, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(writer, "GRACE_S", 0.01)
    monkeypatch.setattr(writer, "POLL_S", 0.001)
    monkeypatch.setattr(Handover, "record_progress", polls)
    with ExitStack() as stack:
        node = Node(stack, tmp_path)
        channel.send(node.worker, {"writing": True})
        node.assert_worker_is_served()
        node.server.before_workers_stop(is_final=True)
        until(lambda: polls.call_count > 30)
        assert not directory.steps() and not directory.staging_versions()
        if ending == "hangs":
            now = 1
        else:
            node.server.close()
        assert until(directory.steps) == [STEP]


def test_a_slow_writer_counts_as_active_although_no_modification_time_changes(tmp_path, monkeypatch):
    now, stopped = 0, []
    for module in (activity, layouts):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    writers = activity.WriterActivity(CheckpointDirectory(tmp_path), 3, lambda _: True)

    def poll_a_second_later():
        nonlocal now
        now += 1
        for each in (tmp_path / layouts.STAGING).iterdir():
            os.utime(each, (0, 0))
        stopped.append(writers.has_stopped())

    def read(chunk):
        for _ in range(chunk.length):
            poll_a_second_later()
            yield b"x"
        for _ in range(5):  # the disk hangs
            poll_a_second_later()

    chunk = Chunk("w", 0, "uint8", (0,), (20,), 0, 20)
    CheckpointDirectory(tmp_path).stage(Part("s", 1, 0, 1, "0", True, ["dict"], (chunk,)), read)
    assert stopped == [False] * 24 + [True]
    assert os.listdir(tmp_path / layouts.STAGING) == ["1-s"]


def test_a_slow_checkpoint_is_reported_again_only_if_the_suggested_timeout_is_too_short(caplog):
    writes = worker_writes.WorkerWrites(30)
    for write_s in (29, 42, 45, 90, 100):
        writes.record_duration(write_s)
    first, second = caplog.messages
    assert "takes 42.0 s, but --shutdown-timeout is 30 s" in first and "Set --shutdown-timeout 90," in first
    assert "Set --shutdown-timeout 200," in second
