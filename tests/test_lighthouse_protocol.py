"""The protocol between the lighthouse and its trainers, on a simulated network with a simulated clock.

- A listener is a trainer's monitor process. It sends heartbeats to the lighthouse, reports the trainer's
  exit, and forwards notifications about failed peers to the trainer.
- An incarnation is the ID that a replica receives when it joins. A replica that rejoins after an eviction
  receives a new one.
- A departure is a graceful exit, as opposed to a failure.
"""

from __future__ import annotations

import random

import pytest

from procguard.client.step.heal_plan import recovery_plan
from procguard.wire.listener_messages import UncaughtError
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Incarnation,
    Notice,
    NoticeBatch,
    Phase,
    QuorumFormed,
    Reason,
    Rejection,
    StopScope,
)
from procguard.wire.snapshot_messages import MemberState
from tests.client.fakes import EPOCH, KILLED, SETTINGS
from tests.harness.seeds import seeds
from tests.virtual_cluster import Trainer, VirtualCluster

pytestmark = pytest.mark.slow

NAMES = ("a", "b", "c")


@pytest.fixture
def empty_cluster() -> VirtualCluster:
    """Return a cluster with no trainers."""
    return VirtualCluster()


@pytest.fixture
def cluster() -> VirtualCluster:
    """Return a cluster with three trainers in a quorum."""
    cluster = VirtualCluster()
    cluster.add(*NAMES)
    cluster.quorum(*NAMES)
    return cluster


def only_notification(cluster: VirtualCluster, replica_id: str, *survivors: str) -> Notice:
    """Assert that each survivor received exactly one notification, about ``replica_id``, and return it."""
    notifications = [cluster[name].notifications for name in survivors]
    assert notifications == [notifications[0]] * len(notifications)
    (notice,) = notifications[0]
    assert notice.replica_id == replica_id
    return notice


# --- Normal operation ---


@pytest.mark.core
def test_trainers_join_form_a_quorum_and_send_heartbeats(cluster: VirtualCluster) -> None:
    assert [cluster.member(name).state for name in NAMES] == [MemberState.ALIVE] * 3
    assert all(trainer.listener and trainer.listener.is_ready for trainer in cluster.trainers.values())
    cluster.advance(30.0)
    cluster.assert_no_failures()
    assert max(cluster.member(name).ranks[0].beat_age_s for name in NAMES) <= 0.1
    assert all(trainer.wire.reconnects == 0 for trainer in cluster.trainers.values())


def test_a_withdrawn_quorum_request_does_not_count_toward_min_replicas() -> None:
    cluster = VirtualCluster(min_replicas=2)
    cluster.add("a", "b")
    cluster["a"].ask()
    cluster.settle()
    cluster["a"]._perform(cluster["a"].requests.withdraw(StopScope.GROUP, cluster.clock()))
    cluster["b"].ask()
    cluster.advance(1.0)
    assert cluster["b"].installed is None
    cluster["a"].ask()
    cluster.await_quorum("a", "b")


def test_the_quorum_id_stays_the_same_across_steps_while_the_members_do_not_change(
    cluster: VirtualCluster,
) -> None:
    first = cluster["a"].installed
    for _ in range(5):
        for name in NAMES:
            cluster[name].commit()
        formed = cluster.quorum(*NAMES)
        assert first is not None
        assert formed.quorum_id == first.quorum_id
    assert {p.step for p in formed.participants} == {5}
    cluster.advance(0.1)
    assert cluster.member("a").step == 5


def test_a_new_replica_does_not_delay_the_quorum_and_is_included_once_it_requests_one(
    cluster: VirtualCluster,
) -> None:
    cluster.add("d")
    cluster.quorum(*NAMES)
    cluster["d"].ask()
    cluster.advance(0.1)
    assert cluster["d"].installed is None, "it joins at its peers' next step"
    cluster.quorum(*NAMES, among=(*NAMES, "d"))


def test_no_quorum_forms_until_min_replicas_have_requested_one() -> None:
    cluster = VirtualCluster(min_replicas=2)
    cluster.add("a")
    cluster["a"].ask()
    cluster.advance(5.0)
    assert cluster["a"].requests.waiting is not None
    assert cluster["a"].requests.waiting.reason is Reason.TOO_FEW_REPLICAS
    cluster.add("b")
    cluster["b"].ask()
    cluster.await_quorum("a", "b")


def test_a_replica_that_requests_a_quorum_too_late_is_left_out_but_joins_the_next_one(
    cluster: VirtualCluster,
) -> None:
    """After the join timeout, its peers form a quorum without it, and its collective is aborted."""
    cluster["a"].ask()
    cluster["b"].ask()
    cluster.advance(SETTINGS.join_timeout_s - 1)
    assert cluster["c"].pg.aborted == []
    cluster.await_quorum("a", "b")
    assert len(cluster["c"].pg.aborted) == 1, "its collective is aborted, because its peers have moved on"
    cluster["c"].ask()
    cluster.settle()
    cluster.quorum("a", "b", among=NAMES)
    cluster.assert_no_failures()


def test_with_proactive_recovery_disabled_a_trainer_is_not_notified_of_a_peer_crash(
    empty_cluster: VirtualCluster,
) -> None:
    """The lighthouse still detects the crash, and the survivor's listener stays connected."""
    empty_cluster.add("a", "b", proactive=False)
    empty_cluster.quorum("a", "b")
    empty_cluster["b"].crash()
    empty_cluster.advance(30.0)
    assert empty_cluster.member("b").state is MemberState.FAILED
    assert empty_cluster["a"].notifications == []
    assert empty_cluster["a"].listener is not None
    assert empty_cluster["a"].listener.wire.reconnects == 0
    empty_cluster.quorum("a")


# --- Trainer exits ---


def test_a_crash_is_reported_immediately_and_the_survivors_continue(cluster: VirtualCluster) -> None:
    before = cluster["a"].installed
    assert before is not None
    cluster["c"].crash()
    cluster.settle()
    assert only_notification(cluster, "c", "a", "b").cause == KILLED
    assert cluster["a"].pg.aborted == cluster["b"].pg.aborted == [before.quorum_id.packed]
    del cluster.trainers["c"]
    assert cluster.quorum("a", "b").quorum_id > before.quorum_id


def test_a_failure_notification_includes_the_uncaught_exception(cluster: VirtualCluster) -> None:
    listener = cluster["c"].listener
    assert listener is not None
    listener.send(UncaughtError("ValueError: no such shape"))
    cluster["c"].crash(Cause(CauseKind.PROCESS_EXIT, exit_code=1))
    cluster.settle()
    assert (
        str(only_notification(cluster, "c", "a", "b").cause)
        == "exited with code 1 (ValueError: no such shape)"
    )


def test_a_host_failure_is_reported_to_peers_only_after_the_disconnect_grace_period(
    cluster: VirtualCluster,
) -> None:
    """The trainer and its listener die together, so the lighthouse sees only their connections close."""
    cluster["c"].lose_host()
    cluster.advance(0.29)
    assert cluster["a"].notifications == []
    cluster.advance(0.1)
    assert only_notification(cluster, "c", "a", "b").cause.kind is CauseKind.CONNECTION_LOST


def test_a_trainer_whose_heartbeats_are_dropped_is_reported_after_the_heartbeat_timeout(
    cluster: VirtualCluster,
) -> None:
    listener = cluster["c"].listener
    assert listener is not None
    listener.wire.is_blackholed = True
    cluster.advance(1.2)
    assert only_notification(cluster, "c", "a", "b").cause.kind is CauseKind.HEARTBEAT_TIMEOUT


def test_a_crash_unblocks_peers_that_wait_for_a_quorum(cluster: VirtualCluster) -> None:
    cluster["a"].ask()
    cluster["b"].ask()
    cluster.advance(1.0)
    cluster["c"].crash()
    cluster.settle()
    cluster.await_quorum("a", "b")


def test_a_trainer_discards_a_late_quorum_reply_that_includes_a_peer_known_to_have_crashed(
    cluster: VirtualCluster,
) -> None:
    """The crash notification arrives before the reply. The survivors then form a new quorum."""
    cluster["a"].wire.dropped_types = (QuorumFormed,)
    for name in NAMES:
        cluster[name].ask()
    cluster.settle()
    cluster["c"].crash()
    cluster.settle()
    cluster["a"].wire.dropped_types = ()
    del cluster.trainers["c"]
    assert cluster["a"].notifications == cluster["b"].notifications != []
    cluster["b"].ask()
    cluster.await_quorum("a", "b")
    assert cluster["a"].pg.aborted == [], "the outdated quorum was never installed"


def test_a_replacement_reuses_the_replica_id_with_a_new_incarnation(cluster: VirtualCluster) -> None:
    cluster["c"].crash()
    cluster.settle()
    cluster.add("c")
    cluster.quorum(*NAMES)
    assert cluster["c"].incarnation > cluster["a"].incarnation
    cluster.advance(5.0)
    only_notification(cluster, "c", "a", "b")


def test_a_second_trainer_with_the_same_replica_id_is_rejected_until_the_first_one_crashes(
    cluster: VirtualCluster,
) -> None:
    holder = cluster["c"]
    twin = Trainer(cluster, "c")
    cluster.trainers["twin"] = twin
    twin.join()
    cluster.advance(1.0)
    assert twin.requests.rejection is not None
    assert twin.requests.rejection.reason is Rejection.ID_IN_USE
    holder.crash()
    cluster.advance(1.0)
    assert twin.requests.done
    assert twin.incarnation > holder.incarnation


def test_a_departure_is_reported_and_does_not_block_the_next_quorum(cluster: VirtualCluster) -> None:
    for name in NAMES:
        cluster[name].commit()
    cluster["c"].leave()
    cluster.settle()
    notice = only_notification(cluster, "c", "a", "b")
    assert notice.left
    assert notice.step == 1
    cluster.quorum("a", "b")
    cluster.advance(5.0)
    assert cluster["a"].pg.aborted == [], "the next quorum formed within the grace period"


def test_exit_code_0_counts_as_a_departure(cluster: VirtualCluster) -> None:
    cluster["c"].crash(Cause(CauseKind.PROCESS_EXIT, exit_code=0))
    cluster.settle()
    assert only_notification(cluster, "c", "a", "b").left


def test_a_departure_after_finishing_the_step_aborts_no_collective(cluster: VirtualCluster) -> None:
    cluster["c"].commit()
    cluster["c"].leave()
    cluster.advance(1.0)
    assert only_notification(cluster, "c", "a", "b").step == 1
    assert cluster["a"].pg.aborted == []


def test_a_departure_mid_step_aborts_the_collective_of_a_peer_only_after_a_grace_period(
    cluster: VirtualCluster,
) -> None:
    cluster["c"].leave()
    cluster.advance(0.29)
    assert cluster["a"].pg.aborted == []
    cluster.advance(0.1)
    assert len(cluster["a"].pg.aborted) == 1


# --- Suspended trainers ---


def test_a_suspended_trainer_is_evicted_and_rejoins_when_resumed(cluster: VirtualCluster) -> None:
    first = cluster["c"].incarnation
    cluster["c"].suspend()
    cluster.advance(1.3)
    assert only_notification(cluster, "c", "a", "b").cause.kind is CauseKind.STOPPED
    assert len(cluster["c"].pg.aborted) == 1, "its own collective is aborted too"
    cluster.quorum("a", "b")
    cluster["c"].resume()
    cluster.advance(1.0)
    assert cluster.member("c").state is MemberState.FAILED, "heartbeats must not revive it"
    cluster["c"].ask()
    cluster.settle()
    cluster.quorum("a", "b", among=NAMES)
    assert cluster["c"].incarnation > first
    assert cluster["c"].notifications == []
    cluster.advance(5.0)
    cluster.quorum(*NAMES)


def test_a_briefly_suspended_trainer_is_not_evicted(cluster: VirtualCluster) -> None:
    cluster["c"].suspend()
    cluster.advance(0.8)
    cluster["c"].resume()
    cluster.advance(5.0)
    cluster.assert_no_failures()
    cluster.quorum(*NAMES)


def test_an_evicted_trainer_rejoins_with_a_new_incarnation_after_a_lighthouse_restart(
    cluster: VirtualCluster,
) -> None:
    """The restarted lighthouse must not reuse the old incarnation, which no longer sends heartbeats."""
    first = cluster["c"].incarnation
    cluster["c"].suspend()
    cluster.advance(1.3)
    cluster.quorum("a", "b")
    cluster.restart_lighthouse()
    cluster.advance(0.5)
    cluster["c"].resume()
    cluster["c"].ask()
    cluster.settle()
    cluster.quorum("a", "b", among=NAMES)
    assert cluster["c"].incarnation > first
    cluster.advance(5.0)
    assert cluster.member("c").state is MemberState.ALIVE


# --- Progress timeouts ---

PROGRESS_TIMEOUT_S = 3.0


def with_progress_timeout(*names: str) -> VirtualCluster:
    """Return a cluster with these trainers in a quorum, each with a progress timeout."""
    cluster = VirtualCluster()
    cluster.add(*names, progress_timeout_s=PROGRESS_TIMEOUT_S)
    cluster.quorum(*names)
    for name in names:
        cluster[name].enter_phase(Phase.COMPUTE)
    cluster.advance(0.1)
    return cluster


@pytest.mark.parametrize("holds_gil", [False, True], ids=["spins", "holds the GIL"])
@pytest.mark.parametrize("names", [("a", "b"), NAMES], ids=["two replicas", "three replicas"])
def test_a_trainer_that_makes_no_progress_is_evicted_after_the_timeout_and_can_rejoin(
    names: tuple[str, ...], holds_gil: bool
) -> None:
    cluster = with_progress_timeout(*names)
    *survivors, victim = names
    stalled = cluster[victim]
    first = stalled.incarnation
    stalled.is_running = not holds_gil
    for name in survivors:
        cluster[name].enter_phase(Phase.COLLECTIVE)
    cluster.advance(PROGRESS_TIMEOUT_S - 0.2)
    cluster.assert_no_failures()
    cluster.advance(0.4)
    cause = only_notification(cluster, victim, *survivors).cause
    assert (cause.kind, cause.text) == (CauseKind.STALLED, "none for 3 s in compute")
    assert [len(cluster[name].pg.aborted) for name in names] == [1] * len(names), "the victim aborts too"
    cluster.quorum(*survivors)
    for _ in range(3):
        for name in survivors:
            cluster[name].enter_phase(Phase.COMPUTE)
            cluster[name].commit()
        cluster.advance(PROGRESS_TIMEOUT_S - 0.5)
        cluster.quorum(*survivors)
    assert cluster.member(victim).state is MemberState.FAILED, "heartbeats must not revive it"

    stalled.is_running = True
    stalled.enter_phase(Phase.COMPUTE)
    stalled.ask()
    cluster.settle()
    formed = cluster.quorum(*survivors, among=names)
    assert stalled.incarnation > first
    assert recovery_plan(formed, victim, 0, init_sync=True).is_behind
    for name in names:
        cluster[name].enter_phase(Phase.COMPUTE)
    cluster.advance(PROGRESS_TIMEOUT_S - 0.2)
    only_notification(cluster, victim, *survivors)
    assert stalled.notifications == []


def test_a_trainer_that_waits_for_peers_or_is_paused_is_not_evicted_for_lack_of_progress() -> None:
    """The progress timeout does not apply in a collective, healing, a quorum request or an explicit pause.

    It applies again once the paused trainer resumes computing.
    """
    cluster = with_progress_timeout(*NAMES)
    cluster.add("d", progress_timeout_s=PROGRESS_TIMEOUT_S)
    for name, phase in zip(NAMES, (Phase.COLLECTIVE, Phase.HEAL, Phase.PAUSED), strict=True):
        cluster[name].enter_phase(phase)
    cluster["d"].enter_phase(Phase.QUORUM)
    cluster["d"].ask()
    cluster.advance(SETTINGS.join_timeout_s - 5)
    cluster.assert_no_failures()
    cluster["c"].enter_phase(Phase.COMPUTE)
    cluster.advance(PROGRESS_TIMEOUT_S + 0.2)
    only_notification(cluster, "c", "a", "b", "d")


def test_progress_reports_keep_a_long_step_from_timing_out() -> None:
    cluster = with_progress_timeout("a", "b")
    cluster["a"].enter_phase(Phase.COLLECTIVE)
    for _ in range(20):
        cluster.advance(PROGRESS_TIMEOUT_S - 0.2)
        cluster["b"].enter_phase(Phase.COMPUTE)
    cluster.assert_no_failures()


def test_a_stalled_trainer_is_evicted_one_full_progress_timeout_after_a_lighthouse_restart() -> None:
    cluster = with_progress_timeout(*NAMES)
    cluster["a"].enter_phase(Phase.COLLECTIVE)
    cluster["b"].enter_phase(Phase.COLLECTIVE)
    cluster.advance(PROGRESS_TIMEOUT_S - 0.5)
    cluster.restart_lighthouse()
    cluster.advance(PROGRESS_TIMEOUT_S - 0.2)
    cluster.assert_no_failures()
    cluster.advance(0.5)
    assert only_notification(cluster, "c", "a", "b").cause.kind is CauseKind.STALLED
    cluster.quorum("a", "b")


def test_no_trainer_is_evicted_for_lack_of_progress_while_the_lighthouse_itself_hangs() -> None:
    cluster = with_progress_timeout(*NAMES)
    cluster.hang_lighthouse(2 * PROGRESS_TIMEOUT_S)
    for name in NAMES:
        cluster[name].enter_phase(Phase.COMPUTE)
    cluster.advance(PROGRESS_TIMEOUT_S - 0.2)
    cluster.assert_no_failures()


# --- Multiple jobs ---


def test_a_crash_in_one_job_does_not_affect_another_job_with_the_same_replica_ids(
    cluster: VirtualCluster,
) -> None:
    """The two jobs share a lighthouse, and one job ID is a prefix of the other."""
    theirs = ("train2:a", "train2:b")
    cluster.add(*theirs, min_replicas=2)
    cluster.quorum(*theirs)
    ours = cluster.quorum(*NAMES)
    assert {ours.job_id, cluster.await_quorum(*theirs).job_id} == {"train", "train2"}

    cluster["train2:b"].crash()
    cluster.advance(5.0)
    cluster.trainers.pop("train2:b")
    assert only_notification(cluster, "b", "train2:a").incarnation > cluster["b"].incarnation
    assert [cluster[name].notifications for name in NAMES] == [[], [], []]
    assert (cluster.job("train").seq, cluster.job("train2").seq) == (0, 1)
    assert [m.state for m in cluster.job("train2").members] == [MemberState.ALIVE, MemberState.FAILED]
    assert [m.state for m in cluster.job("train").members] == [MemberState.ALIVE] * 3

    cluster["train2:a"].ask()
    cluster.advance(5.0)
    waiting = cluster["train2:a"].requests.waiting
    assert waiting is not None
    assert waiting.reason is Reason.TOO_FEW_REPLICAS, "each job has its own min_replicas"
    assert cluster.quorum(*NAMES).quorum_id == ours.quorum_id

    cluster["a"].crash()
    cluster.settle()
    cluster.trainers.pop("a")
    only_notification(cluster, "a", "b", "c")
    assert len(cluster["train2:a"].notifications) == 1
    assert len(cluster["train2:a"].pg.aborted) == 1, "only the crash in its own job aborted it"
    cluster.quorum("b", "c")


def test_two_jobs_keep_separate_quorums_and_notifications_after_a_lighthouse_restart(
    cluster: VirtualCluster,
) -> None:
    theirs = ("train2:a", "train2:b", "train2:c")
    cluster.add(*theirs)
    cluster.quorum(*theirs)
    incarnations = {name: trainer.incarnation for name, trainer in cluster.trainers.items()}
    cluster.restart_lighthouse()
    cluster.advance(5.0)
    assert cluster.quorum(*NAMES).quorum_id != cluster.quorum(*theirs).quorum_id
    cluster.assert_no_failures()
    assert {name: trainer.incarnation for name, trainer in cluster.trainers.items()} == incarnations
    cluster["train2:c"].crash()
    cluster.settle()
    only_notification(cluster, "c", "train2:a", "train2:b")
    assert [cluster[name].notifications for name in NAMES] == [[], [], []]


# --- Message loss ---


def test_a_lost_failure_notification_is_delivered_after_the_next_periodic_broadcast(
    cluster: VirtualCluster,
) -> None:
    """The lighthouse periodically broadcasts its latest sequence number, so a listener can detect a gap."""
    listener = cluster["a"].listener
    assert listener is not None
    listener.wire.dropped_types = (NoticeBatch,)
    cluster["c"].crash()
    cluster.settle()
    assert cluster["a"].notifications == []
    assert len(cluster["b"].notifications) == 1
    listener.wire.dropped_types = ()
    cluster.advance(0.6)
    only_notification(cluster, "c", "a", "b")


def test_a_lost_failure_notification_is_delivered_when_a_later_one_reveals_the_gap(
    cluster: VirtualCluster,
) -> None:
    cluster.add("d")
    listener = cluster["a"].listener
    assert listener is not None
    listener.wire.dropped_types = (NoticeBatch,)
    cluster["c"].crash()
    cluster.settle()
    listener.wire.dropped_types = ()
    cluster["d"].crash()
    cluster.settle()
    assert sorted(notice.replica_id for notice in cluster["a"].notifications) == ["c", "d"]
    cluster.advance(5.0)
    assert len(cluster["a"].notifications) == 2


def test_a_lost_quorum_reply_is_resent(cluster: VirtualCluster) -> None:
    cluster["a"].wire.dropped_types = (QuorumFormed,)
    for name in NAMES:
        cluster[name].ask()
    cluster.advance(0.01)
    cluster["a"].wire.dropped_types = ()
    cluster.await_quorum(*NAMES)


def test_a_quorum_reply_lost_in_a_disconnect_is_requested_again(cluster: VirtualCluster) -> None:
    cluster["b"].ask()
    cluster["c"].ask()
    cluster.settle()
    cluster["a"].ask()
    assert cluster.service is not None
    cluster.service.run_once()  # the lighthouse has now sent the quorum reply, which has not arrived yet
    cluster.network.cut(cluster["a"].wire.end)
    cluster.network.mend(cluster["a"].wire.end)
    cluster.await_quorum(*NAMES)


def test_a_trainer_reconnects_and_gets_its_quorum_if_its_connection_silently_drops_messages(
    cluster: VirtualCluster,
) -> None:
    cluster["a"].wire.is_blackholed = True
    cluster.quorum(*NAMES)
    assert cluster["a"].wire.reconnects == 1


def test_a_brief_disconnect_from_the_lighthouse_evicts_no_trainer(cluster: VirtualCluster) -> None:
    for _ in range(5):
        for wire in cluster.wires():
            cluster.network.cut(wire.end)
        cluster.advance(0.2)
        assert {cluster.member(name).state for name in NAMES} == {MemberState.SUSPECT}
        for wire in cluster.wires():
            cluster.network.mend(wire.end)
        cluster.advance(0.5)
    cluster.assert_no_failures()
    cluster.quorum(*NAMES)


@pytest.mark.parametrize("connection_index", [0, 1], ids=["trainer", "listener"])
def test_a_trainer_that_is_briefly_disconnected_during_a_peer_crash_is_still_notified(
    cluster: VirtualCluster, connection_index: int
) -> None:
    """Either the trainer's own connection to the lighthouse is interrupted, or its listener's."""
    line = list(cluster.wires())[connection_index].end
    cluster.network.cut(line)
    cluster["c"].crash()
    cluster.advance(0.2)
    cluster.network.mend(line)
    del cluster.trainers["c"]
    cluster.quorum("a", "b")
    cluster.advance(1.0)
    only_notification(cluster, "c", "a", "b")


def test_a_trainer_is_evicted_during_a_long_network_partition_and_rejoins_afterward(
    cluster: VirtualCluster,
) -> None:
    first = cluster["c"].incarnation
    assert cluster["c"].listener is not None
    ends = [cluster["c"].wire.end, cluster["c"].listener.wire.end]
    for end in ends:
        cluster.network.cut(end)
    cluster.advance(0.5)
    only_notification(cluster, "c", "a", "b")
    cluster.quorum("a", "b")
    for end in ends:
        cluster.network.mend(end)
    cluster.advance(0.5)
    assert len(cluster["c"].pg.aborted) == 1, "it has learned of its eviction"
    cluster["c"].ask()
    cluster.settle()
    cluster.quorum("a", "b", among=NAMES)
    assert cluster["c"].incarnation > first
    cluster.advance(5.0)
    assert len(cluster["a"].notifications) == 1


# --- Listener replacement ---


def test_a_trainer_keeps_its_incarnation_when_its_listener_is_replaced(cluster: VirtualCluster) -> None:
    cluster["c"].start_listener()
    cluster.advance(5.0)
    cluster.assert_no_failures()
    assert cluster.member("c").incarnation == cluster["c"].incarnation
    cluster["a"].crash()
    cluster.settle()
    assert len(cluster["c"].notifications) == 1
    cluster["c"].crash()
    cluster.settle()
    assert len(cluster["b"].notifications) == 2


def test_a_new_listener_delivers_the_notifications_that_the_old_one_missed(cluster: VirtualCluster) -> None:
    listener = cluster["b"].listener
    assert listener is not None
    listener.wire.is_blackholed = True
    cluster["c"].crash()
    cluster.settle()
    assert cluster["b"].notifications == []
    cluster["b"].start_listener()
    cluster.settle()
    only_notification(cluster, "c", "a", "b")


# --- Lighthouse restarts ---


@pytest.mark.parametrize(
    "epoch", [None, EPOCH + 500, EPOCH - 500], ids=["state", "no state", "clock went back"]
)
def test_a_lighthouse_restart_evicts_no_member_and_a_new_quorum_forms(
    cluster: VirtualCluster, epoch: int | None
) -> None:
    """The lighthouse restarts with its saved state, or without it and with a higher or lower ``epoch``.

    The epoch is a counter that identifies each start of the lighthouse.
    """
    incarnations = [cluster[name].incarnation for name in NAMES]
    before = cluster["a"].installed
    cluster.restart_lighthouse(epoch)
    cluster.advance(0.3)
    formed = cluster.quorum(*NAMES)
    assert before is not None
    assert formed.quorum_id > before.quorum_id
    assert [cluster[name].incarnation for name in NAMES] == incarnations
    cluster.advance(10.0)
    cluster.assert_no_failures()
    assert cluster.core.epoch > EPOCH
    cluster["c"].crash()
    cluster.settle()
    only_notification(cluster, "c", "a", "b")


@pytest.mark.parametrize("outage_s", [0.0, 0.2, 3.0, 30.0])
def test_pending_quorum_requests_survive_a_lighthouse_outage(
    cluster: VirtualCluster, outage_s: float
) -> None:
    cluster["a"].ask()
    cluster["b"].ask()
    cluster.advance(0.1)
    cluster.kill_lighthouse()
    cluster.advance(outage_s)
    cluster.start_lighthouse(EPOCH + 1, restarted=True)
    cluster["c"].ask()
    cluster.await_quorum(*NAMES)
    cluster.advance(5.0)
    cluster.assert_no_failures()


def test_a_crash_during_a_lighthouse_outage_is_reported_afterward(cluster: VirtualCluster) -> None:
    cluster.kill_lighthouse()
    cluster["c"].crash()
    cluster.advance(1.0)
    cluster.start_lighthouse(EPOCH + 1, restarted=True)
    cluster.advance(2.5)
    assert only_notification(cluster, "c", "a", "b").cause in (KILLED, Cause(CauseKind.LOST_IN_RESTART))
    cluster.quorum("a", "b")


def test_a_host_lost_during_a_lighthouse_outage_is_eventually_evicted(cluster: VirtualCluster) -> None:
    cluster.kill_lighthouse()
    cluster["c"].lose_host()
    cluster.advance(1.0)
    cluster.start_lighthouse(EPOCH + 1, restarted=True)
    cluster["a"].ask()
    cluster["b"].ask()
    cluster.advance(2.5)
    assert only_notification(cluster, "c", "a", "b").cause.kind is CauseKind.LOST_IN_RESTART
    cluster.await_quorum("a", "b")


def test_peers_accept_an_evicted_trainer_that_a_restarted_lighthouse_readmits(
    cluster: VirtualCluster,
) -> None:
    """The trainer is evicted during a network partition, does not learn of it, and keeps its incarnation.

    Its peers form a quorum with it again, and still abort their collective when it later crashes.
    """
    assert cluster["c"].listener is not None
    ends = [cluster["c"].wire.end, cluster["c"].listener.wire.end]
    for end in ends:
        cluster.network.cut(end)
    cluster.advance(0.5)
    only_notification(cluster, "c", "a", "b")
    cluster.restart_lighthouse()
    for end in ends:
        cluster.network.mend(end)
    cluster.advance(0.5)
    assert len(cluster["c"].incarnations) == 1
    formed = cluster.quorum(*NAMES)
    cluster["c"].crash()
    cluster.settle()
    assert cluster["a"].pg.aborted[-1] == formed.quorum_id.packed, "its later crash still aborts the quorum"


@pytest.mark.parametrize("connection_index", [0, 1], ids=["trainer", "listener"])
def test_a_quorum_forms_after_only_one_member_saw_a_lighthouse_with_a_higher_epoch(
    cluster: VirtualCluster, connection_index: int
) -> None:
    """The epoch is a counter that identifies each start of the lighthouse.

    A lighthouse with a high epoch runs briefly, and only one trainer or its listener connects to it. The next
    lighthouse starts with a lower epoch. It must increase its epoch and form a quorum of all members,
    evicting none.
    """
    for other in set(cluster.wires()) - {list(cluster.wires())[connection_index]}:
        cluster.network.cut(other.end)
    cluster.restart_lighthouse(EPOCH + 600)
    cluster["a"].ask()
    cluster.advance(0.2)
    cluster.restart_lighthouse(EPOCH - 600)
    for wire in cluster.wires():
        cluster.network.mend(wire.end)
    cluster["b"].ask()
    cluster["c"].ask()
    cluster.await_quorum(*NAMES)
    cluster.advance(5.0)
    cluster.assert_no_failures()
    assert cluster.core.epoch > EPOCH + 600
    cluster["c"].crash()
    cluster.settle()
    only_notification(cluster, "c", "a", "b")


def test_a_lighthouse_hang_evicts_no_member(cluster: VirtualCluster) -> None:
    before = cluster["a"].installed
    cluster["a"].ask()
    cluster.hang_lighthouse(5.0)
    assert cluster["a"].wire.reconnects > 0
    cluster["b"].ask()
    cluster["c"].ask()
    formed = cluster.await_quorum(*NAMES)
    assert before is not None
    assert formed.quorum_id == before.quorum_id
    cluster.advance(5.0)
    cluster.assert_no_failures()


def test_repeated_lighthouse_restarts_evict_no_member(cluster: VirtualCluster) -> None:
    for _ in range(3):
        cluster.restart_lighthouse()
        cluster.advance(0.2)
        cluster.quorum(*NAMES)
    cluster.advance(5.0)
    cluster.assert_no_failures()


# --- Random faults ---


@pytest.mark.parametrize("seed", seeds(4))
def test_random_transient_faults_cause_no_failure_notification_and_every_quorum_forms(seed: int) -> None:
    """The faults are brief disconnects, dropped messages, and restarts of listeners and of the lighthouse."""
    rng = random.Random(seed)
    cluster = VirtualCluster()
    cluster.add(*NAMES)
    # A distinct start counter for each lighthouse restart
    epochs = rng.sample(range(EPOCH - 900, EPOCH + 900), 400)
    for _ in range(12):
        for name in rng.sample(NAMES, 3):
            cluster[name].ask()
            if rng.random() < 0.5:
                disturb(cluster, rng, epochs)
            cluster.advance(rng.choice([0.0, 0.0, 0.02, 0.3]))
        cluster.await_quorum(*NAMES)
        for name in NAMES:
            cluster[name].commit()
    cluster.advance(5.0)
    cluster.assert_no_failures()


def disturb(cluster: VirtualCluster, rng: random.Random, epochs: list[int]) -> None:
    """Inject one random transient fault, which must not cause an eviction.

    Only a trainer's own connection is blackholed, because its listener's connection carries the heartbeats.
    """
    wires = list(cluster.wires())
    fault = rng.randrange(5)
    if fault == 0:
        for wire in rng.sample(wires, rng.randrange(1, len(wires))):
            cluster.network.cut(wire.end)
        cluster.advance(rng.uniform(0.0, 0.25))
        for wire in wires:
            cluster.network.mend(wire.end)
        cluster.advance(0.1)  # let one heartbeat through before the next fault
    elif fault == 1:
        wires[2 * rng.randrange(3)].is_blackholed = True
    elif fault == 2:
        cluster[rng.choice(NAMES)].start_listener()
    elif fault == 3:
        cluster.kill_lighthouse()
        cluster.advance(rng.choice([0.0, 0.1, 1.0, 5.0]))
        cluster.start_lighthouse(
            next(e for e in iter(epochs.pop, None) if e != cluster.core.epoch), restarted=True
        )
    else:
        wire = rng.choice(wires)
        wire.dropped_types = (QuorumFormed, NoticeBatch)
        cluster.advance(0.05)
        wire.dropped_types = ()


@pytest.mark.parametrize("seed", seeds(4))
def test_random_crashes_and_departures_are_each_reported_to_the_survivors_exactly_once(seed: int) -> None:
    """Trainers exit and are replaced amid transient network faults. No live trainer is reported as failed."""
    rng = random.Random(seed)
    cluster = VirtualCluster()
    cluster.add(*NAMES)
    cluster.quorum(*NAMES)
    ended: list[tuple[str, Incarnation]] = []
    for _ in range(8):
        victim = rng.choice(NAMES)
        ended.append((victim, cluster[victim].incarnation))
        end = rng.choice([Trainer.crash, Trainer.leave])
        end(cluster[victim])
        if rng.random() < 0.5:
            cluster.settle()
        if rng.random() < 0.5:
            disturb_harmlessly_for(cluster, rng, victim)
        survivors = [name for name in NAMES if name != victim]
        cluster.advance_until(
            lambda: all(ended[-1] in notified_incarnations(cluster[name]) for name in survivors)  # noqa: B023
        )
        cluster.trainers.pop(victim, None)
        cluster.quorum(*survivors)
        cluster.add(victim)
        cluster.quorum(*NAMES)
    for trainer in cluster.trainers.values():
        notifications = notified_incarnations(trainer)
        assert len(set(notifications)) == len(notifications), "each exit is reported once"
        assert set(notifications) <= set(ended), "no notification is false"
        assert len(trainer.incarnations) == 1


def notified_incarnations(trainer: Trainer) -> list[tuple[str, Incarnation]]:
    return [(notice.replica_id, notice.incarnation) for notice in trainer.notifications]


def disturb_harmlessly_for(cluster: VirtualCluster, rng: random.Random, victim: str) -> None:
    """Inject a transient fault into the victim's peers, possibly before the lighthouse learns of the exit."""
    bystanders = [name for name in cluster.trainers if name != victim]
    fault = rng.randrange(3)
    if fault == 0:
        for wire in [cluster[name].wire for name in bystanders]:
            cluster.network.cut(wire.end)
            cluster.network.mend(wire.end)
    elif fault == 1:
        cluster[rng.choice(bystanders)].start_listener()
    else:
        listener = cluster[rng.choice(bystanders)].listener
        assert listener is not None
        listener.wire.dropped_types = (NoticeBatch,)
        cluster.advance(rng.choice([0.0, 0.1]))
        listener.wire.dropped_types = ()
