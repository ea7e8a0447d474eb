"""When the launcher starts and stops replicas, and which exit code it returns, tested in virtual time.

The launcher is the ``procguard-run --replicas`` process on a node. It starts one agent (a torchrun-like
thread) for each data-parallel replica, and the agent runs that replica's workers. The lighthouse is the
server that coordinates the replicas, as in torchft. A replica is evicted when the lighthouse marks it as
failed, although its processes may still be running. The job is finished once a replica completes training.

The tests connect the launcher's state machine to the lighthouse's, without real processes. Longer
sequences are in ``tests/agent/scenarios``.
"""

from __future__ import annotations

import pytest

from procguard.agent.node.machine import AgentStatus, StartAgent, StopAgent, spare_exit_code
from procguard.lighthouse.outcome.record import DEPARTURES_SHOWN_MAX, JobRecord
from procguard.wire.messages import LeaveReason
from procguard.wire.outcome_messages import Departure, LaunchReport
from tests.agent.node.launcher import Launcher, leave_and_exit, run, start_training, two_nodes
from tests.lighthouse.outcome.launch_scenario import LaunchScenario


@pytest.fixture
def job():
    return LaunchScenario()


@pytest.fixture
def launcher(job):
    """Return a launcher whose replicas "a" and "b" have trained for 40 steps."""
    launcher = Launcher(job)
    start_training(launcher)
    return launcher


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(
    ("reason", "worker_code", "expected"),
    [
        (LeaveReason.FINISHED, 0, 0),
        (LeaveReason.FINISHED, 5, 5),
        (LeaveReason.STOPPED, 0, 143),
        (LeaveReason.JOB_STOPPED, 0, 143),
        (LeaveReason.JOB_STOPPED, 1, 143),
        (LeaveReason.FAILED, 5, 5),
    ],
)
def test_the_launcher_exits_with_143_if_the_replicas_were_stopped_and_otherwise_with_their_code(
    launcher, is_connected, reason, worker_code, expected
):
    """This holds whether or not the launcher is connected to the lighthouse."""
    launcher.is_connected = is_connected
    for group in "ab":
        leave_and_exit(launcher, group, reason, worker_code)
    run(launcher, seconds=10)
    assert launcher.exit_code == expected


def test_stopping_one_replica_gracefully_does_not_end_the_job_while_the_other_replica_restarts(job, launcher):
    job.kill("b")
    launcher.core.observe("b", AgentStatus(attempt=2))
    leave_and_exit(launcher, "a", LeaveReason.STOPPED)
    run(launcher, seconds=100)
    assert (launcher.exit_code, launcher.count(StopAgent("b")), launcher.core.forbids_restarts) == (
        None,
        0,
        False,
    )
    job.start("b", attempt=1)
    job.train("b", start=40, until=100)
    leave_and_exit(launcher, "b")
    run(launcher)
    assert launcher.exit_code == 0


@pytest.mark.parametrize("is_evicted", [True, False])
def test_a_replica_that_reached_the_last_step_is_not_stopped_after_its_peer_finishes(
    job, launcher, is_evicted
):
    """It may still be saving a checkpoint, so it is still running 200 s later, even if it was evicted."""
    if is_evicted:
        job.silence("b")
    leave_and_exit(launcher, "a")
    run(launcher, seconds=200)
    assert (launcher.exit_code, launcher.count(StopAgent("b"))) == (None, 0)


@pytest.mark.parametrize("code", [137, 1, 143, 200])
@pytest.mark.parametrize(
    ("reset_on_progress", "step", "expected_starts"), [(True, 5, 11), (True, None, 4), (False, 5, 4)]
)
def test_an_agent_that_crashes_is_restarted_up_to_the_restart_limit(
    job, code, reset_on_progress, step, expected_starts
):
    """With ``reset_on_progress``, the restart count is reset whenever the agent has reported a step."""
    launcher = Launcher(job, "a", resets_restarts=reset_on_progress)
    for _ in range(10):
        run(launcher)
        if launcher.exit_code is None:
            launcher.agent_exits("a", code, has_final_result=False, step=step)
    run(launcher)
    assert launcher.count(StartAgent("a")) == expected_starts


def test_a_restarted_lighthouse_learns_from_the_launcher_that_the_job_has_finished(job, launcher):
    job.kill("b")
    job.finish("a")
    launcher.step()
    job.restart()
    launcher.step()
    job.start("b", attempt=1)
    job.request_quorum("b")
    job.advance(3.0)
    assert job.answer("b").directive.is_late


@pytest.mark.parametrize(("finished_replica_exit_code", "expected"), [(0, [0, 0]), (5, [5, 93])])
def test_a_node_whose_replica_missed_the_end_of_training_waits_for_the_result_of_the_other_node(
    job, finished_replica_exit_code, expected
):
    """Both nodes exit with 0 if the replica that finished exits with 0. Otherwise both fail."""
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    job.kill("b")
    job.finish("a")
    nodes[1].agent_exits("b", 93)
    run(*nodes, seconds=30)
    assert nodes[1].exit_code is None
    nodes[0].agent_exits("a", finished_replica_exit_code, reason=LeaveReason.FINISHED, step=40)
    run(*nodes, seconds=2)
    assert [node.exit_code for node in nodes] == expected


def test_a_late_replica_that_finds_no_steps_left_while_it_is_being_stopped_does_not_fail_its_node(job):
    named = {"checkpoint_dir": "checkpoints", "given_launch_id": "first"}
    nodes = [Launcher(job, "ab"[rank], nodes=2, node_rank=rank, **named) for rank in range(2)]
    run(*nodes)
    job.start("a")
    job.train("a", until=40)
    leave_and_exit(nodes[0], "a")
    job.start("b")
    run(*nodes, seconds=2)
    assert nodes[1].count(StopAgent("b")) == 1
    job.finish("b")
    nodes[1].agent_exits("b", 129, reason=LeaveReason.FINISHED, step=40)
    run(*nodes, seconds=2)
    assert [node.exit_code for node in nodes] == [0, 0]


@pytest.mark.parametrize("all_nodes_relaunched", [True, False])
def test_a_node_that_starts_after_the_job_finished_trains_only_if_all_nodes_are_relaunched(
    job, all_nodes_relaunched
):
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    job.kill("b")
    run(nodes[0], seconds=20)
    leave_and_exit(nodes[0], "a")
    run(nodes[0])
    assert nodes[0].exit_code == 0
    first, late = two_nodes(job, ("second", "late"))
    run(late, seconds=10)
    assert not late.effects
    run(*([first] * all_nodes_relaunched), late, seconds=60)
    job.start("b", launch="late")
    assert job.request("b").directive.is_late is not all_nodes_relaunched


def test_replacing_one_node_after_the_job_finished_does_not_rerun_the_job(job):
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    job.finish("a")
    job.finish("b")
    run(*nodes)
    _, replacement = two_nodes(job, ("first", "late"))
    run(nodes[0], replacement)
    job.start("b", launch="late", attempt=1)
    assert job.request("b").directive.is_late


def test_a_finished_node_waits_out_a_lighthouse_outage_to_report_that_the_job_finished(job):
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    nodes[0].is_connected = False
    leave_and_exit(nodes[0], "a")
    run(nodes[0], seconds=100)
    assert nodes[0].exit_code is None
    nodes[0].is_connected = True
    run(nodes[0])
    assert (nodes[0].exit_code, job.outcome.is_final) == (0, True)


def test_a_replica_that_restarted_from_step_0_is_stopped_when_its_evicted_peer_finishes_the_job(
    job, launcher
):
    job.silence("a")
    job.kill("b")
    job.start("b", attempt=1)
    job.request_quorum("b")
    run(launcher, seconds=70)
    assert job.outcome.lost_steps == 40
    job.finish("a")
    run(launcher)
    assert launcher.count(StopAgent("b")) == 1


def test_a_node_relaunched_after_it_finished_the_job_stops_its_new_replica_and_exits_with_0(job):
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    job.kill("a")
    leave_and_exit(nodes[1], "b")
    run(*nodes)
    _, replacement = two_nodes(job, ("first", "other"))
    run(replacement)
    assert replacement.count(StopAgent("b")) == 1
    replacement.agent_exits("b", 129, has_final_result=False)
    run(replacement)
    assert replacement.exit_code == 0


def test_a_stopped_job_resumes_training_when_it_is_launched_again_with_the_same_launch_id(job, launcher):
    """The launch ID identifies one launch of a job, but a job that the scheduler requeues keeps it."""
    for group in "ab":
        leave_and_exit(launcher, group, LeaveReason.JOB_STOPPED)
    run(launcher)
    assert launcher.exit_code == 143
    run(Launcher(job))
    job.start("a", "b", attempt=1)
    job.train("a", "b", start=40, until=50)
    assert (job.outcome.step, job.outcome.is_final) == (50, False)


def test_after_sigterm_the_job_counts_as_stopped_even_if_the_replicas_leave_without_an_error(job, launcher):
    """A script's SIGTERM handler may exit with 0, but the launcher must still exit with 143."""
    launcher.core.signaled(15)
    for group in "ab":
        job.finish(group, LeaveReason.UNSTATED)
        launcher.agent_exits(group, 143, has_final_result=False)
    run(launcher)
    assert (launcher.exit_code, job.outcome.outcome.name) == (143, "STOPPED")


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(
    ("main", "failing", "expected"),
    [("a", "a", 5), ("a", "b", 0), ("b", "a", 0), ("b", "b", 5), (None, "a", 0)],
)
def test_a_failure_after_training_fails_the_job_only_in_the_main_process(
    launcher, is_connected, main, failing, expected
):
    launcher.is_connected = is_connected
    for group in "ab":
        leave_and_exit(launcher, group, code=5 * (group == failing), is_main=main and group == main)
    run(launcher, seconds=10)
    assert launcher.exit_code == expected
    assert ("Run the command again" in launcher.console) is bool(expected)


@pytest.mark.parametrize(("failing", "expected"), [("a", 1), ("b", 0)])
def test_the_main_processs_node_fails_with_it_if_an_older_lighthouse_drops_the_roles(
    job, launcher, monkeypatch, failing, expected
):
    send = job.send

    def send_without_roles(peer, message):
        if isinstance(message, LaunchReport):
            groups = [
                each._replace(departure=each.departure and each.departure._replace(is_main=None))
                for each in message.groups
            ]
            message = message._replace(groups=tuple(groups))
        return send(peer, message)

    monkeypatch.setattr(job, "send", send_without_roles)
    for group in "ab":
        job.finish(group)
        launcher.agent_exits(
            group, 5 * (group == failing), reason=LeaveReason.FINISHED, step=40, is_main=group == "a"
        )
    run(launcher)
    assert launcher.exit_code == expected


def test_a_node_that_loses_the_lighthouse_while_the_main_process_saves_does_not_assume_success(job):
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    job.finish("a", is_main=True)
    leave_and_exit(nodes[1], "b", is_main=False)
    run(*nodes)
    nodes[1].is_connected = False
    run(nodes[1], seconds=nodes[1].core._plan.quorum_timeout_s - 5)
    assert nodes[1].exit_code is None
    run(nodes[1], seconds=10)
    assert nodes[1].exit_code == 1


@pytest.mark.parametrize(("main_code", "expected"), [(0, 0), (5, 1), (None, 1)])
def test_a_spare_follows_the_main_process_among_more_replicas_than_an_outcome_lists(main_code, expected):
    record, count = JobRecord(), 2 * DEPARTURES_SHOWN_MAX
    for number in range(count):
        is_main = number == count - 1
        code = main_code if is_main else 0
        record.depart(Departure(str(number), LeaveReason.FINISHED, 40, "#0", code, is_main=is_main))
    assert spare_exit_code(record.view(is_running=False)) == expected


@pytest.mark.parametrize(
    ("reason", "expected"), [(LeaveReason.STOPPED, None), (LeaveReason.JOB_STOPPED, 143)]
)
def test_a_spare_resumes_a_stopped_job_unless_the_whole_job_was_asked_to_stop(
    job, launcher, reason, expected
):
    for group in "ab":
        leave_and_exit(launcher, group, reason)
    run(launcher)
    assert job.outcome.is_final and spare_exit_code(job.outcome) == expected


def test_a_signal_that_every_node_forwards_to_its_workers_stops_the_job_and_its_spares(job):
    """The job ends before the first node exits, so no spare gets that node's rank."""
    nodes = two_nodes(job)
    start_training(*nodes, launch_ids=("first", "other"))
    for node, group in zip(nodes, "ab", strict=True):
        node.core.has_forwarded_signal = True
        job.finish(group, LeaveReason.STOPPED)
    run(*nodes)
    assert job.outcome.is_final and spare_exit_code(job.outcome, was_signaled=True) == 143


def test_a_node_that_is_replacing_a_preempted_one_continues_when_the_last_replica_is_preempted(job):
    nodes = two_nodes(job, ("first", "first"))
    start_training(*nodes)
    nodes[1].core.signaled(15)
    leave_and_exit(nodes[1], "b", LeaveReason.STOPPED, 143)
    run(*nodes)
    _, spare = two_nodes(job, ("first", "first"))
    run(nodes[0], spare)
    nodes[0].core.signaled(15)
    leave_and_exit(nodes[0], "a", LeaveReason.STOPPED, 143)
    run(nodes[0], spare, seconds=30)
    assert [node.exit_code for node in nodes] == [143, 143] and spare.effects == [StartAgent("b")]
    job.start("b", attempt=1)
    job.train("b", start=40, until=50)
    leave_and_exit(spare, "b")
    run(spare)
    assert spare.exit_code == 0
