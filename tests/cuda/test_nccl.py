"""ProcGuard's abortable process groups, mainly ``ProcessGroupNCCL``, with tensors on emulated GPUs.

All ranks run in the test process. Each rank represents one replica (a data-parallel copy of the model). A
step commits, meaning that its update may be applied, only if it succeeded on the participating replicas.
"""

from __future__ import annotations

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from datetime import timedelta

import pytest
import torch

from procguard.adapters.torch import DistributedDataParallel, ProcessGroupGloo, ProcessGroupNCCL
from procguard.adapters.torch.groups import communicators, nccl
from procguard.adapters.torch.groups.completion import STALL_S
from procguard.errors import (
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    CollectiveTimeout,
    UsageError,
)
from procguard.wire.messages import Phase
from tests.adapters.ranks import LONG, GroupRanks
from tests.cuda.emulator import variable
from tests.harness.waiting import DEADLINE_S, until
from tests.replicas import ReplicaSet

LARGE = 1 << 15
"""A tensor size for which NCCL selects a different algorithm, and therefore opens new connections."""


def full(rank, value, size=2):
    return torch.full((size,), float(value), device=rank)


def group_on(device, timeout=LONG):
    with torch.cuda.device(device):
        return ProcessGroupNCCL(timeout)


def busy_threads():
    started = sum(thread.name.startswith("procguard-nccl") for thread in threading.enumerate())
    return started - len(nccl._idle_launchers)


def block_stream(cuda, device):
    with torch.cuda.device(device):
        return cuda.block()


class Ranks(GroupRanks):
    def make(self, timeout):
        self.made = getattr(self, "made", 0) + 1
        return group_on(self.made - 1, timeout)

    def full(self, size, value):
        return full(int(value) - 1, value, size)

    def warm(self):
        """Return two process groups that have run an all-reduce, so small collectives launch immediately."""
        groups = self.connected(2)
        assert self.reduce(groups, [[full(rank, 0)] for rank in range(2)]) == [True, True]
        return groups


@pytest.fixture(autouse=True)
def _leaves_no_thread(cuda, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun does
    # The legacy backend reads this once per process. An abandoned connection must end within the wait below.
    monkeypatch.setenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", "20")
    polls = variable("polls_after_abort").value
    yield
    until(lambda: not busy_threads())
    assert variable("polls_after_abort").value == polls, "each such poll logs a warning"


@pytest.fixture
def ranks():
    with Ranks() as ranks:
        yield ranks


@pytest.fixture
def replica_set():
    """Two replicas in the middle of a step, whose NCCL connections for small collectives are open."""
    with closing(ReplicaSet([group_on(rank) for rank in range(2)])) as replica_set:
        replica_set.gather()
        replica_set.run_on_all(
            lambda rank, replica: (replica.start_quorum(), replica.allreduce(full(rank, 0), "sum").wait())
        )
        yield replica_set


def test_allreduce_completes_only_after_earlier_kernels_in_a_peers_cuda_stream_finish(cuda, ranks):
    groups, release = ranks.warm(), block_stream(cuda, 1)
    values = [full(0, 1), full(1, 2)]
    works = [group.allreduce([each]) for group, each in zip(groups, values, strict=True)]
    assert not works[0].get_future().done()
    release.set()
    assert works[0].wait() and values[0].tolist() == [3, 3]


@pytest.mark.parametrize("size", [2, LARGE])
def test_abort_unblocks_a_collective_that_waits_to_connect_to_a_late_peer(ranks, size):
    """NCCL opens connections lazily, and does so again when the tensor size selects a new algorithm."""
    group, _ = ranks.warm() if size == LARGE else ranks.connected(2)
    trainer = ranks.start(lambda: group.allreduce([full(0, 1, size)]).wait())
    # Wait until the rank is blocked in the barrier that precedes NCCL's connection setup.
    until(group._ring._quorum.next_task)
    assert not trainer.done()
    group.abort(1)
    assert isinstance(trainer.exception(DEADLINE_S), CollectiveAborted)


def test_abort_during_the_kernel_launch_of_a_collective_raises_collective_aborted(ranks, monkeypatch):
    # Allow extra time, because a kernel launch can be slow on a loaded machine.
    monkeypatch.setattr(nccl, "LAUNCH_GRACE_S", DEADLINE_S)
    group, _ = ranks.warm()
    variable("launch_delay_ms").value, launched = 300, variable("nonblocking_collectives").value
    trainer = ranks.start(lambda: group.allreduce([full(0, 1)]).wait())
    until(lambda: variable("nonblocking_collectives").value > launched)
    group.abort(1)
    assert isinstance(trainer.exception(DEADLINE_S), CollectiveAborted)


def test_aborting_a_pending_allreduce_unblocks_the_stream_and_leaves_the_input_unchanged(ranks):
    (group, _), values = ranks.warm(), full(0, 1)
    assert group.allreduce([full(0, 1)], in_place=True).synchronize()
    work = group.allreduce([values])
    assert not torch.cuda.current_stream(0).query()
    group.abort(1)
    assert isinstance(work.get_future().exception(DEADLINE_S), CollectiveAborted)
    assert values.tolist() == [1, 1]


def test_a_slow_nccl_abort_releases_the_gil_so_that_other_python_threads_run(ranks):
    group, _ = ranks.warm()
    # The test cancels this 20 s abort delay, which it can do only if the abort releases the GIL.
    variable("abort_delay_ms").value = 20_000
    for _ in range(3):
        group.allreduce([full(0, 1)])
    time.sleep(0.02)
    group.abort(1)
    aborts = variable("aborts_in_progress")
    until(lambda: aborts.value)
    time.sleep(0.1)  # Give background threads time to call into NCCL during the abort.
    is_aborting, variable("abort_delay_ms").value = aborts.value, 0
    assert is_aborting, "this thread must run before the abort ends"


@pytest.mark.parametrize("is_first_collective", [False, True])
def test_a_collective_that_times_out_fails_and_leaves_its_input_unchanged(ranks, is_first_collective):
    if is_first_collective:
        group, _ = ranks.connected(2, timeout=timedelta(seconds=1))
    else:
        group, _ = ranks.warm()
        # Shorten the timeout only after the warm-up all-reduce, which must not time out.
        group._quorum._backend._timeout_s = 1.0
    values = full(0, 1)
    assert isinstance(group.allreduce([values]).get_future().exception(DEADLINE_S), CollectiveTimeout)
    assert values.tolist() == [1, 1]


def test_a_network_error_fails_the_first_of_several_pending_collectives_with_nccls_message(ranks):
    group, _ = ranks.warm()
    variable("link_is_down").value, variable("launch_delay_ms").value = 1, 20
    works = [group.allreduce([full(0, 1)]) for _ in range(3)]
    variable("link_error_is_reported").value = 1
    error = works[0].get_future().exception(DEADLINE_S / 2)
    assert type(error) is CollectiveError and "remote peer" in str(error)
    assert (
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1" and "TORCH_NCCL_BLOCKING_WAIT" not in os.environ
    )


def test_a_pytorch_version_without_nccl_abort_support_raises_a_usage_error(monkeypatch):
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", object)
    with pytest.raises(UsageError, match=r"2\.6"):
        ProcessGroupNCCL()


def test_two_replicas_on_one_gpu_get_a_duplicate_gpu_error_that_suggests_cuda_visible_devices(ranks):
    ranks.make = lambda timeout: group_on(0, timeout)
    groups = ranks.add(2)
    handles = [group.handle() for group in groups]

    def configure_and_allreduce(rank, group):
        group.configure(handles, rank, 1, LONG)
        group.allreduce([full(0, 1)]).wait()

    errors = str(ranks.outcomes(configure_and_allreduce, groups))
    assert re.search("Duplicate GPU|the same GPU", errors) and "CUDA_VISIBLE_DEVICES" in errors


@pytest.mark.skipif(torch.__version__ < "2.14", reason="older releases may report it in the first collective")
def test_a_replica_that_joins_on_a_gpu_already_used_by_a_peer_gets_a_usage_error(monkeypatch):
    """The error mentions ``CUDA_VISIBLE_DEVICES``. The existing replica only fails to commit that step."""
    # Delay the abort, so that both ranks get NCCL's error before either one closes the connection.
    monkeypatch.setattr("procguard.adapters.torch.groups.group.ABORT_GRACE_S", 2.0)

    def step(rank, replica):
        replica.start_quorum()
        try:
            return replica.should_commit()
        except UsageError as error:
            return str(error)

    with closing(ReplicaSet([group_on(0) for _ in range(2)])) as replica_set:
        replica_set.gather(0)
        assert step(0, replica_set.replicas[0])
        replica_set.gather()
        committed, error = replica_set.run_on_all(step)
    assert committed is False and "CUDA_VISIBLE_DEVICES" in error


def test_abort_unblocks_group_setup_that_waits_for_a_peer_to_create_its_nccl_communicator(ranks, monkeypatch):
    first, second = groups = ranks.add(2)
    created, release = threading.Event(), threading.Event()
    connect = nccl.NcclBackend.connect

    def connect_late(backend):
        if backend._config.rank:
            # Wait until rank 0 has published NCCL's unique ID. Rank 0 then blocks in NCCL.
            until(stores[1].num_keys)
            created.set()
            release.wait(DEADLINE_S)
        connect(backend)

    stores, create = {}, second._backend
    second._backend = lambda store, *others: create(stores.setdefault(1, store), *others)
    monkeypatch.setattr(nccl.NcclBackend, "connect", connect_late)
    handles = [group.handle() for group in groups]
    configuring = [ranks.start(group.configure, handles, rank, 1, LONG) for rank, group in enumerate(groups)]
    assert created.wait(DEADLINE_S)
    first.abort(1)
    assert isinstance(configuring[0].exception(DEADLINE_S), CollectiveAborted)
    release.set()


def test_a_survivor_joins_the_next_quorum_while_nccl_still_waits_for_a_dead_peer(ranks):
    dead, survivor, third = ranks.add(3)
    has_id, release = threading.Event(), threading.Event()

    def never_connect(store, *_):
        until(store.num_keys)
        has_id.set()
        release.wait(DEADLINE_S)
        raise RuntimeError("killed")

    def configure(groups, quorum_id, timeout):
        handles = [group.handle() for group in groups]
        return [
            ranks.start(group.configure, handles, groups.index(group), quorum_id, timeout) for group in groups
        ]

    dead._backend = never_connect
    first, _ = configure([survivor, dead], 1, timedelta(seconds=8))
    assert has_id.wait(DEADLINE_S)
    survivor.abort(1)
    assert isinstance(first.exception(DEADLINE_S), CollectiveAborted)
    assert not communicators._environment_lock.locked()
    for configuring in configure([survivor, third], 2, LONG):
        configuring.result(DEADLINE_S)
    release.set()
    values = [full(1, 1), full(2, 2)]  # neither GPU has its rank's number
    assert ranks.reduce([survivor, third], [[each] for each in values]) == [True, True]
    assert [each.tolist() for each in values] == [[3, 3], [3, 3]]


def test_allreduce_fails_on_both_ranks_if_they_are_at_different_training_steps(ranks):
    works = [group.allreduce([full(step, 1)], step=step) for step, group in enumerate(ranks.warm())]
    until(lambda: all(group.errored() for group in ranks.groups))
    assert any(isinstance(group.errored(), CollectiveMismatch) for group in ranks.groups)
    # A process group records its error before it fails its pending futures, so wait for the futures.
    assert all(isinstance(work.get_future().exception(DEADLINE_S), CollectiveError) for work in works)


@pytest.mark.parametrize("steps", [(0, 0), (0, 1)], ids=["same step", "different steps"])
def test_a_kernel_that_finishes_before_the_announcements_is_delivered_only_if_they_match(
    ranks, monkeypatch, steps
):
    first, second = groups = ranks.warm()
    values, finished, deliver = [full(0, 1), full(1, 2)], [], nccl.NcclBackend._deliver

    def record(backend, on_complete, problem):
        finished.append(problem)
        deliver(backend, on_complete, problem)

    monkeypatch.setattr(nccl.NcclBackend, "_deliver", record)
    with first._ring._io._using_ring, second._ring._io._using_ring:
        futures = [groups[rank].allreduce([values[rank]], step=steps[rank]).get_future() for rank in range(2)]
        until(lambda: finished == [None, None])
        assert not wait(futures, 0.2).done
    errors = [future.exception(DEADLINE_S) for future in futures]
    if steps[0] == steps[1]:
        assert errors == [None, None] and [each.tolist() for each in values] == [[3, 3], [3, 3]]
    else:
        assert all(isinstance(error, CollectiveError) for error in errors)
        assert [each.tolist() for each in values] == [[1, 1], [2, 2]]


def test_a_finished_collective_does_not_block_the_start_of_cuda_graph_capture(ranks):
    ranks.warm()

    def capture():
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda.CUDAGraph().capture_begin()

    # The emulator rejects graph capture as "not supported". Getting that error shows that ``capture_begin()``
    # did not hang waiting for the earlier collective.
    assert "not supported" in str(ranks.start(capture).exception(DEADLINE_S))


def test_an_allreduce_result_is_available_while_the_stream_waits_for_a_later_collective(replica_set):
    works = [replica.allreduce(full(rank, rank + 1)) for rank, replica in enumerate(replica_set.replicas)]
    replica_set.replicas[0].allreduce(full(0, 1), "sum", on_lost=lambda: None).synchronize()
    average = works[0].result(DEADLINE_S)
    assert not torch.cuda.current_stream(0).query()
    with torch.cuda.stream(torch.cuda.Stream(0, priority=-1)):
        assert average.tolist() == [1.5, 1.5]


def test_a_step_does_not_commit_if_a_peers_abort_silently_corrupts_the_allreduce_result(cuda, replica_set):
    release = block_stream(cuda, 1)
    works = [replica.allreduce(full(rank, 1), "sum") for rank, replica in enumerate(replica_set.replicas)]
    backend = replica_set.groups[1]._quorum._backend
    # Abort replica 1's communicator without notifying replica 0.
    aborting = threading.Thread(target=backend._abort)
    with backend._communicator_lock:
        aborting.start()
        until(lambda: variable("aborts_in_progress").value)
        release.set()
        assert works[0].result(DEADLINE_S).tolist() != [2, 2], "the result is wrong, yet no error is raised"
        assert replica_set.replicas[0].errored() is None
    replica_set.replicas[1].report_error(RuntimeError("aborted"))
    assert replica_set.replicas[0].should_commit() is False
    aborting.join()


@pytest.mark.parametrize("size", [2, LARGE])
def test_a_replica_blocked_on_a_peers_allreduce_reports_that_it_is_in_a_collective(replica_set, size):
    """A replica reports its current phase, "collective" or "compute", for hang detection.

    It reports "collective" whether the host blocks in the all-reduce call or in a later ``item()``, and
    "compute" again once the all-reduce finishes.
    """

    def train(rank):
        values = full(rank, 1, size)
        replica_set.replicas[rank].allreduce(values, "sum", on_lost=lambda: None).synchronize()
        return values[0].item()

    with ThreadPoolExecutor(1) as thread:
        early = thread.submit(train, 0)
        replica_set.memberships[0].wait_for_phase(Phase.COLLECTIVE)
        assert train(1) == early.result(DEADLINE_S) == 2
    replica_set.memberships[0].wait_for_phase(Phase.COMPUTE)


def test_a_replica_blocked_on_its_own_gpu_reports_that_it_is_computing(cuda, replica_set):
    """A replica reports its current phase, "collective" or "compute", for hang detection.

    The replica whose GPU is busy reports "compute", while the peer that waits for it reports "collective".
    """
    release = block_stream(cuda, 1)
    for rank, replica in enumerate(replica_set.replicas):
        replica.allreduce(full(rank, 1), "sum")
    with ThreadPoolExecutor(2) as threads:
        commits = [threads.submit(replica.should_commit) for replica in replica_set.replicas]
        replica_set.memberships[0].wait_for_phase(Phase.COLLECTIVE)
        time.sleep(STALL_S + 0.3)
        phase = replica_set.memberships[1].status["phase"]
        release.set()
        assert [each.result(DEADLINE_S) for each in commits] == [True, True]
    assert phase is Phase.COMPUTE


@pytest.mark.parametrize("abort_step", [False, True])
def test_ddp_backward_returns_while_the_gradient_allreduce_is_still_pending(replica_set, abort_step):
    """The gradients are then averaged when the peer runs backward, or zeroed if the step is aborted."""
    layers = [torch.nn.Linear(2, 1, bias=False, device=rank) for rank in range(2)]
    wrappers = [*map(DistributedDataParallel, replica_set.replicas, layers)]
    wrappers[0](full(0, 1)).backward()
    assert not torch.cuda.current_stream(0).query()
    if abort_step:
        replica_set.replicas[0].report_error(RuntimeError("aborted"))
        assert not replica_set.replicas[0].should_commit()
    else:
        wrappers[1](full(1, 2)).backward()
        assert replica_set.run_on_all(lambda rank, replica: replica.should_commit()) == [True, True]
    assert layers[0].weight.grad.tolist() == [[0.0 if abort_step else 1.5] * 2]


def test_gloo_process_group_sums_cuda_tensors_in_place_while_the_gpu_is_busy(cuda, ranks):
    ranks.make = ProcessGroupGloo
    groups = ranks.connected(2)
    cuda.occupy(0.1)
    values = [full(0, value) for value in (1, 2)]
    works = [group.allreduce([each], in_place=True) for group, each in zip(groups, values, strict=True)]
    assert all(work.wait() for work in works) and values[0].tolist() == values[1].tolist() == [3, 3]
