"""How the lighthouse stores its epoch in its state directory, and how it handles storage errors.

The epoch is a number that increases at every lighthouse start. The tests may run as root, which ignores
permissions, so they provoke errors with paths that are read-only or full for every user.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from procguard.errors import StateError
from procguard.lighthouse.epoch_file import EpochFile, default_directory, first_epoch
from procguard.wire.messages import EPOCH_MAX

CLOCK_MS = 1_790_000_000_000

Start = Callable[..., EpochFile]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that simulates a restart by closing the previous epoch file and reopening it."""
    running: list[EpochFile] = []

    def start(clock_ms: int = CLOCK_MS) -> EpochFile:
        while running:
            running.pop().close()
        running.append(EpochFile(tmp_path / "state", clock_ms))
        return running[0]

    yield start
    while running:
        running.pop().close()


def stored(epoch_file: EpochFile) -> object:
    return json.loads(epoch_file.path.read_text(encoding="utf-8"))


# --- the epoch


def test_the_first_epoch_is_the_wall_clock_time_in_milliseconds(start: Start) -> None:
    epoch_file = start()
    assert (epoch_file.epoch, epoch_file.restarted, epoch_file.corrupt_file_path) == (CLOCK_MS, False, None)
    assert stored(epoch_file) == {"version": 1, "epoch": CLOCK_MS}


def test_the_epoch_increases_at_each_start_even_if_the_clock_goes_backward(start: Start) -> None:
    assert [start().epoch for _ in range(3)] == [CLOCK_MS, CLOCK_MS + 1, CLOCK_MS + 2]
    assert start(CLOCK_MS - 86_400_000).epoch == CLOCK_MS + 3
    epoch_file = start(CLOCK_MS + 50)
    assert (epoch_file.epoch, epoch_file.restarted) == (CLOCK_MS + 50, True)


def test_an_epoch_saved_while_running_is_incremented_at_the_next_start(start: Start) -> None:
    start().persist(CLOCK_MS + 1_000)
    assert start().epoch == CLOCK_MS + 1_001


@pytest.mark.parametrize("clock_ms", [-5, 0, EPOCH_MAX, EPOCH_MAX * 2])
def test_an_implausible_wall_clock_time_is_not_used_as_the_epoch(clock_ms: int) -> None:
    assert first_epoch(clock_ms) == 1
    assert first_epoch(clock_ms, stored=41) == 42


# --- unreadable files

BROKEN = {
    "empty": b"",
    "cut off": b'{"version": 1, "epo',
    "not text": b"\x00\xff\xfe\x80",
    "not an object": b"17",
    "no version": b'{"epoch": 17}',
    "a version that is true": b'{"version": true, "epoch": 17}',
    "no epoch": b'{"version": 1}',
    "an epoch that is text": b'{"version": 1, "epoch": "17"}',
    "a fractional epoch": b'{"version": 1, "epoch": 1.5}',
    "epoch 0": b'{"version": 1, "epoch": 0}',
    "the maximum epoch": json.dumps({"version": 1, "epoch": EPOCH_MAX}).encode(),
    "deeply nested": b"[" * 4096,
    "too long": b'{"version": 1, "epoch": 17}' + b" " * 5000 + b"x",
}


@pytest.mark.parametrize("content", BROKEN.values(), ids=BROKEN.keys())
def test_a_corrupt_epoch_file_is_renamed_and_not_overwritten(start: Start, content: bytes) -> None:
    path = start().path
    path.write_bytes(content)
    epoch_file = start()
    assert epoch_file.corrupt_file_path is not None
    assert epoch_file.corrupt_file_path.parent == path.parent
    assert epoch_file.corrupt_file_path.read_bytes() == content
    assert (epoch_file.epoch, epoch_file.restarted) == (CLOCK_MS, True)
    assert stored(epoch_file) == {"version": 1, "epoch": CLOCK_MS}


def test_a_second_corrupt_epoch_file_does_not_overwrite_the_backup_of_the_first(start: Start) -> None:
    kept = []
    for content in ("first", "second"):
        start().path.write_text(content, encoding="utf-8")
        kept.append(start().corrupt_file_path)
    assert [path and path.read_text(encoding="utf-8") for path in kept] == ["first", "second"]


def test_an_epoch_file_from_a_newer_version_is_rejected_and_not_modified(start: Start) -> None:
    path = start().path
    content = '{"version": 2, "epoch": 5, "more": 1}'
    path.write_text(content, encoding="utf-8")
    with pytest.raises(StateError, match="newer ProcGuard") as caught:
        start()
    assert str(path) in str(caught.value)
    assert "--state-dir" in str(caught.value)
    assert path.read_text(encoding="utf-8") == content
    path.unlink()
    assert start().epoch == CLOCK_MS  # The failed start did not leave a lock behind.


def test_a_fifo_in_place_of_the_epoch_file_is_treated_as_corrupt_and_does_not_block(start: Start) -> None:
    path = start().path
    path.unlink()
    os.mkfifo(path)
    assert start().corrupt_file_path is not None


# --- directories that cannot be used


def startup_error(directory: Path) -> str:
    with pytest.raises(StateError) as caught:
        EpochFile(directory, CLOCK_MS)
    assert str(caught.value).startswith(f"{directory}: ")
    assert "--state-dir" in str(caught.value)
    return str(caught.value)


def test_startup_fails_if_the_state_directory_or_its_parent_is_a_regular_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "File exists" in startup_error(tmp_path / "file")
    assert "Not a directory" in startup_error(tmp_path / "file" / "under")


def test_startup_fails_if_the_state_directory_cannot_be_created() -> None:
    startup_error(Path("/proc/1/procguard"))  # Even root cannot create a directory in /proc.


def test_saving_the_epoch_on_a_full_disk_raises_an_error_that_names_the_cause(start: Start) -> None:
    epoch_file = start()
    Path(f"{epoch_file.path}.tmp").symlink_to("/dev/full")
    with pytest.raises(StateError, match="No space left on device"):
        epoch_file.persist(CLOCK_MS + 1)
    assert stored(epoch_file) == {"version": 1, "epoch": CLOCK_MS}


def test_a_restart_on_a_full_disk_succeeds_and_reports_the_unsaved_epoch(start: Start) -> None:
    path = start().path
    Path(f"{path}.tmp").symlink_to("/dev/full")
    epoch_file = start()
    assert (epoch_file.epoch, epoch_file.restarted) == (CLOCK_MS + 1, True)
    assert "No space left on device" in str(epoch_file.save_error)


def test_a_first_start_on_a_full_disk_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "epoch.json.tmp").symlink_to("/dev/full")
    assert "No space left on device" in startup_error(tmp_path)


def test_a_second_lighthouse_fails_to_start_if_the_state_directory_is_in_use(start: Start) -> None:
    epoch_file = start()
    assert f"in use by another lighthouse (pid {os.getpid()})" in startup_error(epoch_file.path.parent)
    assert stored(epoch_file) == {"version": 1, "epoch": CLOCK_MS}


def test_the_state_directory_lock_is_released_when_its_process_is_killed(tmp_path: Path) -> None:
    program = (
        "import os, sys; from pathlib import Path; from procguard.lighthouse.epoch_file import EpochFile;"
        f"EpochFile(Path(sys.argv[1]), {CLOCK_MS}); os.kill(os.getpid(), 9)"
    )
    killed = subprocess.run([sys.executable, "-c", program, str(tmp_path)], timeout=60, check=False)
    assert killed.returncode == -9
    epoch_file = EpochFile(tmp_path, CLOCK_MS)
    epoch_file.close()
    assert (epoch_file.epoch, epoch_file.restarted) == (CLOCK_MS + 1, True)


# --- the default directory


@pytest.mark.parametrize(
    ("environ", "home", "directory"),
    [
        ({"XDG_STATE_HOME": "/x"}, "/home/ada", "/x/procguard/lighthouse-29510"),
        ({}, "/home/ada", "/home/ada/.local/state/procguard/lighthouse-29510"),
        ({"XDG_STATE_HOME": "relative"}, "/home/ada", "/home/ada/.local/state/procguard/lighthouse-29510"),
        ({"XDG_STATE_HOME": ""}, "/home/ada", "/home/ada/.local/state/procguard/lighthouse-29510"),
        ({}, "no-home", None),
    ],
)
def test_the_default_state_directory_is_under_xdg_state_home_or_else_under_home(
    environ: dict[str, str], home: str, directory: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", home)
    assert default_directory(29510, environ) == (directory and Path(directory))
