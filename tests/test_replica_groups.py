"""Fault injection into a job of two replica groups, each with two ranks that run as real processes.

The ranks of a group fail together, while the other group keeps training. ``Agent`` starts and restarts the
groups, as torchrun would.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.exit_codes import LOST_PEERS
from procguard.wire.snapshot_messages import MemberState
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

RANKS = 2
Groups = dict[str, list[Trainer]]


class Agent:
    """Starts groups as torchrun does: all ranks together, with a new restart count each time."""

    def __init__(self, job: TrainerJob, **environ: str) -> None:
        self.job = job
        self.groups: Groups = {}
        self._environ = environ
        self._runs = 0

    def start(self, *names: str) -> None:
        for name in names:
            self._runs += 1
            self.groups[name] = [self._start(name, rank) for rank in range(RANKS)]

    def _start(self, name: str, rank: int) -> Trainer:
        run = {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_RESTART_COUNT": str(self._runs)}
        place = {"RANK": str(rank), "WORLD_SIZE": str(RANKS)}
        return self.job.start(name, **(run | place | self._environ))

    def await_training(self, *names: str) -> None:
        """Wait until each rank of these groups trains with the same rank of the others."""
        for rank in range(RANKS):
            self.job.await_training(*[self.groups[name][rank] for name in names])

    def await_listeners(self) -> None:
        """Wait until every rank has a listener process."""
        trainers = [trainer for group in self.groups.values() for trainer in group]
        self.job.until(lambda: all(trainer.is_watched for trainer in trainers), "all ranks have a listener")


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Yield the agent of a job that the tests share. Each test must leave both groups running."""
    with TrainerJob(tmp_path_factory.mktemp("groups")) as job:
        agent = Agent(job)
        agent.start("0", "1")
        agent.await_training("0", "1")
        agent.await_listeners()
        yield agent


@pytest.mark.subset("1-9-killed by SIGKILL")
@pytest.mark.parametrize(
    ("rank", "signum", "expected_cause"),
    [
        (1, signal.SIGKILL, "killed by SIGKILL"),
        (0, signal.SIGKILL, "killed by SIGKILL"),
        (1, signal.SIGTERM, "left after receiving SIGTERM"),
    ],
)
def test_when_one_rank_is_killed_its_whole_group_exits_and_rejoins_after_a_restart(
    agent: Agent, rank: int, signum: int, expected_cause: str
) -> None:
    """The other group is notified of which rank exited and why, and keeps training."""
    job, survivors, group = agent.job, agent.groups["0"], agent.groups["1"]
    victim, other = group[rank], group[1 - rank]
    victim.hang()
    victim.inject_signal(signum)
    assert job.await_notifications(victim, survivors) == {f"{expected_cause} (rank {rank})"}
    assert other.exit_code() == LOST_PEERS
    # Python writes an exception's type and message separately, so another thread may log between them.
    assert "errors.ReplicaGroupLost" in other.log
    assert f": replica group 1 has failed ({expected_cause} (rank {rank})); restart" in other.log
    agent.await_training("0")
    agent.start("1")
    agent.await_training("0", "1")
    agent.await_listeners()
    assert (
        agent.groups["1"][0].incarnation == agent.groups["1"][1].incarnation != victim.faulted_incarnations[0]
    )
    job.check()


@pytest.mark.release
def test_a_group_keeps_training_when_the_monitor_process_of_its_rank_0_is_killed(agent: Agent) -> None:
    """The monitor process, which sends the heartbeats, is replaced automatically."""
    incarnations = [trainer.incarnation for group in agent.groups.values() for trainer in group]
    for name in ("0", "1"):
        rank_0 = agent.groups[name][0]
        (listener,) = rank_0.last["listeners"]
        os.kill(listener, signal.SIGKILL)
        agent.job.until(
            lambda rank_0=rank_0, gone=listener: rank_0.is_watched and gone not in rank_0.last["listeners"],
            "a new listener is running",
        )
        agent.await_training("0", "1")
    assert [trainer.incarnation for group in agent.groups.values() for trainer in group] == incarnations
    agent.job.check()


@pytest.mark.release
def test_groups_survive_a_lighthouse_restart(agent: Agent) -> None:
    incarnations = [trainer.incarnation for group in agent.groups.values() for trainer in group]
    agent.job.kill_lighthouse()
    agent.job.start_lighthouse()
    agent.await_training("0", "1")
    assert [trainer.incarnation for group in agent.groups.values() for trainer in group] == incarnations

    def states() -> list[tuple[MemberState, int]]:
        return [(member.state, len(member.ranks)) for member in agent.job.members().values()]

    agent.job.until(lambda: states() == [(MemberState.ALIVE, RANKS)] * 2, "both groups have registered again")
    agent.job.check()


@pytest.mark.release
@pytest.mark.parametrize("rank", [0, 1])
def test_a_group_with_a_suspended_rank_is_evicted_and_rejoins_when_the_rank_resumes(
    agent: Agent, rank: int
) -> None:
    job, survivors, victim = agent.job, agent.groups["0"], agent.groups["1"][rank]
    victim.inject_signal(signal.SIGSTOP)
    assert job.await_notifications(victim, survivors) == {f"process stopped (SIGSTOP) (rank {rank})"}
    agent.await_training("0")
    victim.process.send_signal(signal.SIGCONT)
    agent.await_training("0", "1")
    agent.await_listeners()
    job.check()


@pytest.mark.release
def test_training_continues_from_the_last_step_after_all_ranks_are_suspended_and_resumed(
    agent: Agent,
) -> None:
    job, trainers = agent.job, [*agent.groups["0"], *agent.groups["1"]]
    for trainer in trainers:
        trainer.inject_signal(signal.SIGSTOP)
    job.until(
        lambda: all(member.state is MemberState.FAILED for member in job.members().values()),
        "all are evicted",
    )
    reached = min(member.step for member in job.members().values())
    for trainer in trainers:
        trainer.process.send_signal(signal.SIGCONT)
    agent.await_training("0", "1")
    assert min(member.step for member in job.members().values()) >= reached > 0
    job.check()


@pytest.mark.release
def test_without_proactive_recovery_a_group_fails_when_a_rank_is_killed_and_can_be_restarted(
    tmp_path: Path,
) -> None:
    """With proactive recovery disabled, the ranks have no monitor process to notify them of failures."""
    with TrainerJob(tmp_path) as job:
        agent = Agent(job, PROCGUARD_PROACTIVE_RECOVERY="0")
        agent.start("0", "1")
        agent.await_training("0", "1")
        agent.groups["1"][1].inject_signal(signal.SIGKILL)
        agent.await_training("0")
        # The surviving rank of the failed group exits only when its group is restarted.
        survivor = agent.groups["1"][0]
        agent.start("1")
        assert survivor.exit_code() == LOST_PEERS
        agent.await_training("0", "1")


@pytest.mark.release
def test_groups_compare_their_states_and_keep_training_during_a_lighthouse_outage(tmp_path: Path) -> None:
    with TrainerJob(tmp_path) as job:
        agent = Agent(job, PROCGUARD_CHECK_STATE_EVERY="3")
        agent.start("0", "1")
        agent.await_training("0", "1")
        agent.await_listeners()
        job.until(lambda: job.snapshot().jobs[0].quorum.stands, "the quorum is reused")
        agent.await_training("0", "1")
        job.kill_lighthouse()
        trainer = agent.groups["0"][0]
        seen = len(trainer.events_of("step"))
        job.until(lambda: len(trainer.events_of("step")) >= seen + 20, "20 steps have run without it")
        assert all(step["committed"] for step in trainer.events_of("step")[seen:])
        job.start_lighthouse()
        agent.await_training("0", "1")
        job.check()


@pytest.mark.release
@pytest.mark.parametrize(("rank", "reply"), [(0, "GroupReusesQuorum"), (1, "CommitDecision")])
def test_a_rank_gets_the_reply_that_a_killed_listener_delivered_only_to_the_other_rank(tmp_path, rank, reply):
    """The other rank sends nothing in the meantime, as if it were waiting for this one in a collective."""
    with TrainerJob(tmp_path) as job:
        agent = Agent(job)
        agent.start("0")
        agent.await_training("0")
        agent.await_listeners()
        group = agent.groups["0"]
        unanswered, answered = group[rank], group[1 - rank]
        (listener,) = group[0].last["listeners"]
        for trainer in group:
            trainer.run_code(f"lose_reply(manager, {reply!r}, {rank}, {str(tmp_path / 'lost')!r})")
        job.until(lambda: all(trainer.events_of("loss_armed") for trainer in group), "both ranks are ready")
        (tmp_path / "lost.go").touch()
        job.until(lambda: answered.events_of("awaiting_rank"), "only one rank has the reply")
        seen = len(unanswered.events_of("step"))
        os.kill(listener, signal.SIGKILL)
        agent.await_training("0")
        assert all(step["committed"] for step in unanswered.events_of("step")[seen:])
        job.check()
