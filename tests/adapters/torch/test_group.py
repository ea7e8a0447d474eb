"""ProcGuard's Gloo and NCCL process groups: collectives, aborts, reconfiguration and shutdown.

A quorum is the set of replicas that train together. ``configure`` connects the ranks of a quorum, given their
handles (``host:port`` addresses). The ``ranks`` fixture creates one process group per rank in the test
process.
"""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from collections.abc import Iterator
from concurrent.futures import wait
from datetime import timedelta
from typing import Any

import pytest

from procguard.errors import CollectiveAborted, CollectiveError, CollectiveTimeout, UsageError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from procguard.adapters.torch.groups.backends import GlooBackend  # noqa: E402
from procguard.adapters.torch.groups.group import (  # noqa: E402
    ProcessGroupGloo,
    ProcessGroupNCCL,
    TorchProcessGroup,
)
from tests.adapters.ranks import LONG, assert_works  # noqa: E402
from tests.adapters.torch_ranks import Ranks  # noqa: E402
from tests.harness.process import REPOSITORY  # noqa: E402
from tests.harness.waiting import (  # noqa: E402
    DEADLINE_S,
    until,
)


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with Ranks() as ranks:
        yield ranks


@pytest.mark.parametrize("checksums", [(9, 9, 9), (9, 9, 8)])
def test_all_ranks_learn_whether_their_checksums_are_equal(ranks, checksums):
    groups = ranks.connected(3)
    found = ranks.outcomes(lambda rank, group: group.compare_checksums(checksums[rank], 7, LONG), groups)
    assert found == [len(set(checksums)) == 1] * 3


def test_an_abort_ends_a_comparison_that_waits_for_a_peer(ranks):
    first, _ = ranks.connected(2)
    comparison = ranks.start(first.compare_checksums, 9, 7, LONG)
    first.abort(1)
    assert isinstance(comparison.exception(DEADLINE_S), CollectiveError)


def test_collectives_run_in_call_order(ranks: Ranks) -> None:
    def run(rank: int, group: TorchProcessGroup) -> list[float]:
        buffers = [torch.full((2,), float(i)) for i in range(50)]
        works = [group.allreduce([buffer]) for buffer in buffers]
        return [work.get_future().result(DEADLINE_S)[0][1].item() for work in works]

    assert ranks.outcomes(run, ranks.connected(3)) == [[3.0 * i for i in range(50)]] * 3


def test_one_allreduce_averages_a_list_of_tensors_with_mixed_dtypes_and_strides(ranks: Ranks) -> None:
    def operands(rank: int) -> list[Any]:
        weight = torch.nn.Parameter(torch.full((2, 3), rank + 1.0))
        return [
            weight,
            torch.tensor(rank, dtype=torch.int64),
            torch.full((4, 4), rank + 1.0)[:, 1],
            torch.full((3,), rank + 1.0, dtype=torch.bfloat16),
            torch.empty(0),
        ]

    groups = ranks.connected(2)
    mine = [operands(rank) for rank in (0, 1)]
    assert ranks.reduce(groups, mine, "avg") == [True, True]
    for weight, count, column, half, empty in mine:
        assert weight.requires_grad and torch.equal(weight.detach(), torch.full((2, 3), 1.5))
        assert count.item() == 0  # the integer average of 0 and 1 is rounded down
        assert torch.equal(column, torch.full((4,), 1.5))
        assert torch.equal(half, torch.full((3,), 1.5, dtype=torch.bfloat16))
        assert empty.numel() == 0
    assert ranks.reduce(groups, [[torch.empty(0)], [torch.empty(0)]]) == [True, True]


@pytest.mark.parametrize(("op", "result"), [("sum", 3), ("avg", 1.5), ("max", 2), ("min", 1)])
def test_allreduce_computes_the_sum_average_maximum_or_minimum(ranks: Ranks, op: str, result: float) -> None:
    mine = [[torch.tensor([float(rank + 1)])] for rank in (0, 1)]
    ranks.reduce(ranks.connected(2), mine, op)
    assert [own[0].item() for own in mine] == [result, result]


@pytest.mark.parametrize("in_place", [False, True])
def test_complex_tensors_are_averaged(ranks: Ranks, in_place: bool) -> None:
    groups = ranks.connected(2)
    mine = [torch.tensor([1 + 2j, 3j]), torch.tensor([3 - 4j, 1j]).conj()]
    works = [
        group.allreduce([own], "avg", in_place=in_place) for group, own in zip(groups, mine, strict=True)
    ]
    assert all(work.wait() for work in works)
    assert mine[0].tolist() == mine[1].tolist() == [2 + 3j, 1j]


def test_modifying_a_tensor_after_calling_allreduce_does_not_change_the_result(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    mine = torch.ones(2)
    work = first.allreduce([mine])
    mine[:] = 100
    second.allreduce([torch.ones(2)])
    assert work.wait() and mine.tolist() == [2, 2]


def test_allreduce_with_one_replica_leaves_the_tensor_unchanged_and_raises_after_an_abort(
    ranks: Ranks,
) -> None:
    (group,) = ranks.add(1)
    group.configure([group.handle()], 0, 1, LONG)
    mine = torch.arange(4.0)
    assert group.allreduce([mine], "avg").wait()
    assert mine.tolist() == [0, 1, 2, 3]
    group.abort(1)
    with pytest.raises(CollectiveAborted):
        group.allreduce([mine]).wait()


@pytest.mark.parametrize("count", [2, 3, 4])
@pytest.mark.parametrize("size", [5, 2_200_001])
def test_all_ranks_get_the_same_bits_from_the_ring(ranks: Ranks, count: int, size: int) -> None:
    inputs = torch.randn(count, size)

    def run(rank: int, group: TorchProcessGroup) -> Any:
        buffers, highest = [inputs[rank].clone(), torch.tensor([rank])], inputs[rank].clone()
        for work in (group.allreduce(buffers, "avg", step=3), group.allreduce([highest], "max", step=3)):
            work.wait()
        return *buffers, highest

    results = ranks.outcomes(run, ranks.connected(count))
    torch.testing.assert_close(results[0], (inputs.mean(0), torch.tensor([(count - 1) // 2]), inputs.amax(0)))
    torch.testing.assert_close(results, results[:1] * count, rtol=0, atol=0)


def test_a_ring_collective_that_meets_one_of_gloo_fails_and_leaves_the_tensors_unchanged(
    ranks: Ranks,
) -> None:
    tensors = [torch.ones(2), torch.ones(2).bfloat16()]
    works = [group.allreduce([each], step=0) for group, each in zip(ranks.connected(2), tensors, strict=True)]
    assert all("differs between ranks" in str(each.get_future().exception(DEADLINE_S)) for each in works)
    assert all(each.eq(1).all() for each in tensors)


@pytest.mark.parametrize(("interface", "expected"), [("", 0), ("lo", 0), ("lo,lo", 2)])
def test_tensors_bypass_gloo_unless_its_network_was_chosen(ranks, monkeypatch, interface, expected):
    calls, allreduce = [], GlooBackend.allreduce
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interface)
    monkeypatch.setattr(GlooBackend, "allreduce", lambda *args: calls.append(1) or allreduce(*args))
    works = [each.allreduce([torch.ones(1)], step=0) for each in ranks.connected(2)]
    assert [each.get_future().result(DEADLINE_S)[0].item() for each in works] == [2, 2]
    assert len(calls) == expected


def test_a_barrier_on_the_calling_thread_sums_totals_and_ends_on_an_abort_or_a_timeout(ranks: Ranks) -> None:
    def run(rank: int, group: TorchProcessGroup) -> Any:
        totals = torch.full((200, 1), rank + 1.0, dtype=torch.float64)
        for step, total in enumerate(totals):
            if step % 3 == 0:
                group.allreduce([torch.ones(1)], step=step)  # the I/O thread may still have the ring
            group._confirm_and_sum(step, total.numpy(), LONG).wait()
        return totals.unique().tolist()

    groups = ranks.connected(3)
    assert ranks.outcomes(run, groups) == [[6]] * 3
    blocked = ranks.start(lambda: groups[0]._confirm_and_sum(0, None, LONG).wait())
    until(groups[0]._ring._quorum.next_task)
    groups[0].abort(1)
    assert isinstance(blocked.exception(DEADLINE_S), CollectiveAborted)
    with pytest.raises(CollectiveTimeout, match="rank 1"):
        ranks.connected(2)[0]._confirm_and_sum(0, None, limit := timedelta(seconds=0.01)).wait(limit)


def test_no_rank_passes_the_commit_barrier_before_the_last_has_reached_it(ranks: Ranks) -> None:
    *early, last = ranks.connected(4)
    futures = [each.confirm(7).get_future() for each in early]
    assert not wait(futures, 0.05).done
    assert last.confirm(7).wait() and [each.exception(DEADLINE_S) for each in futures] == [None] * 3


def test_allreduce_rejects_invalid_arguments(ranks: Ranks) -> None:
    groups = ranks.connected(2)
    for buffers, op, pattern in [
        ([torch.ones(1)], "mean", "'mean'.*sum, avg, max, min"),
        ([torch.ones(1), torch.ones(1, dtype=torch.bool)], "sum", r"buffer 1 has dtype torch\.bool"),
        ([torch.ones(1, dtype=torch.int16)], "sum", "int16"),
        ([torch.tensor([1j])], "max", "complex.*'sum' or 'avg'"),
        ([[1.0]], "sum", "buffer 0 is a list"),
        ([torch.ones(2).to_sparse()], "sum", "dense"),
        ([torch.ones(1, device="meta")], "sum", "is on meta"),
    ]:
        with pytest.raises(UsageError, match=pattern):
            groups[0].allreduce(buffers, op)
    assert_works(ranks, groups)


@pytest.mark.parametrize(
    ("handles", "pattern"),
    [
        (["a:1", "b"], "'b' is not host:port"),
        (["a:99999"], "a:99999"),
    ],
)
def test_configure_rejects_a_malformed_peer_address_and_quotes_it_in_the_error(
    ranks: Ranks, handles: list[str], pattern: str
) -> None:
    (group,) = ranks.add(1)
    with pytest.raises(UsageError, match=pattern):
        group.configure(handles, 0, 1, LONG)
    ranks.configure([group], 1)


def test_abort_unblocks_wait_and_leaves_the_tensor_unchanged(ranks: Ranks) -> None:
    groups = ranks.connected(2, quorum_id=3)
    mine = torch.ones(4)
    works = [groups[0].allreduce([mine]) for _ in range(3)]
    waiting = [ranks.start(work.wait) for work in works]
    groups[0].abort(3)
    assert all(isinstance(wait.exception(DEADLINE_S), CollectiveAborted) for wait in waiting)
    assert isinstance(groups[0].errored(), CollectiveAborted)
    for _ in range(3):  # the peer calls allreduce only after the abort
        groups[1].allreduce([torch.full((4,), 7.0)])
    assert mine.tolist() == [1] * 4
    ranks.configure(groups, 4)
    assert groups[0].errored() is None
    assert_works(ranks, groups)
    assert mine.tolist() == [1] * 4


def test_abort_unblocks_configure(ranks: Ranks) -> None:
    first, second = ranks.add(2)
    handles = [first.handle(), second.handle()]
    configuring = ranks.start(first.configure, handles, 0, 1, LONG)
    until(lambda: first._quorum is not None)
    first.abort(1)
    assert isinstance(configuring.exception(DEADLINE_S), CollectiveAborted)
    ranks.configure([first, second], 2)
    assert_works(ranks, [first, second])


def test_configure_fails_if_a_peer_refuses_connections(ranks: Ranks) -> None:
    dead, alive = ranks.add(2)
    handles = [dead.handle(), alive.handle()]
    dead.shutdown()
    with pytest.raises(CollectiveError, match=r"rank 0 .* refuses"):
        alive.configure(handles, 1, 1, LONG)


def test_a_timeout_in_one_allreduce_also_fails_the_other_pending_allreduce(ranks: Ranks) -> None:
    groups = ranks.connected(2)
    mine = torch.ones(2)
    works = [groups[0].allreduce([mine]) for _ in range(2)]
    with pytest.raises(CollectiveTimeout, match=r"allreduce of quorum 0\.1 took longer than 0\.1 s"):
        works[1].wait(timedelta(seconds=0.1))
    with pytest.raises(CollectiveTimeout):
        works[0].wait()
    assert mine.tolist() == [1, 1]


def test_a_collective_times_out_without_a_call_to_wait(ranks: Ranks) -> None:
    groups = ranks.connected(2, timeout=timedelta(seconds=0.2))
    future = groups[0].allreduce([torch.ones(2)]).get_future()
    assert isinstance(future.exception(DEADLINE_S), CollectiveTimeout)


def test_a_collective_fails_immediately_if_the_peer_has_shut_down(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    second.shutdown()
    with pytest.raises(CollectiveError, match=r"allreduce of quorum 0\.1 failed"):
        first.allreduce([torch.ones(2)]).wait()


def test_an_allreduce_future_cannot_be_canceled_and_resolves_to_the_input_tensors(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    mine = torch.ones(2)
    future = first.allreduce([mine]).get_future()
    assert not future.cancel()
    second.allreduce([torch.ones(2)])
    assert future.result(DEADLINE_S)[0] is mine


def test_shutdown_aborts_collectives_and_later_configure_calls_fail(ranks: Ranks) -> None:
    first, second = ranks.connected(2)
    work = first.allreduce([torch.ones(1)])
    first.shutdown()
    first.shutdown()
    with pytest.raises(CollectiveAborted, match="was shut down"):
        work.wait()
    with pytest.raises(UsageError, match="shut down"):
        first.configure([first.handle(), second.handle()], 0, 2, LONG)


def test_a_forked_child_gets_a_usage_error_from_allreduce_and_cannot_break_the_parents_group(
    ranks: Ranks,
) -> None:
    (group,) = ranks.connected(1)
    with warnings.catch_warnings():
        # Python warns about forking while threads are running.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if pid == 0:
        code = 1
        try:
            group.abort(1)
            group.shutdown()
            group.allreduce([torch.ones(1)])
        except UsageError:
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert_works(ranks, [group])


def test_the_group_address_uses_the_configured_or_advertised_host_and_rejects_an_empty_host() -> None:
    group = ProcessGroupGloo(host="::1")
    assert group.handle().startswith("[::1]:")
    group.advertise("some.host")
    assert group.handle().startswith("some.host:")
    with pytest.raises(UsageError, match="empty"):
        group.advertise("")
    group.shutdown()


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device here")
def test_creating_an_nccl_group_without_cuda_raises_an_error_that_suggests_gloo() -> None:
    with pytest.raises(UsageError, match="ProcessGroupGloo on CPUs"):
        ProcessGroupNCCL()


EXIT_DURING_ALLREDUCE = """
import os, sys, threading, torch
from datetime import timedelta
from procguard.adapters.torch.groups.group import ProcessGroupGloo
for statement in sys.argv[1:]:  # fork for each statement, so that torch is imported only once
    if not os.fork():
        break
    _, status = os.wait()
    print(os.waitstatus_to_exitcode(status), flush=True)
else:
    sys.exit()
groups = [ProcessGroupGloo(timedelta(seconds=600)) for _ in range(2)]
handles = [group.handle() for group in groups]
threads = [threading.Thread(target=group.configure, args=(handles, rank, 1, timedelta(seconds=600)))
           for rank, group in enumerate(groups)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
work = groups[0].allreduce([torch.ones(1000)])
exec(statement)
print(statement)
"""


@pytest.mark.release
@pytest.mark.slow
def test_a_process_exits_with_code_0_while_an_allreduce_is_pending() -> None:
    """Without cleanup, torch's threads could crash the process or delay its exit by up to ten minutes."""
    final_statements = ["groups[0].abort(1)", "pass", "groups[1].shutdown()"]
    ended = subprocess.run(
        [sys.executable, "-c", EXIT_DURING_ALLREDUCE, *final_statements],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=3 * DEADLINE_S,
        check=False,
    )
    assert ended.stdout.splitlines() == [
        line for statement in final_statements for line in (statement, "0")
    ], ended.stderr
    assert ended.returncode == 0
