"""The NCCL backend against a stand-in. Only ``make test-gpu`` on real devices tests NCCL itself."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest

from procguard.errors import (
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    CollectiveTimeout,
    UsageError,
)
from procguard.wire.messages import Phase

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")

from procguard.adapters.torch import DistributedDataParallel, ProcessGroupGloo, ProcessGroupNCCL  # noqa: E402
from tests.adapters.ranks import DEADLINE_S, LONG, GroupRanks, until  # noqa: E402
from tests.adapters.torch.nccl_stand_in import Communicator, Cuda, CudaTensor, Fabric, Stream  # noqa: E402
from tests.replicas import World  # noqa: E402

DEVICE = 3


def full(value, size=2):
    return torch.full((size,), float(value)).as_subclass(CudaTensor)


def nccl_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("procguard-nccl")]


class Ranks(GroupRanks):
    def make(self, timeout):
        return ProcessGroupNCCL(timeout)

    def full(self, size, value):
        return full(value, size)


@pytest.fixture
def fabric(monkeypatch):
    fabric = Fabric()
    monkeypatch.setattr(Communicator, "fabric", fabric)
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", Communicator, raising=False)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch, "cuda", Cuda(Stream()))
    monkeypatch.setattr(ProcessGroupNCCL, "device_type", "cpu")
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun does
    monkeypatch.setenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", "60")
    torch.cuda.index = DEVICE
    yield fabric
    fabric.released.set()
    until(lambda: not nccl_threads())
    assert fabric.devices <= {DEVICE}, "every thread that calls NCCL selects the device first"


@pytest.fixture
def ranks(fabric):
    with Ranks() as ranks:
        yield ranks


@pytest.fixture
def world(fabric):
    with closing(World([ProcessGroupNCCL(LONG) for _ in range(2)])) as world:
        world.gather()
        for replica in world.replicas:
            replica.start_quorum()
        yield world


def test_a_collective_completes_when_its_kernel_has_run(fabric, ranks):
    values = [full(1), full(2)]
    works = [group.allreduce([each]) for group, each in zip(ranks.connected(2), values, strict=True)]
    assert not works[0].get_future().done()
    fabric.run(0)
    assert works[0].wait() and values[0].tolist() == [3, 3]


def test_abort_during_connect(fabric, ranks):
    fabric.stalls, groups = "connect", ranks.add(2)
    handles = [group.handle() for group in groups]
    configuring = [ranks.start(group.configure, handles, rank, 1, LONG) for rank, group in enumerate(groups)]
    until(lambda: len(fabric.ranks) == 2 and fabric.is_stalled.is_set())
    groups[0].abort(1)
    assert isinstance(configuring[0].exception(DEADLINE_S), CollectiveAborted)
    assert fabric.ranks[0].aborted.wait(DEADLINE_S) and not fabric.ranks[0].blocking


@pytest.mark.parametrize("stalls", ["initialization", "first collective"])
def test_abort_frees_a_thread_that_is_launching(fabric, ranks, stalls):
    fabric.stalls, (group, _) = stalls, ranks.connected(2)
    trainer = ranks.start(lambda: group.allreduce([full(1)]).wait())
    assert fabric.is_stalled.wait(DEADLINE_S)
    group.abort(1)
    assert isinstance(trainer.exception(DEADLINE_S / 2), CollectiveAborted)
    fabric.released.set()
    assert fabric.ranks[0].aborted.wait(DEADLINE_S)


def test_abort_just_before_a_launch_leaves_no_thread(fabric, ranks, monkeypatch):
    group, allreduce = ranks.connected(2)[0], fabric.ranks[0].allreduce

    def abort_first(tensors, options):
        group.abort(1)
        assert fabric.ranks[0].aborted.wait(DEADLINE_S)
        return allreduce(tensors, options)

    monkeypatch.setattr(fabric.ranks[0], "allreduce", abort_first)
    assert isinstance(group.allreduce([full(1)]).get_future().exception(DEADLINE_S), CollectiveAborted)
    ranks.close()
    until(lambda: not nccl_threads())


@pytest.mark.parametrize("stalls", [None, "first collective"])
def test_a_timeout_aborts_the_communicator(fabric, ranks, stalls):
    fabric.stalls, (group, _), values = stalls, ranks.connected(2, timeout=timedelta(seconds=0.05)), full(1)
    assert isinstance(group.allreduce([values]).get_future().exception(DEADLINE_S), CollectiveTimeout)
    assert fabric.ranks[0].aborted.wait(DEADLINE_S) and values.tolist() == [1, 1]


def test_a_network_error_fails_the_collective_and_not_the_process(fabric, ranks):
    work = ranks.connected(2)[0].allreduce([full(1)])
    fabric.break_network(0, RuntimeError("NCCL error\nLast error:\nConnection closed by remote peer"))
    with pytest.raises(CollectiveError, match="remote peer"):
        work.wait()
    assert not fabric.process_killed
    assert Communicator(None, 2, 3, Communicator.Options()).has_watchdog, "the user's groups stay protected"
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1"


def test_connect_errors_keep_nccls_reason(fabric, ranks):
    fabric.connect_error = RuntimeError("NCCL error\nncclInvalidUsage\nLast error:\nDuplicate GPU detected")
    groups = ranks.add(2)
    handles = [group.handle() for group in groups]
    errors = ranks.outcomes(lambda rank, group: group.configure(handles, rank, 1, LONG), groups)
    assert "Duplicate GPU" in str(errors)


def test_torch_without_abort_is_rejected(fabric, monkeypatch):
    monkeypatch.delattr(Communicator, "abort")
    with pytest.raises(UsageError, match=r"2\.6"):
        ProcessGroupNCCL()


def test_an_average_is_delivered_while_the_training_stream_waits_for_a_later_collective(fabric, world):
    losses = [full(1), full(2)]
    works = [replica.allreduce(loss) for replica, loss in zip(world.replicas, losses, strict=True)]
    world.replicas[0].allreduce(full(1), "sum", on_lost=lambda: None).synchronize()
    fabric.run(0)
    assert works[0].result(DEADLINE_S / 2).tolist() == [1.5, 1.5]
    assert torch.cuda.default.kernels and not torch.cuda.default.synchronized_by
    results = world.groups[0]._quorum._backend._results
    assert results.synchronized_by == ["procguard-nccl"] * 2, "after the copy, and after the division"


def test_a_finished_kernel_does_not_commit_if_a_peer_aborted(fabric, world):
    works = [replica.allreduce(full(1)) for replica in world.replicas]
    fabric.skip(0)
    assert works[0].result(DEADLINE_S).tolist() == [0.5, 0.5], "wrong, and without any error"
    with ThreadPoolExecutor(1) as thread:
        commits = thread.submit(world.replicas[0].should_commit)
        world.memberships[0].wait_until_shown(Phase.COLLECTIVE)
        world.replicas[1].report_error(RuntimeError("aborted"))
        assert commits.result(DEADLINE_S) is False


def test_collectives_of_different_steps_abort(fabric, ranks):
    works = [group.allreduce([full(1)], step=step) for step, group in enumerate(ranks.connected(2))]
    assert all(isinstance(work.get_future().exception(DEADLINE_S), CollectiveMismatch) for work in works)


@pytest.mark.parametrize("aborts", [False, True])
def test_backward_does_not_block_the_host(fabric, world, aborts):
    layers = [torch.nn.Linear(1, 1, bias=False) for _ in range(2)]
    wrappers = [*map(DistributedDataParallel, world.replicas, layers)]
    for rank, wrapper in enumerate(wrappers):
        wrapper(torch.full((1,), rank + 1.0)).backward()
    assert torch.cuda.default.kernels and not any(k.finished.is_set() for k in torch.cuda.default.kernels)
    if aborts:
        world.replicas[0].report_error(RuntimeError("aborted"))
        assert not world.replicas[0].should_commit()
    fabric.run(0)
    if not aborts:
        assert world.all_do(lambda rank, replica: replica.should_commit()) == [True, True]
    assert layers[0].weight.grad.item() == (0.0 if aborts else 1.5)


def test_gloo_reduces_cuda_tensors_through_host_copies(fabric, ranks):
    class OnDevice(CudaTensor):
        device = torch.device("cuda", DEVICE)

    ranks.make = ProcessGroupGloo
    values = [full(value).as_subclass(OnDevice) for value in (1, 2)]
    works = [g.allreduce([each], in_place=True) for g, each in zip(ranks.connected(2), values, strict=True)]
    assert all(work.wait() for work in works) and values[0].tolist() == [3, 3]
    assert len(torch.cuda.default.synchronized_by) == 2, "each result was copied back to the device"
