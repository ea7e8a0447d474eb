"""The guard registry lists only guards that are listening."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from procguard.guard.control.registry import Entry, forget_dead, register, running
from procguard.guard.control.socket_file import claim


@pytest.fixture
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(name)


def entry(folder: Path, name: str, started_at: float = 1.0) -> Entry:
    return Entry(os.getpid(), str(folder / f"{name}.sock"), str(folder / name), None, started_at)


def test_listening_guards_are_listed_oldest_first(folder: Path) -> None:
    young, old = entry(folder, "young", 2.0), entry(folder, "old", 1.0)
    with closing(claim(folder / "young.sock")), closing(claim(folder / "old.sock")):
        assert register(young, [folder])
        assert register(old, [folder])
        assert running([folder]) == [old, young]
        assert running([folder, folder]) == [old, young]
    assert running([folder]) == []


def test_a_restarted_guard_replaces_its_earlier_entry(folder: Path) -> None:
    with closing(claim(folder / "a.sock")):
        register(entry(folder, "a", 1.0), [folder])
        register(entry(folder, "a", 2.0), [folder])
        assert running([folder]) == [entry(folder, "a", 2.0)]
        assert sorted(path.suffix for path in folder.iterdir()) == [".json", ".sock"]


def test_entries_of_dead_guards_are_removed(folder: Path) -> None:
    with closing(claim(folder / "alive.sock")):
        dead, alive = register(entry(folder, "dead"), [folder]), register(entry(folder, "alive"), [folder])
        assert dead and alive
        forget_dead([folder, folder / "missing"])
        assert not dead.exists()
        assert alive.exists()


def test_entry_is_written_to_the_first_private_directory(folder: Path) -> None:
    (folder / "open").mkdir()
    (folder / "open").chmod(0o755)
    path = register(entry(folder, "a"), [folder / "open", folder / "mine"])
    assert path and path.parent == folder / "mine"
    assert register(entry(folder, "a"), [folder / "open"]) is None
    assert list((folder / "open").iterdir()) == []


def test_entries_in_a_group_writable_directory_are_ignored(folder: Path) -> None:
    with closing(claim(folder / "a.sock")):
        path = register(entry(folder, "a"), [folder])
        assert path
        folder.chmod(0o770)
        assert running([folder]) == []
        folder.chmod(0o700)
        assert len(running([folder])) == 1


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b'{"pid": 1}', b"\xff", b"[" * 50_000, b'{"pid": null}']
)
def test_invalid_entry_is_skipped(folder: Path, content: bytes) -> None:
    (folder / "guard-0.json").write_bytes(content)
    (folder / "guard-1.json").mkdir()
    assert running([folder]) == []
    forget_dead([folder])
    assert (folder / "guard-0.json").exists()
