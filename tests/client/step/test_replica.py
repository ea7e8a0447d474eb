"""``Replica``, the Manager's implementation of a training step, with a fake lighthouse and process group.

A step runs from ``start_quorum()`` to ``should_commit()``, and a failed step is not committed. To heal is to
load the state of an up-to-date peer. An async quorum forms in the background during the forward pass, and a
sync quorum forms inside ``start_quorum()``. A contributor is a replica whose gradients count in the
all-reduce.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import numpy as np
import pytest

from procguard.client.healing.stream import encode
from procguard.client.step.machine import FAILED_LOADS_MAX
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.client.step.state_check import StateCheck
from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    CollectiveTimeout,
    LighthouseRejected,
    ProcGuardError,
    QuorumTimeout,
    ReplicaGroupLost,
    UnsupportedState,
    UsageError,
)
from procguard.system.threads import JobThread
from procguard.wire.messages import Notice, Participant, Phase, Quorum, QuorumId
from tests.client.fakes import (
    EPOCH,
    LEFT,
    STOPPED,
    FakeCheckpoints,
    FakeGroup,
    FakeMembership,
    incarnation_id,
    notice,
    participant,
    quorum,
)
from tests.harness.waiting import DEADLINE_S

SECOND = timedelta(seconds=1)
RULES = StepOptions(
    min_replica_size=1,
    use_async_quorum=True,
    world_size_mode=WorldSizeMode.DYNAMIC,
    init_sync=True,
    timeout=SECOND,
    quorum_timeout=SECOND,
    quorum_retries=0,
    max_retries=None,
)


class Harness:
    """Replica ``a`` with scripted peers. ``weights`` is its model."""

    def __init__(
        self,
        step: int = 0,
        membership: FakeMembership | None = None,
        state_check: StateCheck | None = None,
        **rules: Any,
    ) -> None:
        self.pg = FakeGroup()
        self.transport = FakeCheckpoints()
        self.membership = membership or FakeMembership()
        self.weights: Any = "own"
        self.load_error: Exception | None = None
        self.replica = Replica(
            RULES._replace(**rules),
            "a",
            "host",
            self.pg,
            self.transport,
            self._load,
            lambda: self.weights,
            self._join,
            start_worker,
            state_check,
        )
        if step:
            self.replica.load_state_dict({"step": step, "batches_committed": 2 * step, "committed_in": 1})
        self.reported: list[Notice] = []
        self.replica.on_failure(self.reported.append)

    def _join(self, observer: Any) -> Any:
        self.observer = observer
        return self.membership

    def _load(self, weights: Any) -> None:
        if self.load_error is not None:
            raise self.load_error
        self.weights = weights

    def start(self, *answers: Any, **how: Any) -> Replica:
        """Start a step and wait for its quorum. The fake lighthouse replies with ``answers``, in order."""
        self.membership.answer(*answers)
        self.replica.start_quorum(**how)
        self.replica.wait_quorum()
        return self.replica

    def hear(self, *notices: Notice) -> None:
        self.observer.on_peers_failed(EPOCH, notices)

    def serve(self, source: str, step: int, weights: Any = "theirs") -> None:
        """Make this state available from ``source``."""
        own = {"step": step, "batches_committed": 2 * step, "committed_in": 7}
        self.transport.states[f"checkpoint of {source}"] = {"procguard": own, "user": {"default": weights}}


workers: list[JobThread] = []


def start_worker(name: str) -> JobThread:
    workers.append(JobThread(name))
    return workers[-1]


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    yield
    while workers:
        workers.pop().close(0.0)


def quorum_with(number: int, *peers: Participant, own: int = 1) -> Callable[[Participant], Quorum]:
    """Return a function that builds a quorum of the requester and these peers."""
    return lambda request: quorum(number, request._replace(incarnation=incarnation_id(own)), *peers)


def peer(name: str = "b", number: int = 2, step: int = 0, committed_in: int = 0) -> Participant:
    return participant(name, number, step=step, committed_in=committed_in)


def synced_peers(*names: str, step: int = 5) -> list[Participant]:
    """Return peers with the same progress as ``Harness(step)``."""
    return [peer(name, ord(name) - ord("a") + 1, step, 1) for name in names]


def packed(number: int) -> int:
    return QuorumId(EPOCH, number).packed


@pytest.fixture
def harness() -> Harness:
    """Return a replica that has committed five steps."""
    return Harness(5)


# --- commit -------------------------------------------------------------------------------------------


def test_a_successful_allreduce_averages_the_gradient_and_the_commit_advances_the_step(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    gradient = np.array([3.0, 1.0])
    work = replica.allreduce(gradient)
    harness.pg.complete(add=1.0)
    assert work.wait()
    assert gradient.tolist() == [2.0, 1.0], "averaged over two"
    assert replica.should_commit()
    assert replica.current_step() == 6
    assert replica.batches_committed() == 12
    assert replica.state_dict() == {"step": 6, "batches_committed": 12, "committed_in": packed(1)}
    assert replica.errored() is None
    assert harness.membership.status["step"] == 6


def test_a_step_without_collectives_commits(harness: Harness) -> None:
    assert harness.start(quorum_with(1)).should_commit()


def test_should_commit_waits_for_pending_collectives(harness: Harness) -> None:
    harness.pg.blocks_in_wait = True
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(2))
    threading.Thread(target=harness.pg.complete).start()
    assert replica.should_commit()


def test_a_collective_timeout_fails_the_step_and_aborts_the_quorum(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(2))
    assert not replica.should_commit(timedelta(milliseconds=1))
    assert isinstance(replica.errored(), CollectiveTimeout)
    assert harness.pg.aborted == [packed(1)]


def test_no_step_commits_below_min_replica_size() -> None:
    harness = Harness(5, min_replica_size=2)
    assert not harness.start(quorum_with(1)).should_commit()
    assert harness.start(quorum_with(2, *synced_peers("b"))).should_commit()


def test_quorum_requests_carry_the_count_of_consecutive_failed_steps_which_a_commit_resets(
    harness: Harness,
) -> None:
    for _ in range(2):
        replica = harness.start(quorum_with(1, *synced_peers("b")))
        replica.report_error(ValueError("bad batch"))
        assert not replica.should_commit()
    harness.start(quorum_with(2)).should_commit()
    harness.start(quorum_with(3))
    assert [asked.commit_failures for asked in harness.membership.asked] == [0, 1, 2, 0]
    assert [asked.step for asked in harness.membership.asked] == [5, 5, 5, 6]


def test_more_consecutive_failed_steps_than_max_retries_raises_with_the_last_error() -> None:
    harness = Harness(5, max_retries=1)
    harness.start(quorum_with(1)).report_error(ValueError("bad batch"))
    assert not harness.replica.should_commit()
    harness.start(quorum_with(2)).report_error(ValueError("bad batch"))
    with pytest.raises(ProcGuardError, match=r"2 steps in a row .* max_retries=1 .* error was: bad batch"):
        harness.replica.should_commit()
    assert harness.start(quorum_with(3)).should_commit(), "the caller may continue after the error"


def test_is_in_step_is_true_only_during_a_step_and_steps_begun_counts_started_steps(harness: Harness) -> None:
    assert (harness.replica.is_in_step(), harness.replica.steps_begun()) == (False, 0)
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    assert (replica.is_in_step(), replica.steps_begun()) == (True, 1)
    replica.should_commit()
    assert (replica.is_in_step(), replica.steps_begun()) == (False, 1)


def test_a_step_abandoned_without_should_commit_counts_as_failed_and_aborts_its_quorum(
    harness: Harness,
) -> None:
    """The training loop abandons the step by calling ``start_quorum()`` again."""
    replica = harness.start(quorum_with(1, *synced_peers("b", step=3)))
    assert harness.transport.is_serving
    harness.start(quorum_with(2))
    assert not harness.transport.is_serving, "the state may change from now on"
    assert [asked.commit_failures for asked in harness.membership.asked] == [0, 1]
    assert harness.pg.aborted == [packed(1)], "peers may be waiting in that quorum"
    assert replica.should_commit()


def test_a_replica_stops_serving_its_state_to_healing_peers_when_should_commit_returns(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b", step=3)))
    assert harness.transport.is_serving
    replica.should_commit()
    assert not harness.transport.is_serving


# --- errors -------------------------------------------------------------------------------------------


def test_a_failed_collective_fails_the_step_without_raising_or_changing_buffers(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    gradient = np.array([3.0])
    work = replica.allreduce(gradient)
    harness.pg.works[0].fail(CollectiveError("connection reset", packed(1)))
    assert work.wait()
    assert gradient.tolist() == [3.0]
    assert harness.pg.aborted == [packed(1)], "waiting peers are unblocked"
    assert replica.allreduce(gradient).wait(), "later collectives of the step are skipped"
    assert len(harness.pg.works) == 1
    assert not replica.should_commit()


def test_a_collective_error_raised_when_launching_an_allreduce_fails_the_step_without_propagating(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))

    def failing_allreduce(buffers: Any, op: str) -> None:
        raise CollectiveError("not connected", packed(1))

    monkeypatch.setattr(harness.pg, "allreduce", failing_allreduce)
    assert replica.allreduce(np.ones(1)).wait()
    assert not replica.should_commit()


def test_a_runtime_error_raised_when_launching_an_allreduce_fails_the_step_without_propagating(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_error(buffers: Any, op: str) -> None:
        raise RuntimeError("backend error")

    replica = harness.start(quorum_with(1, *synced_peers("b")))
    monkeypatch.setattr(harness.pg, "allreduce", raise_error)
    assert replica.allreduce(np.ones(1)).wait()
    assert harness.pg.aborted == [packed(1)], "waiting peers are unblocked"
    assert not replica.should_commit()


def test_an_allreduce_of_an_unsupported_dtype_raises_usage_error_and_fails_the_step(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_allreduce(buffers: Any, op: str) -> None:
        raise UsageError("int8 cannot be reduced")

    replica = harness.start(quorum_with(1, *synced_peers("b")))
    monkeypatch.setattr(harness.pg, "allreduce", failing_allreduce)
    with pytest.raises(UsageError, match="int8"):
        replica.allreduce(np.ones(1, np.int8))
    assert harness.pg.aborted == [packed(1)]
    assert not replica.should_commit()


@pytest.mark.parametrize("is_writable", [True, False], ids=["writable", "read-only"])
def test_a_healing_replicas_allreduce_fails_the_step_without_raising_only_if_the_buffer_is_read_only(
    harness: Harness, is_writable: bool
) -> None:
    """A healing replica must zero its buffers in place, which is impossible for a read-only array."""
    harness.serve("b", 8)
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)))
    gradient = np.ones(1)
    gradient.flags.writeable = is_writable
    work = replica.allreduce(gradient)
    assert len(harness.pg.works) == int(is_writable)
    harness.pg.complete()
    assert work.wait()
    assert replica.should_commit() is is_writable


@pytest.mark.parametrize("timeout", [5, timedelta(0), timedelta(-1)])
def test_a_timeout_that_is_not_a_positive_timedelta_raises_and_the_step_can_still_commit(
    harness: Harness, timeout: Any
) -> None:
    with pytest.raises(UsageError, match=r"timeout is .*timedelta"):
        harness.replica.start_quorum(timeout=timeout)
    replica = harness.start(quorum_with(1))
    for call in (replica.should_commit, lambda timeout: replica.wrap_future(Future(), 0, timeout)):
        with pytest.raises(UsageError, match=r"timeout is .*timedelta"):
            call(timeout)
    assert replica.should_commit()


def test_an_error_from_an_earlier_quorum_does_not_fail_the_current_step(harness: Harness) -> None:
    harness.start(quorum_with(1, *synced_peers("b"))).should_commit()
    replica = harness.start(quorum_with(2, *synced_peers("c")))
    replica.report_error(CollectiveError("from the previous step", packed(1)))
    assert replica.errored() is None
    assert replica.should_commit()


def test_an_error_from_the_previous_quorum_is_ignored_while_the_process_group_is_reconfigured(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    late = replica.allreduce(np.ones(1))

    def abort_previous_quorum(quorum_id: int) -> None:
        harness.pg.abort(packed(1))
        replica.report_error(CollectiveAborted("quorum 1 ended", packed(1)))

    harness.pg.at_configure = abort_previous_quorum
    harness.start(quorum_with(2, *synced_peers("c")))
    assert late.get_future().done()
    assert replica.errored() is None
    assert replica.should_commit()


def test_a_late_backend_error_from_an_earlier_steps_collective_does_not_fail_the_current_step(
    harness: Harness,
) -> None:
    """A backend error has no quorum ID, so it is attributed to the step that launched the collective."""
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(1))
    harness.start(quorum_with(1, *synced_peers("b")))
    harness.pg.works[0].fail(RuntimeError("NCCL"))
    assert replica.errored() is None


def test_report_error_from_another_thread_unblocks_a_wait_for_a_collective_and_fails_the_step(
    harness: Harness,
) -> None:
    harness.pg.blocks_in_wait = True
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    work = replica.allreduce(np.ones(1))
    reporter = threading.Thread(target=lambda: replica.report_error(ValueError("from the data loader")))
    reporter.start()
    assert work.wait()
    reporter.join()
    assert str(replica.errored()) == "from the data loader", "the first error is kept"
    assert not replica.should_commit()


def test_an_error_before_the_quorum_forms_fails_the_step_and_aborts_the_quorum(harness: Harness) -> None:
    replica = harness.replica
    replica.start_quorum()
    replica.report_error(ValueError("in the forward pass"))
    harness.membership.answer(quorum_with(1, *synced_peers("b")))
    assert replica.allreduce(np.ones(1)).wait()
    assert harness.pg.works == []
    assert not replica.should_commit()
    assert harness.pg.aborted == [packed(1)]


def test_an_error_reported_outside_a_step_is_ignored(harness: Harness) -> None:
    harness.replica.report_error(ValueError("early"))
    replica = harness.start(quorum_with(1))
    assert replica.should_commit()
    replica.report_error(ValueError("late"))
    assert replica.errored() is None
    assert harness.start(quorum_with(1)).should_commit()


def test_wrap_future_turns_an_exception_or_cancellation_into_a_default_value_and_fails_the_step(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1))
    good, bad, cancelled = Future[int](), Future[int](), Future[int]()
    wrapped = [replica.wrap_future(future, -1) for future in (good, bad, cancelled)]
    good.set_result(3)
    bad.set_exception(ValueError("lost"))
    cancelled.cancel()
    cancelled.set_running_or_notify_cancel()
    assert [future.result(0) for future in wrapped] == [3, -1, -1]
    assert str(replica.errored()) == "lost"
    assert not replica.should_commit()


def test_should_commit_waits_for_a_future_passed_to_wrap_future_and_returns_false_if_it_fails(
    harness: Harness,
) -> None:
    replica, future = harness.start(quorum_with(1)), Future[int]()
    replica.wrap_future(future, -1)
    threading.Thread(target=future.set_exception, args=(ValueError("lost"),)).start()
    assert not replica.should_commit()
    assert str(replica.errored()) == "lost"


def test_a_future_passed_to_wrap_future_that_times_out_returns_its_default_and_fails_the_step(
    harness: Harness,
) -> None:
    replica, future = harness.start(quorum_with(1)), Future[int]()
    wrapped = replica.wrap_future(future, -1, timedelta(milliseconds=1))
    assert wrapped.result() == -1
    assert "no result after 0.001 s" in str(replica.errored())
    assert not replica.should_commit()


def test_a_late_error_from_a_future_wrapped_in_an_earlier_step_does_not_fail_the_current_step(
    harness: Harness,
) -> None:
    future = Future[int]()
    wrapped = harness.start(quorum_with(1)).wrap_future(future, -1, timedelta(milliseconds=1))
    assert not harness.replica.should_commit()
    replica = harness.start(quorum_with(1))
    future.set_exception(ValueError("late"))
    assert wrapped.result(0) == -1
    assert replica.should_commit()


def test_allreduce_and_should_commit_raise_usage_error_outside_a_step(harness: Harness) -> None:
    replica = harness.replica
    for call in (replica.wait_quorum, replica.should_commit, lambda: replica.allreduce([])):
        with pytest.raises(UsageError, match="call start_quorum first"):
            call()
    harness.start(quorum_with(1)).should_commit()
    for call in (replica.should_commit, lambda: replica.allreduce([])):
        with pytest.raises(UsageError, match="start_quorum"):
            call()
    assert replica.num_participants() == 1, "queries still work"


# --- failures of peers --------------------------------------------------------------------------------


def test_a_peer_failure_after_the_last_collective_does_not_fail_the_step(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    work = replica.allreduce(np.ones(1))
    harness.pg.complete()
    harness.hear(notice("b", 2))
    assert work.wait()
    assert harness.pg.aborted == [packed(1)]
    assert replica.should_commit()


def test_a_peer_failure_aborts_a_pending_collective_and_fails_the_step(harness: Harness) -> None:
    harness.pg.blocks_in_wait = True
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    work = replica.allreduce(np.ones(1))
    threading.Thread(target=lambda: harness.hear(notice("b", 2))).start()
    assert work.wait()
    assert isinstance(replica.errored(), CollectiveAborted)
    assert not replica.should_commit()
    assert harness.start(quorum_with(2)).should_commit()


def test_a_collective_launched_after_a_peer_failure_has_aborted_the_quorum_fails_the_step(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    harness.hear(notice("b", 2))
    assert replica.errored() is None
    assert replica.allreduce(np.ones(1)).wait()
    assert not replica.should_commit()


@pytest.mark.parametrize(("peer_exit_step", "aborted"), [(4, True), (5, True), (6, False)])
def test_a_graceful_peer_exit_aborts_the_step_after_a_grace_period_unless_the_peer_finished_it(
    harness: Harness, peer_exit_step: int, aborted: bool
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(1))
    harness.hear(notice("b", 2, LEFT, step=peer_exit_step))
    assert harness.pg.aborted == []
    assert [delay for delay, _ in harness.membership.later] == ([0.3] if aborted else [])
    for _, call in harness.membership.later:
        call()
    assert bool(harness.pg.aborted) is aborted
    harness.pg.complete()
    assert replica.should_commit() is not aborted


def test_a_graceful_peer_exit_does_not_fail_a_step_that_finishes_within_the_grace_period(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(1))
    harness.hear(notice("b", 2, LEFT, step=5))
    harness.pg.complete()
    assert replica.should_commit()
    harness.start(quorum_with(2))
    for _, call in harness.membership.later:
        call()
    assert harness.pg.aborted == []


def test_a_quorum_with_a_failed_member_is_replaced_before_use_and_the_step_still_commits(
    harness: Harness,
) -> None:
    harness.hear(notice("b", 2))
    replica = harness.start(quorum_with(1, *synced_peers("b", "c")), quorum_with(2, *synced_peers("c")))
    assert [quorum_id for _, _, quorum_id in harness.pg.configured] == [packed(2)]
    assert replica.num_participants() == 2
    assert replica.should_commit(), "no step is lost"


def test_a_quorum_is_replaced_if_a_members_failure_notification_arrives_before_the_quorum_does(
    harness: Harness,
) -> None:
    def answer(request: Participant) -> Quorum:
        harness.hear(notice("b", 2))  # the failure notification overtakes the lighthouse's reply
        return quorum(1, request, *synced_peers("b"))

    assert harness.start(answer, quorum_with(2)).should_commit()
    assert [quorum_id for _, _, quorum_id in harness.pg.configured] == [packed(2)]


def test_duplicate_notifications_call_each_failure_callback_once_even_if_a_callback_raises(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    def failing_callback(notice: Notice) -> None:
        raise ValueError("user error")

    harness.replica.on_failure(failing_callback)
    harness.start(quorum_with(1, *synced_peers("b")))
    for _ in range(2):
        harness.hear(notice("b", 2), notice("c", 3, LEFT))
    assert harness.reported == harness.replica.failures() == [notice("b", 2), notice("c", 3, LEFT)]
    assert caplog.text.count("ValueError: user error") == 2


def test_an_eviction_by_the_lighthouse_fails_the_step_and_the_replica_heals_in_the_next_one(
    harness: Harness,
) -> None:
    harness.pg.blocks_in_wait = True
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    work = replica.allreduce(np.ones(1))
    threading.Thread(target=lambda: harness.observer.on_evicted(EPOCH, incarnation_id(1), STOPPED)).start()
    assert work.wait()
    assert not replica.should_commit()
    harness.serve("b", 8)
    harness.start(quorum_with(2, *synced_peers("b", step=8), own=9))
    assert replica.should_commit(), "it heals and continues"
    assert harness.weights == "theirs"
    assert harness.reported == []
    # A late duplicate of the eviction must not abort the new quorum
    harness.observer.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    assert harness.pg.aborted == [packed(1)]


def test_the_step_fails_if_a_newer_quorum_forms_without_this_replica(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.allreduce(np.ones(1))
    harness.observer.excluded(QuorumId(EPOCH, 2))
    assert not replica.should_commit()


# --- no quorum ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [QuorumTimeout("no quorum"), LighthouseRejected("id in use")])
def test_a_quorum_request_error_is_raised_by_wait_quorum_allreduce_and_should_commit(
    harness: Harness, error: Exception
) -> None:
    """The error does not persist into the next step."""
    replica = harness.replica
    harness.membership.answer(error)
    replica.start_quorum()
    for call in (replica.wait_quorum, lambda: replica.allreduce(np.ones(1)), replica.should_commit):
        with pytest.raises(type(error)):
            call()
    assert harness.start(quorum_with(1)).should_commit()


def test_the_timeout_and_shrink_only_arguments_of_start_quorum_apply_only_to_that_step(
    harness: Harness,
) -> None:
    harness.start(quorum_with(1), timeout=timedelta(seconds=7))
    harness.start(quorum_with(1), shrink_only=True)
    assert harness.membership.timeouts_s == [7.0, 1.0]
    assert [asked.shrink_only for asked in harness.membership.asked] == [False, True]


def test_with_sync_quorums_start_quorum_itself_raises_a_quorum_timeout() -> None:
    harness = Harness(5, use_async_quorum=False)
    harness.membership.answer(QuorumTimeout("no quorum"))
    with pytest.raises(QuorumTimeout):
        harness.replica.start_quorum()
    harness.membership.answer(quorum_with(1))
    harness.replica.start_quorum()
    assert harness.replica.should_commit()


def test_a_replica_reports_its_quorum_members_and_whether_it_receives_failure_notifications(
    harness: Harness,
) -> None:
    """Notifications are received only if they are enabled and the lighthouse is reachable."""
    replica, membership = harness.replica, harness.membership
    assert replica.members() == ()
    harness.start(quorum_with(1, *synced_peers("b", "c", step=5)))
    assert [each.replica_id for each in replica.members()] == ["a", "b", "c"]
    assert not replica.receives_peer_failures()
    membership.can_reuse_quorum = True
    assert replica.receives_peer_failures()
    membership.is_lighthouse_unreachable = True
    assert not replica.receives_peer_failures()


def test_the_list_of_quorum_members_puts_healing_replicas_last(harness: Harness) -> None:
    """The first member writes checkpoints, so it must not be a replica whose heal could still fail."""
    harness.start(quorum_with(1, peer("A", 9, step=3), *synced_peers("b")))
    assert [each.replica_id for each in harness.replica.members()] == ["a", "b", "A"]


# --- healing ------------------------------------------------------------------------------------------


def test_with_async_quorums_a_healing_replica_contributes_zeros_and_loads_the_state_at_commit(
    harness: Harness,
) -> None:
    harness.serve("b", 8)
    replica = harness.start(quorum_with(1, *synced_peers("b", "c", step=8)))
    assert (replica.current_step(), replica.state_dict()["step"]) == (8, 5)
    assert replica.participating_rank() is None
    assert replica.batch_number() is None
    assert not replica.is_participating()
    assert replica.num_participants() == 2
    gradient = np.array([5.0])
    replica.allreduce(gradient)
    assert harness.pg.works[0].buffers[0].tolist() == [0.0]
    harness.pg.complete(add=8.0)
    assert gradient.tolist() == [4.0], "averaged over the contributors"
    assert harness.weights == "own"
    assert replica.should_commit()
    assert harness.weights == "theirs"
    assert replica.current_step() == 9, "it committed the same step as its peers"
    assert replica.batches_committed() == 18


def test_a_lagging_peer_that_joins_in_a_mid_step_quorum_change_is_sent_the_state_in_the_next_step(
    harness: Harness,
) -> None:
    harness.membership.can_reuse_quorum = True
    replica = harness.start(lambda request: quorum_with(1, *synced_peers("b"))(request)._replace(formation=1))
    replica.allreduce(np.ones(1))
    harness.pg.complete()
    assert replica.should_commit()
    replica.start_quorum()
    harness.membership.answer(quorum_with(2, *synced_peers("c", step=0)))
    harness.hear(notice("b", 2))
    assert replica.num_participants() == 1
    assert not harness.transport.sent
    assert replica.should_commit()
    harness.membership.answer(quorum_with(3, *synced_peers("c", step=0)))
    replica.start_quorum()
    replica.wait_quorum()
    assert harness.transport.sent


def test_after_a_failed_step_a_lagging_replica_loads_a_peers_state_before_start_quorum_returns(
    harness: Harness,
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)))
    replica.report_error(ValueError("the loss is NaN"))
    assert not replica.should_commit()
    assert harness.weights == "own"
    harness.membership.answer(quorum_with(2, *synced_peers("b", step=9)))
    harness.serve("b", 9)
    replica.start_quorum()
    assert harness.weights == "theirs"


def test_the_users_state_dict_function_is_not_called_in_steps_in_which_no_replica_heals(
    harness: Harness,
) -> None:
    reads = []
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    replica.register_state_dict_fn("counted", print, lambda: reads.append(replica.steps_begun()))
    for number in range(2, 10):
        if number % 2:
            replica.report_error(ValueError("this batch is skipped"))
        assert replica.should_commit() is not bool(number % 2)
        harness.membership.answer(
            lambda request, n=number: quorum_with(n, peer("b", 2, request.step, request.committed_in))(
                request
            )
        )
        replica.start_quorum()
    assert reads == []


def test_with_sync_quorums_a_healing_replica_loads_the_state_first_and_contributes_its_gradients() -> None:
    harness = Harness(5, use_async_quorum=False)
    harness.serve("b", 8)
    replica = harness.start(quorum_with(1, *synced_peers("b", "c", step=8)))
    assert harness.weights == "theirs"
    assert replica.current_step() == 8
    assert replica.participating_rank() == 0
    assert replica.batch_number() == 16, "it continues at its peers' data position"
    assert replica.num_participants() == 3
    gradient = np.array([5.0])
    replica.allreduce(gradient)
    assert gradient.tolist() == [5.0]
    harness.pg.complete()
    assert replica.should_commit()


def test_with_sync_quorums_a_replica_that_failed_to_heal_aborts_the_allreduce() -> None:
    """Its peers count it as a contributor, so sending zeros would distort their average."""
    harness = Harness(5, use_async_quorum=False)
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)))
    replica.allreduce(np.array([5.0]))
    assert not harness.pg.works and len(harness.pg.aborted) == 1, "peers would divide one gradient by two"
    assert not replica.should_commit()


def test_a_replica_that_cannot_fetch_a_peers_state_sends_zeros_and_does_not_commit_or_abort(
    harness: Harness,
) -> None:
    """Its peers can therefore finish the step, and the replica heals in the next one."""
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)))
    gradient = np.array([5.0])
    replica.allreduce(gradient)
    assert replica.batch_number() is None
    assert harness.pg.works[0].buffers[0].tolist() == [0.0], "it sends zeros, so that peers do not wait"
    harness.pg.complete()
    assert not replica.should_commit()
    assert harness.pg.aborted == []
    assert replica.current_step() == 5
    harness.serve("b", 9)
    assert harness.start(quorum_with(2, *synced_peers("b", step=9))).should_commit()


def test_a_healing_replica_whose_load_raises_does_not_commit_and_heals_again_in_the_next_step(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.serve("b", 8)
    harness.load_error = RuntimeError("out of memory")
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)))
    replica.allreduce(np.ones(1))
    harness.pg.complete()
    assert not replica.should_commit()
    assert harness.pg.aborted == []
    assert "out of memory" in caplog.text
    harness.load_error = None
    harness.start(quorum_with(2, *synced_peers("b", step=8)))
    asked = harness.membership.asked[-1]
    assert (asked.step, asked.committed_in, asked.commit_failures) == (0, 0, 1), "it counts as untrained"
    assert replica.should_commit()
    assert replica.current_step() == 9


def test_repeated_failures_to_load_a_peers_state_raise_checkpoint_error(harness: Harness) -> None:
    harness.serve("b", 8)
    harness.load_error = KeyError("layer.9.weight")
    for number in range(1, FAILED_LOADS_MAX):
        assert not harness.start(quorum_with(number, *synced_peers("b", step=8))).should_commit()
    with pytest.raises(CheckpointError, match="could not be loaded: KeyError"):
        harness.start(quorum_with(FAILED_LOADS_MAX, *synced_peers("b", step=8))).should_commit()


def test_an_up_to_date_replica_sends_its_weights_and_step_counters_to_a_lagging_peer(
    harness: Harness,
) -> None:
    harness.start(quorum_with(1, *synced_peers("b", step=3)))
    own = {"step": 5, "batches_committed": 10, "committed_in": 1}
    assert harness.transport.sent == [({"procguard": own, "user": {"default": "own"}}, [1], 5)]


def test_at_step_0_only_the_first_replica_contributes_and_the_others_load_its_state() -> None:
    replica = Harness().start(quorum_with(1, peer("b")))
    assert replica.participating_rank() == 0, "this replica is the source"
    assert replica.num_participants() == 1
    assert replica.should_commit()
    other = Harness()
    other.serve("0", 0)
    replica = other.start(quorum_with(1, peer("0")))
    assert replica.participating_rank() is None
    assert replica.should_commit()
    assert other.weights == "theirs"
    assert replica.current_step() == 1


def test_replicas_that_receive_the_initial_state_at_step_0_count_toward_min_replica_size() -> None:
    harness = Harness(min_replica_size=2)
    assert harness.start(quorum_with(1, peer("b"))).should_commit()
    alone = Harness(min_replica_size=2)
    assert not alone.start(quorum_with(1)).should_commit()


def test_with_init_sync_false_no_state_is_sent_at_step_0_and_all_replicas_contribute() -> None:
    harness = Harness(init_sync=False)
    replica = harness.start(quorum_with(1, peer("b")))
    assert replica.num_participants() == 2
    assert harness.transport.sent == []
    assert replica.should_commit()


@pytest.mark.parametrize("use_async_quorum", [True, False])
def test_with_allow_heal_false_a_lagging_replica_does_not_commit_but_its_up_to_date_peer_does(
    use_async_quorum: bool,
) -> None:
    harness = Harness(5, use_async_quorum=use_async_quorum)
    harness.serve("b", 8)
    replica = harness.start(quorum_with(1, *synced_peers("b", step=8)), allow_heal=False)
    assert (replica.num_participants(), replica.participating_rank()) == (1, None)
    assert not replica.should_commit()
    assert harness.weights == "own"
    peer = Harness(8, use_async_quorum=use_async_quorum)
    replica = peer.start(quorum_with(1, *synced_peers("0", step=5), own=1), allow_heal=False)
    assert (replica.num_participants(), replica.participating_rank()) == (1, 0), "it is the only contributor"
    assert replica.should_commit()


# --- contributors -------------------------------------------------------------------------------------


def test_replicas_beyond_the_fixed_world_size_are_spares_that_contribute_zeros_but_still_commit() -> None:
    harness = Harness(5, min_replica_size=2, world_size_mode=WorldSizeMode.FIXED_WITH_SPARES)
    replica = harness.start(quorum_with(1, *synced_peers("b", "c")))
    assert replica.num_participants() == 2
    assert replica.participating_rank() == 0
    spare = Harness(5, min_replica_size=2, world_size_mode=WorldSizeMode.FIXED_WITH_SPARES)
    replica = spare.start(quorum_with(1, peer("0", 2, 5, 1), peer("1", 3, 5, 1)))
    assert replica.participating_rank() is None
    gradient = np.array([5.0])
    replica.allreduce(gradient)
    spare.pg.complete(add=6.0)
    assert gradient.tolist() == [3.0], "the spare sends zeros, and the sum is divided by two"
    assert replica.should_commit(), "the spare commits with its peers"


@pytest.mark.parametrize(
    ("use_async_quorum", "expected_contributors", "rank"),
    [(True, 2, None), (False, 2, 0)],
    ids=["async", "sync"],
)
def test_with_a_fixed_world_size_a_spare_replaces_a_healing_replica_only_with_async_quorums(
    use_async_quorum: bool, expected_contributors: int, rank: int | None
) -> None:
    """A spare is a replica beyond the fixed world size.

    With sync quorums, the healing replica loads the state first and contributes its own gradients.
    """
    rules = {"min_replica_size": 2, "world_size_mode": WorldSizeMode.FIXED_WITH_SPARES}
    harness = Harness(5, use_async_quorum=use_async_quorum, **rules)
    harness.serve("b", 8)
    harness.serve("c", 8)
    replica = harness.start(quorum_with(1, *synced_peers("b", "c", "d", step=8)))
    assert (replica.num_participants(), replica.participating_rank()) == (expected_contributors, rank)
    gradient = np.array([4.0])
    replica.allreduce(gradient)
    harness.pg.complete(add=6.0)
    assert gradient.tolist() == [3.0 if rank is None else 5.0], "averaged over the two"
    assert replica.should_commit()
    assert replica.batches_committed() == 2 * 8 + 2


def test_with_a_fixed_world_size_a_step_does_not_commit_if_a_heal_leaves_too_few_contributors() -> None:
    rules = {"min_replica_size": 2, "world_size_mode": WorldSizeMode.FIXED_WITH_SPARES}
    harness = Harness(8, **rules)
    replica = harness.start(quorum_with(1, *synced_peers("b", step=5)))
    assert replica.num_participants() == 1
    assert not replica.should_commit(), "one heals, and the other alone is not enough"


def test_there_are_no_participants_before_the_first_quorum(harness: Harness) -> None:
    replica = harness.replica
    assert (replica.num_participants(), replica.participating_rank(), replica.is_participating()) == (
        0,
        None,
        False,
    )


def test_allreduce_sums_a_list_of_buffers_in_one_collective_without_averaging(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    first, second = np.array([1.0]), np.array([2.0])
    work = replica.allreduce([first, second], op="sum")
    harness.pg.complete(add=1.0)
    assert work.get_future().result(0) == [first, second]
    assert (first.tolist(), second.tolist()) == ([2.0], [3.0])
    assert [work.op for work in harness.pg.works] == ["sum"]


def test_allreduce_averages_integer_buffers_and_rounds_down(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    counts = np.array([3, 4])
    work = replica.allreduce(counts)
    harness.pg.complete(add=12)
    assert work.wait()
    assert counts.tolist() == [7, 8], "the sums are 15 and 16"
    assert replica.should_commit()


# --- state of the Manager itself ----------------------------------------------------------------------


def test_state_dict_round_trips_the_step_counters_and_a_torchft_state_dict_also_loads(
    harness: Harness,
) -> None:
    harness.start(quorum_with(1)).should_commit()
    other = Harness()
    other.replica.load_state_dict(harness.replica.state_dict())
    assert other.replica.state_dict() == harness.replica.state_dict()
    assert other.membership.status["step"] == 6
    other.replica.load_state_dict({"step": 3, "batches_committed": 4})
    assert other.replica.state_dict()["committed_in"] == 0, "torchft's state dict lacks this key"


@pytest.mark.parametrize(
    "state",
    [{}, {"step": 1}, {"step": "x", "batches_committed": 0}, {"step": -1, "batches_committed": 0}, None],
)
def test_load_state_dict_rejects_an_invalid_state(harness: Harness, state: Any) -> None:
    with pytest.raises(UsageError, match="not a state dict of a Manager"):
        harness.replica.load_state_dict(state)
    assert harness.replica.current_step() == 5


# --- progress and phase reports for hang detection ----------------------------------------------------


def test_a_replica_reports_its_phase_as_collective_while_it_waits_for_an_allreduce(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    work = replica.allreduce(np.ones(1))
    harness.membership.phases.clear()
    work.wait()  # the fake collective times out immediately
    assert harness.membership.phases == [Phase.COLLECTIVE, Phase.COMPUTE]


def test_a_replica_reports_its_phase_as_heal_while_it_loads_a_peers_state(harness: Harness) -> None:
    seen: list[Phase] = []
    harness.serve("b", 8)
    harness.start(quorum_with(1, *synced_peers("b", step=8)))
    harness.replica.set_state_dict_fns(lambda state: seen.append(harness.membership.status["phase"]), dict)
    assert harness.replica.should_commit()
    assert seen == [Phase.HEAL]


def test_a_replica_reports_its_phase_as_quorum_while_start_quorum_awaits_the_previous_request(
    harness: Harness,
) -> None:
    """``start_quorum()`` is called a second time before the first quorum request has been answered."""
    harness.replica.start_quorum()
    harness.membership.wait_until_asked(1)
    thread = threading.Thread(target=harness.replica.start_quorum)
    thread.start()
    harness.membership.wait_for_phase(Phase.QUORUM)
    harness.membership.answer(quorum_with(1), quorum_with(2))
    thread.join(DEADLINE_S)
    assert harness.replica.should_commit()


def test_report_progress_increments_the_progress_counter(harness: Harness) -> None:
    before = harness.membership.status["progress"]
    harness.replica.report_progress()
    assert harness.membership.status["progress"] == before + 1


def test_the_reported_phase_stays_paused_inside_pause_progress_even_if_a_step_starts(
    harness: Harness,
) -> None:
    with harness.replica.pause_progress("checkpoint"):
        harness.start(quorum_with(1))
        assert harness.membership.status["phase"] is Phase.PAUSED, "a step does not end the pause"
    assert harness.membership.status["phase"] is Phase.COMPUTE


# --- shutdown -----------------------------------------------------------------------------------------


def test_shutdown_reports_the_final_step_and_closes_the_process_group_and_transport(harness: Harness) -> None:
    harness.start(quorum_with(1)).should_commit()
    harness.replica.shutdown()
    assert harness.membership.left_at == 6
    assert harness.pg.is_shut_down
    assert harness.transport.is_shut_down
    harness.membership.left_at = None
    harness.replica.shutdown()
    assert harness.membership.left_at is None, "a second shutdown does nothing"
    for call in (harness.replica.start_quorum, harness.replica.wait_quorum, harness.replica.should_commit):
        with pytest.raises(UsageError, match="shut down"):
            call()


def test_shutdown_makes_a_wait_quorum_call_in_another_thread_raise(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.membership.wait_until_asked(1)
    errors: list[Exception] = []

    def wait() -> None:
        try:
            harness.replica.wait_quorum()
        except UsageError as error:
            errors.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    harness.replica.shutdown()
    waiting.join(DEADLINE_S)
    assert "shut down" in str(errors[0])


def test_shutdown_unblocks_a_process_group_that_is_connecting(harness: Harness) -> None:
    connecting, freed = threading.Event(), threading.Event()

    def connect(quorum_id: int) -> None:
        connecting.set()
        assert freed.wait(DEADLINE_S)

    harness.pg.at_configure = connect
    harness.pg.shutdown = lambda: (
        setattr(harness.pg, "is_shut_down", True),
        harness.pg.abort(packed(1)),
        freed.set(),
    )  # type: ignore[assignment]
    harness.membership.answer(quorum_with(1, *synced_peers("b")))
    harness.replica.start_quorum()
    assert connecting.wait(DEADLINE_S)
    harness.replica.shutdown()
    assert freed.is_set()
    assert not harness.replica._quorum_thread._thread.is_alive()


# --- a forked child -----------------------------------------------------------------------------------


def test_in_a_forked_child_step_methods_raise_and_error_reports_and_shutdown_do_nothing(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    status = dict(harness.membership.status)
    monkeypatch.setattr("os.getpid", lambda: replica._pid + 1)
    replica.report_error(ValueError("the child's own"))
    replica.report_progress()
    with replica.pause_progress("in the child"):
        pass
    replica.shutdown()
    assert replica.errored() is None
    assert harness.membership.status == status
    assert harness.membership.left_at is None
    assert replica.current_step() == 5
    for call in (replica.start_quorum, replica.should_commit, lambda: replica.allreduce([])):
        with pytest.raises(UsageError, match="a forked child, such as a data loader, cannot use it"):
            call()


# --- concurrency --------------------------------------------------------------------------------------


def test_concurrent_aborts_completions_and_errors_do_not_deadlock() -> None:
    """The training loop continues while other threads abort, complete collectives and report errors."""
    harness = Harness(5)
    harness.pg.blocks_in_wait = True
    replica, steps = harness.replica, 60
    begun = [threading.Semaphore(0) for _ in range(3)]

    def inject_fault_every_step(fault: Callable[[int], None], step_started: threading.Semaphore) -> None:
        for number in range(1, steps + 1):
            assert step_started.acquire(timeout=DEADLINE_S)
            fault(number)

    faults: list[Callable[[int], None]] = [
        lambda number: harness.hear(notice("b", number + 1)),
        lambda number: harness.pg.complete(),
        lambda number: replica.report_error(ValueError("mine")),
    ]
    injectors = [
        threading.Thread(target=inject_fault_every_step, args=pair)
        for pair in zip(faults, begun, strict=True)
    ]
    for injector in injectors:
        injector.start()
    for number in range(1, steps + 1):
        harness.membership.answer(
            quorum_with(2 * number, peer("b", number + 1, 5, 1)), quorum_with(2 * number + 1)
        )
        replica.start_quorum()
        for step_started in begun:
            step_started.release()
        replica.allreduce(np.ones(1)).wait(timedelta(seconds=DEADLINE_S))
        replica.should_commit()
        harness.membership._answers.clear()
    for injector in injectors:
        injector.join(DEADLINE_S)
        assert not injector.is_alive()
    assert len(harness.reported) == steps


def test_a_failure_notification_during_a_quorum_request_does_not_abort_the_new_step(harness: Harness) -> None:
    replica = harness.start(quorum_with(1, *synced_peers("b")))
    assert replica.should_commit()
    replica.start_quorum()
    harness.membership.wait_until_asked(2)
    harness.hear(notice("b", 2))
    assert not harness.transport.is_aborted and harness.pg.aborted == []
    harness.membership.answer(quorum_with(2))
    assert replica.should_commit()


def test_an_error_while_allreduce_waits_for_the_quorum_skips_it_and_leaves_the_buffer_unchanged(
    harness: Harness,
) -> None:
    """The replica is healing, so it would otherwise have zeroed the buffer."""
    replica = harness.replica

    def report_error_then_form_quorum(request: Participant) -> Quorum:
        asked.wait(DEADLINE_S)
        replica.report_error(ValueError("in another thread"))
        return quorum_with(1, peer(step=8))(request)

    asked, buffer = threading.Event(), np.ones(2)
    harness.membership.answer(report_error_then_form_quorum)
    replica.start_quorum()
    update, harness.membership.update_status = (
        harness.membership.update_status,
        lambda **fields: (update(**fields), asked.set()),
    )
    assert replica.allreduce(buffer).wait()
    assert buffer.tolist() == [1.0, 1.0] and harness.pg.works == []


# --- multi-rank replica groups ------------------------------------------------------------------------


def grouped(answer: Callable[[Participant], Quorum]) -> Callable[[Participant], Quorum]:
    """Wrap ``answer`` so that each member of its quorum has two ranks."""

    def build_quorum(request: Participant) -> Quorum:
        plain = answer(request)
        return plain._replace(participants=tuple([p._replace(ranks=p.ranks * 2) for p in plain.participants]))

    return build_quorum


@pytest.fixture
def rank_1_harness() -> Harness:
    """Return rank 1 of a two-rank replica that has committed five steps."""
    return Harness(5, membership=FakeMembership(group_rank=1, group_world_size=2))


@pytest.mark.parametrize("other_rank_votes_no", [False, True])
def test_a_multi_rank_replica_commits_a_step_only_if_all_its_ranks_vote_yes(
    rank_1_harness: Harness, other_rank_votes_no: bool
) -> None:
    rank_1_harness.membership.outvoted = other_rank_votes_no
    replica = rank_1_harness.start(grouped(quorum_with(1, *synced_peers("b"))))
    assert replica.should_commit() is not other_rank_votes_no
    assert rank_1_harness.membership.votes == [(1, True)]
    assert replica.current_step() == 5 + (not other_rank_votes_no)


def test_the_timeout_for_the_commit_vote_among_ranks_is_twice_the_collective_timeout(
    rank_1_harness: Harness,
) -> None:
    """Another rank might not vote until its collective times out, so the vote must wait longer."""
    for timeout, limit_s in ((None, 2.0), (SECOND / 10, 2.0), (3 * SECOND, 6.0)):
        rank_1_harness.start(grouped(quorum_with(1, *synced_peers("b"))))
        rank_1_harness.replica.should_commit(timeout)
        assert rank_1_harness.membership.vote_timeout_s == limit_s


def test_a_rank_whose_step_failed_votes_against_the_commit(rank_1_harness: Harness) -> None:
    replica = rank_1_harness.start(grouped(quorum_with(1, *synced_peers("b"))))
    replica.report_error(RuntimeError("no"))
    assert not replica.should_commit()
    assert rank_1_harness.membership.votes == [(1, False)]


def test_step_methods_raise_replica_group_lost_after_the_replica_group_has_failed(
    rank_1_harness: Harness,
) -> None:
    replica = rank_1_harness.start(grouped(quorum_with(1, *synced_peers("b"))))
    rank_1_harness.membership.group_error = ReplicaGroupLost("replica group a has failed")
    for use in (replica.should_commit, replica.start_quorum, lambda: replica.allreduce(np.zeros(1))):
        with pytest.raises(ReplicaGroupLost, match="replica group a has failed"):
            use()
    replica.shutdown()
    assert rank_1_harness.membership.left_at == 5


def test_an_unserializable_state_raises_at_the_second_step_even_though_no_peer_is_healing() -> None:
    harness = Harness()
    harness.transport.check = encode
    harness.weights = {"since": timedelta(1)}
    assert harness.start(quorum_with(1)).should_commit()
    with pytest.raises(UnsupportedState, match=r"state\['user'\]\['default'\]\['since'\]"):
        harness.replica.start_quorum()
