"""The registry in which clients look up a user's running guards (ProcGuard's process supervisors).

The registry is a directory with one JSON file, called an entry, per guard. A guard counts as running if it is
listening on its Unix socket.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from procguard.guard.control.registry import Entry, register, remove_stale_entries, running_guards
from procguard.guard.control.socket_file import listen_at


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(name)


def entry(directory: Path, name: str, started_at: float = 1.0) -> Entry:
    return Entry(os.getpid(), str(directory / f"{name}.sock"), str(directory / name), None, started_at)


def test_only_running_guards_are_listed_and_the_oldest_comes_first(directory: Path) -> None:
    young, old = entry(directory, "young", 2.0), entry(directory, "old", 1.0)
    with closing(listen_at(directory / "young.sock")), closing(listen_at(directory / "old.sock")):
        assert register(young, [directory])
        assert register(old, [directory])
        assert running_guards([directory]) == [old, young]
        assert running_guards([directory, directory]) == [old, young]
    assert running_guards([directory]) == []


def test_a_restarted_guard_replaces_its_earlier_entry(directory: Path) -> None:
    with closing(listen_at(directory / "a.sock")):
        register(entry(directory, "a", 1.0), [directory])
        register(entry(directory, "a", 2.0), [directory])
        assert running_guards([directory]) == [entry(directory, "a", 2.0)]
        assert sorted(path.suffix for path in directory.iterdir()) == [".json", ".sock"]


def test_cleanup_removes_the_entries_of_dead_guards_and_keeps_those_of_running_guards(
    directory: Path,
) -> None:
    with closing(listen_at(directory / "alive.sock")):
        dead, alive = (
            register(entry(directory, "dead"), [directory]),
            register(entry(directory, "alive"), [directory]),
        )
        assert dead and alive
        remove_stale_entries([directory, directory / "missing"])
        assert not dead.exists()
        assert alive.exists()


def test_entry_is_written_to_the_first_candidate_directory_that_only_its_owner_can_access(
    directory: Path,
) -> None:
    (directory / "open").mkdir()
    (directory / "open").chmod(0o755)
    path = register(entry(directory, "a"), [directory / "open", directory / "mine"])
    assert path and path.parent == directory / "mine"
    assert register(entry(directory, "a"), [directory / "open"]) is None
    assert list((directory / "open").iterdir()) == []


def test_entries_in_a_group_writable_directory_are_ignored(directory: Path) -> None:
    with closing(listen_at(directory / "a.sock")):
        path = register(entry(directory, "a"), [directory])
        assert path
        directory.chmod(0o770)
        assert running_guards([directory]) == []
        directory.chmod(0o700)
        assert len(running_guards([directory])) == 1


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b'{"pid": 1}', b"\xff", b"[" * 50_000, b'{"pid": null}']
)
def test_malformed_entry_is_skipped_when_listing_guards_and_is_not_deleted_by_cleanup(
    directory: Path, content: bytes
) -> None:
    (directory / "guard-0.json").write_bytes(content)
    (directory / "guard-1.json").mkdir()
    assert running_guards([directory]) == []
    remove_stale_entries([directory])
    assert (directory / "guard-0.json").exists()
