"""``RingProcessGroup``, a reconfigurable process group that runs allreduce on NumPy arrays over TCP.

A quorum is a numbered set of replicas that train together. ``configure`` connects the ranks of one quorum in
a ring, and ``abort`` cancels that quorum's operations. A handle is the ``host:port`` address of a rank.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import warnings
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.adapters.collective import fenced_group as process_group
from procguard.adapters.collective.ring import Payload, Ring
from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError
from tests.adapters.ranks import LONG, assert_works
from tests.adapters.ring_ranks import Ranks, connect_to, error_of, port_of, sockets
from tests.harness.leaks import Leaks
from tests.harness.waiting import DEADLINE_S, until


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with Ranks() as ranks:
        yield ranks


@pytest.mark.parametrize(
    "checksums",
    [(0, 0), (2**64 - 1,) * 3, (0, 2**64 - 1), (5, 5, 5 + 2**63), (2**63 - 1, 2**63, 2**63), (1, 2, 3)],
)
def test_all_ranks_learn_whether_their_checksums_are_equal(ranks, checksums):
    groups = ranks.connected(len(checksums))
    found = ranks.outcomes(lambda rank, group: group.compare_checksums(checksums[rank], 7, LONG), groups)
    assert found == [len(set(checksums)) == 1] * len(checksums)


def test_collectives_run_in_call_order(ranks: Ranks) -> None:
    def run(rank: int, group: RingProcessGroup) -> list[float]:
        buffers = [np.full(2, float(i)) for i in range(100)]
        works = [group.allreduce([buffer]) for buffer in buffers]
        return [work.get_future().result(DEADLINE_S)[0][1] for work in works]

    assert ranks.outcomes(run, ranks.connected(3)) == [[3.0 * i for i in range(100)]] * 3


def test_the_allreduce_future_returns_the_callers_own_arrays_and_cannot_be_canceled(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    mine = np.ones(2)
    future = first.allreduce([mine]).get_future()
    assert not future.cancel()
    second.allreduce([np.ones(2)])
    assert future.result(DEADLINE_S)[0] is mine
    assert mine.tolist() == [2, 2]


def test_modifying_an_input_array_after_calling_allreduce_does_not_change_the_result(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    mine = np.ones(2)
    work = first.allreduce([mine])
    mine[:] = 100
    second.allreduce([np.ones(2)])
    assert work.wait() and mine.tolist() == [2, 2]


def test_allreduce_in_a_single_rank_group_returns_its_input_and_opens_no_connections(ranks: Ranks) -> None:
    (group,) = ranks.add(1)
    before = sockets()
    group.configure([group.handle()], 0, 1, LONG)
    mine = np.arange(4.0)
    assert group.allreduce([mine], "avg").wait()
    assert mine.tolist() == [0, 1, 2, 3]
    assert sockets() == before
    group.abort(1)
    with pytest.raises(CollectiveAborted):
        group.allreduce([mine]).wait()


@pytest.mark.parametrize(
    ("buffers", "op", "pattern"),
    [
        ([np.ones(1)], "mean", "'mean'.*sum, avg, max, min"),
        ([np.ones(1), np.ones(1, bool)], "sum", "buffer 1 has dtype bool"),
        ([np.ones(1, ">f4")], "sum", "buffer 0 has dtype >f4"),
        ([np.ones(1, np.complex64)], "sum", "complex64"),
        ([[1.0]], "sum", "buffer 0 is a list"),
        ([np.broadcast_to(1.0, 3)], "sum", "buffer 0 is read-only"),
    ],
)
def test_allreduce_rejects_invalid_arguments(ranks: Ranks, buffers: list[Any], op: str, pattern: str) -> None:
    groups = ranks.connected(2)
    with pytest.raises(UsageError, match=pattern):
        groups[0].allreduce(buffers, op)
    assert_works(ranks, groups)


@pytest.mark.parametrize(
    ("handles", "pattern"),
    [
        (["a:1", "b"], "'b' is not host:port"),
        (["a:1", "b:99999"], "'b:99999'"),
    ],
)
def test_configure_rejects_a_malformed_handle_and_quotes_it_in_the_error(
    ranks: Ranks, handles: list[str], pattern: str
) -> None:
    (group,) = ranks.add(1)
    with pytest.raises(UsageError, match=pattern):
        group.configure(handles, 0, 1, LONG)
    ranks.configure([group], 1)


def test_abort_makes_pending_allreduce_waits_raise_and_leaves_the_input_unchanged(ranks: Ranks) -> None:
    first, second = ranks.connected(2, quorum_id=3)
    mine = np.ones(4)
    works = [first.allreduce([mine]) for _ in range(3)]
    waiting = [ranks.start(work.wait) for work in works]
    first.abort(3)
    for future in waiting:
        error = error_of(future)
        assert isinstance(error, CollectiveAborted) and error.quorum_id == 3
    assert mine.tolist() == [1, 1, 1, 1]
    assert isinstance(first.errored(), CollectiveAborted)
    # The abort closes the connections, so the other rank's next allreduce fails too.
    error = error_of(second.allreduce([np.ones(4)]).get_future())
    assert type(error) is CollectiveError and f"rank 0 ({first.handle()})" in str(error)


def test_abort_unblocks_a_configure_whose_peer_never_configures(ranks: Ranks) -> None:
    groups = ranks.add(2)
    handles = [group.handle() for group in groups]
    blocked = ranks.start(groups[0].configure, handles, 0, 1, LONG)
    groups[0].abort(1)
    assert isinstance(error_of(blocked), CollectiveAborted)
    ranks.configure(groups, 2)
    assert_works(ranks, groups)


def test_abort_unblocks_a_configure_whose_peer_host_does_not_respond(ranks: Ranks) -> None:
    (group,) = ranks.add(1)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        host, port = server.getsockname()
        with socket.create_connection((host, port)):  # fills the listen backlog, so the next connect hangs
            blocked = ranks.start(group.configure, [group.handle(), f"{host}:{port}"], 0, 1, LONG)
            group.abort(1)
            assert isinstance(error_of(blocked), CollectiveAborted)


def test_configure_fails_on_both_ranks_if_one_rank_has_already_aborted_that_quorum(ranks: Ranks) -> None:
    first, second = groups = ranks.add(2)
    handles = [group.handle() for group in groups]
    first.abort(7)
    with pytest.raises(CollectiveAborted):
        first.configure(handles, 0, 7, LONG)
    with pytest.raises(CollectiveAborted):
        first.allreduce([np.ones(1)]).wait()
    # The second rank's configure is refused immediately instead of timing out.
    with pytest.raises(CollectiveError, match="refused"):
        second.configure(handles, 1, 7, LONG)
    ranks.configure(groups, 8)
    assert_works(ranks, groups)


def test_too_many_collectives_in_flight_are_rejected(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group, "TASK_COUNT_MAX", 3)
    first, _ = ranks.connected(2)
    for _ in range(3):
        first.allreduce([np.ones(1)])
    with pytest.raises(UsageError, match="3 collectives are in flight"):
        first.allreduce([np.ones(1)])


def test_aborting_earlier_or_later_quorum_ids_does_not_affect_the_current_quorum(ranks: Ranks) -> None:
    groups = ranks.connected(2, quorum_id=5)
    for group in groups:
        group.abort(4)
        group.abort(6)
        assert group.errored() is None
    assert_works(ranks, groups)
    ranks.configure(groups, 7)  # aborting quorum 6 must not prevent configuring quorum 7
    assert_works(ranks, groups)


def test_configuring_a_new_quorum_aborts_a_pending_allreduce_of_the_previous_quorum(ranks: Ranks) -> None:
    groups = ranks.connected(2)
    old = groups[0].allreduce([np.ones(1)])
    handles = [group.handle() for group in groups]
    # If rank 1 left the quorum first, the allreduce would fail on the closed connection instead.
    first = ranks.start(groups[0].configure, handles, 0, 2, LONG)
    with pytest.raises(CollectiveAborted, match=r"quorum 0\.2"):
        old.wait()
    groups[1].configure(handles, 1, 2, LONG)
    first.result(DEADLINE_S)
    assert_works(ranks, groups)


def test_configuring_a_new_quorum_aborts_an_earlier_configure_that_is_still_waiting_for_a_peer(
    ranks: Ranks,
) -> None:
    groups = ranks.add(2)
    handles = [group.handle() for group in groups]
    blocked = ranks.start(groups[0].configure, handles, 0, 1, LONG)
    until(lambda: groups[0]._quorum is not None)
    ranks.configure(groups, 2)
    assert isinstance(error_of(blocked), CollectiveAborted)
    assert_works(ranks, groups)


def test_an_aborted_allreduce_never_writes_to_the_callers_buffer(ranks: Ranks) -> None:
    """``abort`` races with an allreduce: the buffer gets the full result or is never modified, even later."""
    first, second = groups = ranks.add(2)
    abandoned = []
    for quorum_id in range(1, 41):
        ranks.configure(groups, quorum_id)  # reconfiguring ends all background I/O of the previous quorum
        assert all((array == 7).all() for array in abandoned)
        mine = np.ones(50_000)
        work = first.allreduce([mine])
        second.allreduce([np.ones(50_000)])
        aborting = ranks.start(first.abort, quorum_id)
        try:
            work.wait()
            assert (mine == 2).all()
        except CollectiveAborted:
            assert (mine == 1).all()
            mine[:] = 7
            abandoned.append(mine)
        aborting.result(DEADLINE_S)


def test_an_abort_between_the_reduction_and_the_copy_back_leaves_the_callers_buffer_unchanged(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = ranks.connected(2)
    reduce = Ring.allreduce

    def reduce_then_abort(ring: Ring, payload: Payload, sequence: int, timeout_s: float) -> None:
        reduce(ring, payload, sequence, timeout_s)
        first.abort(1)

    monkeypatch.setattr(Ring, "allreduce", reduce_then_abort)
    mine = np.ones(3)
    work = first.allreduce([mine])
    second.allreduce([np.ones(3)])
    with pytest.raises(CollectiveAborted):
        work.wait()
    first.shutdown()
    assert mine.tolist() == [1, 1, 1]


def test_abort_returns_immediately_while_a_result_is_being_copied_to_the_callers_buffer(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The allreduce whose result is being copied still succeeds, and the one queued after it is aborted."""
    first, second = ranks.connected(2)
    deliver, is_copying, may_finish = Payload.deliver, threading.Event(), threading.Event()
    mine = np.ones(3)

    def deliver_slowly(payload: Payload) -> list[Any]:
        if payload.buffers[0] is mine:
            is_copying.set()
            assert may_finish.wait(DEADLINE_S)
        return deliver(payload)

    monkeypatch.setattr(Payload, "deliver", deliver_slowly)
    works = [first.allreduce([mine]), first.allreduce([np.ones(1)])]
    second.allreduce([np.ones(3)])
    assert is_copying.wait(DEADLINE_S)
    first.abort(1)
    assert not works[0].get_future().done()
    assert isinstance(error_of(works[1].get_future()), CollectiveAborted)
    may_finish.set()
    assert works[0].wait() and mine.tolist() == [2, 2, 2]  # this allreduce finished before the abort


def test_wait_times_out_with_an_error_that_names_the_rank_that_never_called_allreduce(ranks: Ranks) -> None:
    first, second = groups = ranks.connected(2)
    work = first.allreduce([np.ones(2)])
    with pytest.raises(CollectiveTimeout, match=r"0\.05 s: waiting for") as caught:
        work.wait(timedelta(milliseconds=50))
    assert f"rank 1 ({second.handle()}) to send" in str(caught.value)
    assert isinstance(first.errored(), CollectiveTimeout)
    assert set(caught.value.silent_ranks) == {1}
    with pytest.raises(CollectiveError, match="closed"):
        second.allreduce([np.ones(2)]).wait()
    ranks.configure(groups, 2)
    assert_works(ranks, groups)


def test_allreduce_works_after_reconfiguring_with_fewer_ranks_and_then_with_more(ranks: Ranks) -> None:
    a, b, c = ranks.connected(3)
    work = a.allreduce([np.ones(1)])
    c.shutdown()
    with pytest.raises(CollectiveError):
        work.wait()
    ranks.configure([a, b], 2)
    assert_works(ranks, [a, b])
    ranks.configure([b], 3)
    assert_works(ranks, [b])
    d, e = ranks.add(2)
    ranks.configure([d, b, a, e], 4)
    assert_works(ranks, [d, b, a, e])


def test_a_group_works_after_many_reconfigurations(ranks: Ranks) -> None:
    groups = ranks.add(3)
    for quorum_id in range(1, 51):
        ranks.configure(groups, quorum_id)
    assert_works(ranks, groups)


def test_no_sockets_or_threads_leak_after_reconfigurations_aborts_and_shutdown(ranks: Ranks) -> None:
    fds, leaks = sockets(), Leaks()
    groups = [RingProcessGroup(LONG) for _ in range(3)]
    pool = Ranks()
    for quorum_id in range(1, 6):
        pool.configure(groups, quorum_id)
        groups[0].abort(quorum_id)
        with connect_to(groups[1].handle(), b"GET /"), pytest.raises(CollectiveError):
            groups[1].allreduce([np.ones(1)]).wait()
    early = [pool.start(groups[0].configure, [g.handle() for g in groups], 0, 9, LONG)]
    for group in groups:
        group.shutdown()
        group.shutdown()
    assert isinstance(early[0].exception(DEADLINE_S), (CollectiveAborted, UsageError))
    pool.close()
    assert sockets() <= fds
    assert not leaks.threads()


def test_shutdown_aborts_a_blocked_wait(ranks: Ranks) -> None:
    first, _ = ranks.connected(2)
    waiting = ranks.start(first.allreduce([np.ones(1)]).wait)
    first.shutdown()
    assert isinstance(error_of(waiting), CollectiveAborted)
    first.abort(1)
    with pytest.raises(CollectiveAborted):
        first.allreduce([np.ones(1)]).wait()
    with pytest.raises(UsageError, match="shut down"):
        first.configure([first.handle()], 0, 2, LONG)


def test_calling_shutdown_from_an_allreduce_done_callback_does_not_deadlock(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    done = threading.Event()
    future = first.allreduce([np.ones(1)]).get_future()
    future.add_done_callback(lambda _: (first.shutdown(), done.set()))
    second.allreduce([np.ones(1)])
    assert done.wait(DEADLINE_S)


def test_advertise_changes_the_host_in_the_handle_and_rejects_an_empty_host(ranks: Ranks) -> None:
    (group,) = ranks.add(1)
    port = port_of(group.handle())
    assert group.handle() == f"127.0.0.1:{port}"
    group.advertise("node-7")
    assert group.handle() == f"node-7:{port}"
    group.advertise("fd00::7")
    assert group.handle() == f"[fd00::7]:{port}"
    with pytest.raises(UsageError):
        group.advertise("")


def test_a_forked_child_closes_the_groups_sockets_and_the_parents_group_keeps_working(ranks: Ranks) -> None:
    before = sockets()
    groups = ranks.connected(2)
    ours = sockets() - before
    assert ours and not any(os.get_inheritable(fd) for fd in ours)
    with warnings.catch_warnings():
        # The test deliberately forks a multithreaded process
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if child == 0:
        try:
            signal.alarm(int(DEADLINE_S))
            groups[0].abort(1)
            groups[0].shutdown()
            try:
                groups[1].allreduce([np.ones(1)])
            except UsageError:
                os._exit(0 if not ours & sockets() else 2)
        finally:
            os._exit(1)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert_works(ranks, groups)


def test_import_without_numpy_suggests_installing_it() -> None:
    program = "import sys; sys.modules['numpy'] = None; import procguard.adapters.collective"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 1
    assert "pip install numpy" in ended.stderr
