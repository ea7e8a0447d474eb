"""File utilities: atomic replacement, file and directory locks, and detection of a full disk."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from procguard.system.files import Locked, is_disk_full, lock_file, locked_folder, replace_file
from tests.harness.waiting import DEADLINE_S


@pytest.mark.parametrize("use_fsync", [False, True])
def test_replace_file_is_atomic_for_readers(tmp_path: Path, use_fsync: bool) -> None:
    path = tmp_path / "state"
    replace_file(path, b"old", sync=use_fsync, sync_folder=use_fsync)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with path.open("rb") as reader:
        replace_file(path, b"x" * (1 << 20), sync=use_fsync, sync_folder=use_fsync)
        assert reader.read() == b"old"
    assert path.read_bytes() == b"x" * (1 << 20)
    assert os.listdir(tmp_path) == ["state"]


def test_a_full_disk_keeps_the_old_content_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "state"
    replace_file(path, b"old")
    (tmp_path / "state.tmp").symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left"):
        replace_file(path, b"new")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["state"]


def test_replace_file_raises_and_leaves_no_temporary_file_if_the_target_is_a_directory(
    tmp_path: Path,
) -> None:
    (tmp_path / "folder").mkdir()
    with pytest.raises(IsADirectoryError):
        replace_file(tmp_path / "folder", b"new")
    assert os.listdir(tmp_path) == ["folder"]


def test_file_lock_reports_the_pid_of_its_holder_and_is_released_when_the_holder_is_killed(
    tmp_path: Path,
) -> None:
    program = (
        "import sys; from pathlib import Path; from procguard.system.files import lock_file;"
        "lock_file(Path(sys.argv[1])); print('locked', flush=True); sys.stdin.read()"
    )
    arguments = [sys.executable, "-c", program, str(tmp_path / "lock")]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        assert holder.stdout.readline() == b"locked\n"
        with pytest.raises(Locked) as refusal:
            lock_file(tmp_path / "lock")
        assert refusal.value.pid == str(holder.pid)
        holder.kill()
    lock = lock_file(tmp_path / "lock")
    assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"
    os.close(lock)


def test_a_symlinked_lock_is_rejected_and_its_target_is_untouched(tmp_path: Path) -> None:
    (tmp_path / "thesis").write_text("all of it")
    (tmp_path / "lock").symlink_to(tmp_path / "thesis")
    with pytest.raises(OSError, match="symbolic links"):
        lock_file(tmp_path / "lock")
    assert (tmp_path / "thesis").read_text() == "all of it"


def test_directory_lock_waits_until_the_holder_releases_it_or_the_timeout_expires(tmp_path: Path) -> None:
    entered = threading.Event()

    def wait_for_lock() -> None:
        with locked_folder(tmp_path):
            entered.set()

    waiter = threading.Thread(target=wait_for_lock, daemon=True)
    with locked_folder(tmp_path):
        waiter.start()
        began_at = time.monotonic()
        with locked_folder(tmp_path, timeout_s=0.05):
            assert time.monotonic() - began_at >= 0.05
        assert not entered.is_set()
    assert entered.wait(DEADLINE_S)
    waiter.join()


@pytest.mark.parametrize(
    ("blocks", "free", "inodes", "full"),
    [
        (10**6, 3, 9, True),
        (10**6, 999, 0, True),
        (10**6, 999, 9, False),
        (64, 50, 9, False),
        (0, 0, 9, False),
    ],
)
def test_disk_is_full_when_blocks_or_inodes_run_out(monkeypatch, blocks, free, inodes, full):
    usage = os.statvfs_result((4096, 4096, blocks, free, free, 100, inodes, inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: usage)
    assert is_disk_full(Path()) is full
