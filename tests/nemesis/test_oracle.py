"""The checker that validates a training run after the ``nemesis`` tool has injected faults into it.

Each test builds a synthetic history of a job, and checks which violations of ProcGuard's guarantees the
checker reports. The weights in each committed step must equal those of a fault-free reference run.
"""

from __future__ import annotations

import pytest

from stress.nemesis import oracle
from stress.nemesis.layout import Layout
from stress.nemesis.plan import Plan
from stress.nemesis.record import Episode, Event, Exit, Record


def reference(step):
    return [step * 0.5, -step * 0.25]


class History:
    """Builds the journal of two single-rank replicas on two nodes, which have trained for 20 steps."""

    def __init__(self):
        self.now, self.journal, self.console = 0.0, [], b""
        self.record = Record(episodes=[Episode("start", 0.0, {0, 1})])
        self.log("start", 0, 1)
        self.train(1, 20)

    def tick(self):
        self.now += 0.1
        return self.now

    def log(self, kind, *replicas, step=0, **fields):
        for replica in replicas:
            weights = [(0, reference(step))]
            self.journal.append(Event(kind, self.tick(), replica, 0, 1, step, weights=weights, **fields))

    def train(self, first, last, replicas=(0, 1)):
        for step in range(first, last + 1):
            self.log("commit", *replicas, step=step, began=self.tick(), members=len(replicas))

    def fault(self, killed=(), restarted=(), **fields):
        self.record.episodes[-1].ended = self.tick()
        offset = len(self.console)
        self.record.episodes.append(
            Episode("x", self.tick(), {0, 1}, set(killed), console_offset=offset, **fields)
        )
        self.log("start", *{*killed, *restarted})

    def exit(self, node, code, cause=None):
        self.record.exits.append(Exit(node, code, self.tick(), cause))

    def finish(self, step=20):
        self.record.last_step = step
        self.log("final", 0, 1, step=step)

    def violations(self, corrupted_reference=None):
        plan = Plan(1, Layout(2, 1, nodes=2), ())
        run = oracle.Run(plan, self.record, self.journal, self.console, reference, corrupted_reference)
        return oracle.violations(run)


@pytest.fixture
def history():
    return History()


def test_a_crash_followed_by_recovery_is_not_a_violation(history):
    history.fault(killed=[1])
    history.train(21, 25, [0])
    history.train(26, 30)
    history.finish(30)
    history.exit(0, 0)
    history.exit(1, 0)
    assert history.violations() == []


@pytest.mark.parametrize("weights", [[(0, [3.5, -1.75 + 1e-7])], [(0, [None, -1.75])], [(1, [3.5])], []])
def test_a_wrong_or_missing_weight_in_one_commit_is_a_violation(history, weights):
    next(event for event in history.journal if event.step == 7).weights = weights
    [violation] = history.violations()
    assert "step 7" in violation


def test_a_weight_shard_that_matches_its_slice_of_the_reference_weights_is_not_a_violation(history):
    history.journal[-1].weights = [(1, reference(20)[1:])]
    assert history.violations() == []


def test_falsified_gradients_do_not_apply_to_the_same_step_before_a_rollback(history):
    def corrupted(step):
        return [value + (step >= 7) for value in reference(step)]

    history.fault(killed=[0, 1])
    history.console += b"20 steps were lost\n"
    history.train(1, 7)
    early, _, peer, victim = (event for event in history.journal if event.step == 7)
    victim.corrupted = [0]
    [violation] = history.violations(corrupted)
    assert "step 7 (2 mismatches" in violation

    peer.weights = victim.weights = [(0, corrupted(7))]
    assert history.violations(corrupted) == []

    early.weights = victim.weights
    [violation] = history.violations(corrupted)
    assert "step 7 (1 mismatches" in violation


@pytest.mark.parametrize("resumed_step", [0, 18, 19])
def test_a_rollback_is_a_violation_if_a_replica_with_the_state_survived(history, resumed_step):
    history.fault(killed=[1])
    history.console += f"{20 - resumed_step} steps were lost\n".encode()
    history.train(resumed_step + 1, 25)
    [violation] = history.violations()
    assert f"from step 20 to step {resumed_step}" in violation


def test_repeating_a_step_that_only_the_killed_replica_had_committed_is_not_a_violation(history):
    history.log("commit", 1, step=21, began=history.tick(), members=2)
    history.fault(killed=[1])
    history.train(21, 25, [0])
    assert history.violations() == []


def test_a_commit_logged_late_by_a_suspended_rank_is_not_a_rollback(history):
    began = history.tick()
    history.log("commit", 0, step=21, began=began, members=2)
    history.train(22, 30, [0])
    history.log("commit", 1, step=21, began=began, members=2)
    history.train(31, 32)
    assert history.violations() == []


@pytest.mark.parametrize(
    ("line", "is_reported"),
    [
        ("[replica 0] 20 steps were lost: all replicas failed", True),
        ("Lost 19 steps.", True),
        ("", False),
        ("starting again from step 0 after 20 steps", False),
        ("5 steps were lost", False),
        ("2026-12-20 10:20:20 [replica 20] lost 10.77.0.20:20", False),
        ("##### the injector lost 20 steps", False),
    ],
)
def test_steps_lost_after_killing_all_replicas_must_be_reported_on_the_console(history, line, is_reported):
    history.console += b"20 steps were lost in an earlier fault\n"
    history.fault(killed=[0, 1])
    history.console += line.encode()
    history.train(1, 5)
    assert len(history.violations()) == (0 if is_reported else 1)


@pytest.mark.parametrize(("resumed_step", "violation_count"), [(10, 0), (0, 1)])
def test_it_is_a_violation_if_a_relaunched_job_does_not_resume_from_its_checkpoint(
    history, resumed_step, violation_count
):
    history.log("checkpoint", 0, step=10)
    history.fault(killed=[0, 1], relaunched=True)
    history.train(resumed_step + 1, 25)
    assert len(history.violations()) == violation_count


@pytest.mark.parametrize(("restarted", "violation_count"), [([0], 0), ([0, 1], 1)])
def test_restarting_every_healthy_replica_is_a_violation_but_restarting_one_is_not(
    history, restarted, violation_count
):
    history.fault(restarted=restarted)
    history.train(21, 25)
    assert len(history.violations()) == violation_count


@pytest.mark.parametrize(("commits_impossible_s", "violation_count"), [(0, 1), (10, 1), (29, 0)])
def test_a_long_gap_between_commits_is_a_violation_unless_a_fault_made_commits_impossible(
    history, commits_impossible_s, violation_count
):
    history.record.pauses.append((history.now, history.now + commits_impossible_s))
    history.now += 30
    history.train(21, 22)
    assert len(history.violations()) == violation_count


@pytest.mark.parametrize(
    ("has_finished", "cause", "code", "violation_count"),
    [
        (True, None, 0, 0),
        (True, None, 1, 1),
        (False, None, 0, 1),
        (False, None, 1, 1),
        (False, "stopped", 143, 0),
        (False, "stopped", 0, 1),
        (False, "killed", -9, 0),
    ],
)
def test_a_node_must_exit_with_zero_if_and_only_if_the_job_has_finished(
    history, has_finished, cause, code, violation_count
):
    """Before the job has finished, a nonzero exit is allowed only if the node was stopped or killed."""
    if has_finished:
        history.finish()
    history.exit(1, code, cause)
    assert len(history.violations()) == violation_count


@pytest.mark.parametrize(("code", "violation_count"), [(1, 0), (0, 1)])
def test_node_of_a_disabled_replica_may_fail_early_but_not_succeed(history, code, violation_count):
    """A replica is disabled if a permanent fault keeps it from training. Its node must not exit with 0."""
    history.record.disabled.add(1)
    history.exit(1, code)
    assert len(history.violations()) == violation_count


def test_it_is_a_violation_if_the_job_never_finishes_or_finishes_at_the_wrong_step(history):
    history.record.last_step = 25
    assert len(history.violations()) == 1
    history.finish(19)
    assert len(history.violations()) == 1


def test_overwriting_the_final_checkpoint_with_an_older_one_is_a_violation(history):
    history.log("checkpoint", 0, step=20)
    history.log("checkpoint", 1, step=10)
    assert len(history.violations()) == 1


def test_exiting_with_zero_after_a_rollback_is_a_violation_while_steps_remain(history):
    """The job had passed its final step number before the rollback, which does not excuse the exit."""
    history.fault(killed=[0, 1])
    history.console += b"20 steps were lost\n"
    history.train(1, 3)
    history.fault()
    history.exit(0, 0)
    history.train(4, 9)
    history.finish(9)
    history.exit(1, 0)
    [violation] = history.violations()
    assert "node 0" in violation
