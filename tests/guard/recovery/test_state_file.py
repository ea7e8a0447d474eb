"""Reading, writing and locking the JSON state file of the guard, ProcGuard's process supervisor.

The tests may run as root, so they provoke errors without relying on file permissions.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from procguard.errors import StateError
from procguard.guard.recovery.plan import Recovery, Step
from procguard.guard.recovery.state_file import (
    FILE_BYTES_MAX,
    Document,
    PermanentFailure,
    StateFile,
    WorkerRecord,
    serialize,
)
from procguard.guard.recovery.tasks import Move, Task
from procguard.process.restart_policy import RestartHistory

FULL = Document(
    boot_id="boot",
    workers={
        "a": WorkerRecord(
            False, "why", True, 12.5, RestartHistory((1.0, 2.5), 2), {"note": {"deep": [1, None]}}
        )
    },
    tasks={"t1": Task({"shard": 3}, "a"), "t2": Task(orphan_of="a"), "t3": Task(completed=True)},
    task_queue=("t2",),
    recovery=Recovery(
        number=4,
        failed=("a",),
        stop=("a", "b"),
        steps=(Step.CHECKPOINT, Step.STOP, Step.RESTART),
        at=1,
        attempt=2,
        moves=(Move("t2", "a", None),),
        left_out=(("a", "why"),),
        context={"living": ["b"]},
    ),
    gave_up=PermanentFailure("why", 1, 1.7e9),
    chains_count=4,
)


class Read:
    """The result of reading a state file, with any reported corruption."""

    def __init__(self, path: Path) -> None:
        self.renamed_to: list[Path] = []
        self.problems: list[str] = []
        self.document = StateFile(path).read(self.on_corrupt)

    def on_corrupt(self, backup_path: Path, problem: str) -> None:
        self.renamed_to.append(backup_path)
        self.problems.append(problem)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "deep" / "er" / "state.json"


def test_state_is_read_back_unchanged_from_a_file_that_only_its_owner_can_access(path: Path) -> None:
    StateFile(path).write(serialize(FULL), durable=True)
    assert Read(path).document == FULL
    assert path.stat().st_mode & 0o777 == 0o600
    assert os.listdir(path.parent) == [path.name]


def test_missing_file_reads_as_none(path: Path) -> None:
    assert Read(path).document is None


BROKEN = {
    "empty": b"",
    "truncated": serialize(FULL)[:-200],
    "not text": b"\x00\xff\xfe\x80",
    "not an object": b"17",
    "no version": b"{}",
    "a version that is true": b'{"version": true}',
    "version 0": b'{"version": 0}',
    "nested too deeply": b"[" * 100_000,
    "a worker that is a number": b'{"version": 1, "workers": {"a": 3}}',
    "a NaN timestamp": b'{"version": 1, "workers": {"a": {"start_due": NaN}}}',
    "a task in two places": b'{"version": 1, "tasks": {"t": {"worker_id": "a"}}, "task_queue": ["t"]}',
    "an unqueued task without an owner": b'{"version": 1, "tasks": {"t": {}}}',
    "an unknown task in the queue": b'{"version": 1, "task_queue": ["t"]}',
    "an unknown step": serialize(FULL).replace(b'"checkpoint"', b'"check"'),
    "a step beyond the last": serialize(FULL).replace(b'"at": 1,', b'"at": 9,'),
}


@pytest.mark.parametrize("content", BROKEN.values(), ids=BROKEN.keys())
def test_a_corrupt_file_is_renamed_and_reported(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True)
    path.write_bytes(content)
    read = Read(path)
    assert read.document is None
    assert read.renamed_to == [path.with_name("state.json.broken-1")]
    assert read.renamed_to[0].read_bytes() == content
    assert read.problems[0]
    assert not path.exists()


def test_successive_corrupt_files_are_renamed_to_numbered_backups_without_overwriting_each_other(
    path: Path,
) -> None:
    path.parent.mkdir(parents=True)
    for content in ("first", "second"):
        path.write_text(content, encoding="utf-8")
        Read(path)
    kept = [path.with_name(f"state.json.broken-{n}").read_text(encoding="utf-8") for n in (1, 2)]
    assert kept == ["first", "second"]


def test_an_oversized_file_is_treated_as_corrupt(path: Path) -> None:
    path.parent.mkdir(parents=True)
    with open(path, "wb") as file:
        file.truncate(FILE_BYTES_MAX + 1)  # A sparse file, which takes no disk space.
    try:
        assert Read(path).problems == [f"longer than {FILE_BYTES_MAX} bytes"]
    finally:
        path.with_name("state.json.broken-1").unlink()


def test_file_from_a_newer_procguard_version_raises_an_error_and_is_left_unchanged(path: Path) -> None:
    path.parent.mkdir(parents=True)
    content = b'{"version": 2, "workers": {"a": {"new": 1}}}'
    path.write_bytes(content)
    with pytest.raises(StateError, match=r"written by a newer ProcGuard .*version 2.*1\)"):
        Read(path)
    assert path.read_bytes() == content
    assert os.listdir(path.parent) == [path.name]


def test_a_failed_write_keeps_the_previous_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = StateFile(path)
    file.write(serialize(FULL), durable=False)

    def fsync_on_full_disk(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync_on_full_disk)
    with pytest.raises(StateError, match=r"cannot be written \(No space left on device\); state_file"):
        file.write(serialize(Document()), durable=False)
    monkeypatch.undo()
    assert Read(path).document == FULL


def test_device_file_at_the_state_file_path_raises_an_error_and_is_not_renamed() -> None:
    if not os.path.exists("/dev/full"):
        pytest.skip("/dev/full is missing")
    with pytest.raises(StateError, match="is not a file"):
        Read(Path("/dev/full"))
    assert os.path.exists("/dev/full")


def test_directory_or_fifo_at_the_state_file_path_raises_an_error(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    for name in ("fifo", "."):
        with pytest.raises(StateError, match="is not a file"):
            Read(tmp_path / name)


def test_state_error_is_raised_if_the_parent_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("", encoding="utf-8")
    with pytest.raises(StateError, match="cannot be created"):
        StateFile(tmp_path / "file" / "state.json")


def test_writing_to_a_symlink_updates_its_target_and_keeps_the_link(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "target")
    StateFile(tmp_path / "link").write(serialize(FULL), durable=False)
    assert (tmp_path / "link").is_symlink()
    assert Read(tmp_path / "target").document == FULL


def test_only_one_guard_can_hold_the_lock(path: Path) -> None:
    first, second = StateFile(path), StateFile(path)
    first.lock()
    first.lock()
    with pytest.raises(StateError, match=rf"in use by another guard \(pid {os.getpid()}\)"):
        second.lock()
    first.write(serialize(FULL), durable=False)  # Rewriting the state file must not release the lock.
    with pytest.raises(StateError, match="in use"):
        second.lock()
    first.close()
    second.lock()
    second.close()
    second.close()


def test_lock_is_released_when_the_process_that_holds_it_is_killed(path: Path) -> None:
    code = (
        "import sys, os, signal; from procguard.guard.recovery.state_file import StateFile;"
        "StateFile(sys.argv[1]).lock(); print('locked', flush=True); signal.pause()"
    )
    with subprocess.Popen([sys.executable, "-c", code, str(path)], stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"locked\n"
        file = StateFile(path)
        with pytest.raises(StateError, match=f"pid {holder.pid}"):
            file.lock()
        holder.kill()
        holder.wait()
    file.lock()
    file.close()
