"""Finding and reaping orphans, the descendants that a worker leaves behind, tested with real processes.

A token identifies one run of a worker, and the worker's descendants inherit it in an environment variable.
The host program is the program that supervises the worker. A worker is adopted if an earlier supervisor
process started it.
"""

from __future__ import annotations

import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from procguard.process import orphans
from procguard.process.orphans import OrphanFinder, OrphanSearch, ProcessId, find_by_token, tokens_of
from procguard.system import proc
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE
from tests.guard.processes import SLEEP_FOREVER, kill, lives, pids_in, process
from tests.guard.programs import no_descriptor_left
from tests.harness.waiting import until

KEY = secrets.token_hex(8)  # Unique, so that parallel tests do not find each other's processes.
TOKEN = KEY + "f" * 16


@pytest.fixture
def finder() -> Iterator[OrphanFinder]:
    running = OrphanFinder()
    yield running
    running.close()


def process_id(pid: int) -> ProcessId:
    stat = proc.find_stat(pid)
    assert stat is not None
    return ProcessId(pid, stat.start_ticks)


def test_tokens_of_reads_the_tokens_from_the_environment_of_a_process() -> None:
    environment = {"PATH": os.environ["PATH"], "OTHER": f"{PROCESS_TAGS_VARIABLE}=c"}
    with process(SLEEP_FOREVER, "a:b", environment=environment) as child:
        assert tokens_of(child.pid) == ("a", "b")
    assert tokens_of(child.pid) == ()


def test_reading_process_tokens_raises_when_out_of_descriptors() -> None:
    with no_descriptor_left(), pytest.raises(OSError, match="Too many open files"):
        tokens_of(os.getpid())


@pytest.mark.parametrize("adopted", [False, True])
def test_process_is_found_if_its_environment_lists_the_token_among_other_tokens(
    finder: OrphanFinder, adopted: bool
) -> None:
    search = [OrphanSearch(KEY, pid=-1, start_ticks=0, adopted=adopted)]
    with (
        process(SLEEP_FOREVER, f"above:{TOKEN}:below") as matching,
        process(SLEEP_FOREVER, "f" * 32),
        process(SLEEP_FOREVER),
    ):
        assert finder.find(search, excluded=[]) == {KEY: [process_id(matching.pid)]}
        assert finder.find(search, excluded=[matching.pid]) == {KEY: []}


@pytest.mark.parametrize("adopted", [False, True])
def test_descendant_that_cleared_its_environment_is_found_by_its_session_or_parent(
    finder: OrphanFinder, tmp_path: Path, adopted: bool
) -> None:
    pids = tmp_path / "pids"
    script = f"env -i sleep 1000 & echo $! >> {pids}; setsid env -i sleep 1000 & echo $! >> {pids}; wait"
    with ExitStack() as kill_later, process(["sh", "-c", script], TOKEN) as main:
        children = pids_in(pids, 2)
        search = OrphanSearch(KEY, main.pid, process_id(main.pid).start_ticks, adopted)
        for child in children:  # These children have no token, so the test must kill them explicitly.
            kill_later.callback(kill, child)
        for child in children:  # Wait until each child is running ``sleep`` with an empty environment.
            until(lambda pid=child: tokens_of(pid) is None, "the cleared environment")  # type: ignore[misc]
        assert {found.pid for found in finder.find([search], [])[KEY]} == {main.pid, *children}


def test_child_whose_parent_exits_during_the_search_is_found(
    finder: OrphanFinder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child is reparented to the searching process after that process has listed its own children."""
    pids = tmp_path / "pids"
    script = f"sleep 1000 & echo $! > {pids}; wait"
    with ExitStack() as kill_later, process(["sh", "-c", script], TOKEN) as parent:
        (child,) = pids_in(pids)
        kill_later.callback(kill, child)

        def children_of(pid: int) -> list[int] | None:
            if pid == parent.pid:
                parent.kill()
                parent.wait()
            return proc.children_of(pid)

        monkeypatch.setattr(orphans, "children_of", children_of)
        assert child in {found.pid for found in finder.find([OrphanSearch(KEY, -1, 0)], [])[KEY]}


def test_unrelated_process_that_reuses_the_session_id_of_a_worker_is_not_an_orphan(
    finder: OrphanFinder,
) -> None:
    with process(SLEEP_FOREVER) as other:
        search = OrphanSearch(KEY, pid=other.pid, start_ticks=1, adopted=True)
        assert finder.find([search], []) == {KEY: []}


def test_find_by_token_returns_the_oldest_process_first(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    with process(["sh", "-c", f"sleep 0.05; sleep 1000 & echo $! > {pids}; wait"], TOKEN) as main:
        (child,) = pids_in(pids)
        carriers = find_by_token({KEY})[KEY]
        try:
            assert carriers == [(TOKEN, process_id(main.pid)), (TOKEN, process_id(child))]
        finally:
            kill(child)


def test_zombie_children_of_the_host_program_that_are_not_orphans_are_not_reaped(
    finder: OrphanFinder,
) -> None:
    for own_session in (False, True):
        child = subprocess.Popen(["sh", "-c", "exit 7"], start_new_session=own_session)
        until(lambda pid=child.pid: not lives(pid), "the child exits")  # type: ignore[misc]
        finder.reap([])
        finder.find([OrphanSearch(KEY, -1, 0)], [])
        assert child.wait(5) == 7


def test_orphan_that_was_seen_running_is_reaped_after_it_exits_even_if_it_is_a_session_leader(
    finder: OrphanFinder, tmp_path: Path
) -> None:
    """``OrphanFinder`` remembers each orphan, so it still knows the orphan after it becomes a zombie."""
    pids = tmp_path / "pids"
    script = f"setsid sh -c 'echo $$ > {pids}; read x < {tmp_path}/gate' & exit 0"
    os.mkfifo(tmp_path / "gate")
    with process(["sh", "-c", script], TOKEN) as main:
        main.wait()
    (orphan,) = pids_in(pids)
    finder.reap([])
    with (tmp_path / "gate").open("w") as gate:
        gate.write("\n")

    def is_reaped() -> bool:
        finder.reap([])
        return proc.find_stat(orphan) is None

    until(is_reaped, "the zombie reaped")


def test_closing_one_of_two_orphan_finders_leaves_the_process_a_child_subreaper() -> None:
    """``PR_SET_CHILD_SUBREAPER`` must stay set, because the other ``OrphanFinder`` still needs it."""
    first = OrphanFinder()
    second = OrphanFinder()
    second.close()
    assert orphans._is_subreaper()
    first.close()
