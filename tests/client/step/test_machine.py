"""The decisions of the step machine, without a driver or threads. The machine is that of replica a."""

from __future__ import annotations

from concurrent.futures import Future
from datetime import timedelta
from itertools import product
from unittest.mock import Mock

import pytest

from procguard.client.step.description import Description, state_notes
from procguard.client.step.heal_plan import DEFERRED
from procguard.client.step.machine import (
    FAILED_LOADS_MAX,
    MISMATCHES_MAX,
    QuorumTerms,
    Round,
    StepMachine,
    StepOptions,
    WorldSizeMode,
)
from procguard.errors import (
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    ProcGuardError,
    QuorumAbandoned,
    UsageError,
)
from procguard.wire.divergence import DIVERGED, StateChecksum, append_checksum
from procguard.wire.messages import STOP_DEADLINE_S, Directive, Rank, StopScope
from tests.client.fakes import notice, participant, quorum

TERMS = QuorumTerms()
MINUTE = timedelta(minutes=1)
CHECKSUM = StateChecksum(heals=False, sums=(1,))
QUARANTINE = Directive(quarantine="slow")
MISMATCH = CollectiveMismatch("differs", 9)


def member(name, *, step=5, first_commit=1, abstains=False, checksum=None, **fields):
    data = Description(state_notes(None, first_commit=first_commit), abstains=abstains).encode()
    return participant(name, step=step, data=append_checksum(data, checksum), **fields)


def formed(*members, number=9, formation=1, **fields):
    """Return a standing quorum, or with ``formation=0`` a quorum for one step."""
    return quorum(number, *members)._replace(formation=formation, **fields)


A, B, C = map(member, "abc")
PAIR = formed(A, B)
BEHIND = formed(member("a", step=4), B)
DEFERRING = member("c", step=4, ranks=(Rank("", DEFERRED),))
ODD = CHECKSUM._replace(sums=(2,))
OUTVOTING = formed(member("a", checksum=ODD), member("b", checksum=CHECKSUM), member("c", checksum=CHECKSUM))


def new_machine(*, group_size=1, **options):
    return StepMachine(StepOptions(**options), "a", group_rank=group_size - 1, group_size=group_size)


def next_round(machine, *, terms=TERMS, is_valid=True, state_sum=None):
    return machine.next_round(terms, MINUTE, is_valid=is_valid, state_sum=state_sum)


def begin(machine, members=PAIR, **arguments):
    current = next_round(machine, is_valid=False, **arguments)
    machine.begin(current, now=100.0)
    machine.adopt(current, members, machine.plan(current, members, local=(5, 0)))
    return current


def train(machine, members=PAIR, *, error=None, has_reduced=True, step_s=1.0):
    current = begin(machine, members)
    current.has_reduced = has_reduced
    if error:
        current.fail(error)
    machine.finish(current, machine.vote(current), now=100.0 + step_s)
    return current


def trained(**options):
    machine = new_machine(**options)
    train(machine)
    return machine


# --- reuse or request


@pytest.mark.parametrize(
    ("last_step", "peers_reuse"),
    [
        ({}, True),
        ({"members": formed(A), "has_reduced": False}, True),
        ({"has_reduced": False}, False),
        ({"error": RuntimeError()}, False),
        ({"members": formed(A, B, formation=0)}, False),
        ({"members": OUTVOTING}, False),
    ],
)
def test_a_quorum_is_reused_only_if_the_last_step_shows_that_all_members_reuse_it(last_step, peers_reuse):
    for group_size, is_valid, terms in product([1, 2], [True, False], [TERMS, QuorumTerms(shrink_only=True)]):
        machine = new_machine(group_size=group_size)
        last = train(machine, **last_step)
        last.number = 7
        reuses = peers_reuse and is_valid and terms == TERMS

        current = next_round(machine, terms=terms, is_valid=is_valid)
        assert (current.terms, current.timeout, current.can_reuse) == (terms, MINUTE, reuses)
        assert current.standing == (reuses and group_size == 1)
        for name in ("number", "quorum", "plan"):
            assert (getattr(current, name) == getattr(last, name)) == current.standing

        compared = next_round(machine, terms=terms, is_valid=is_valid, state_sum=CHECKSUM)
        assert compared.compares_in == (last.quorum if peers_reuse else None)
        assert compared.can_reuse_if_equal == reuses and not compared.can_reuse


def test_healing_is_expected_until_a_quorum_shows_that_all_replicas_are_up_to_date():
    machine = new_machine()
    assert next_round(machine).behind and next_round(machine).expects_healing
    train(machine, formed(A, member("b", step=4), number=8))
    machine.begin(next_round(machine, is_valid=False), now=0.0)  # gets no quorum
    assert next_round(machine).expects_healing and not next_round(machine).behind
    train(machine)
    assert not next_round(machine).expects_healing
    assert next_round(machine, state_sum=CHECKSUM).expects_healing
    assert machine.steps_begun == 3


def test_a_replaced_state_takes_one_new_quorum():
    new_machine().state_replaced()
    machine = trained()
    machine.round.is_prestarted = True
    machine.state_replaced()
    assert not machine.round.is_prestarted
    assert next_round(machine).expects_healing and not next_round(machine).can_reuse
    train(machine)
    assert next_round(machine).can_reuse and not next_round(machine).expects_healing


def test_the_loop_waits_for_a_new_quorum_only_if_it_must_heal_first():
    assert next_round(trained(use_async_quorum=False)).waits_for_quorum
    for members, error in product([PAIR, BEHIND], [None, MISMATCH, KeyError()]):
        machine = new_machine()
        train(machine, members, error=error)
        waits = members is BEHIND and isinstance(error, KeyError)
        assert next_round(machine, is_valid=False).waits_for_quorum == waits
    machine = trained()
    machine.require_blocking_heal()
    assert next_round(machine, is_valid=False).waits_for_quorum and not next_round(machine).waits_for_quorum


def test_a_rank_defers_a_heal_only_if_it_has_no_safe_way_to_its_state():
    unsafe = {"terms": TERMS, "timeout": MINUTE, "may_read_state": False}
    assert Round(**unsafe).defers_healing
    for change in ({"snapshot": {}}, {"may_read_state": True}, {"terms": QuorumTerms(allow_heal=False)}):
        assert not Round(**unsafe | change).defers_healing


@pytest.mark.parametrize("options", [{}, {"postpone": True}])
def test_a_replaced_standing_quorum_is_forgotten_and_requested_once(options):
    current, request = next_round(trained()), Mock()
    assert current.replace_quorum(request, **options) and not current.replace_quorum(request)
    assert (current.quorum, current.plan, current.contributors) == (None, None, None)
    assert not current.can_reuse and request.called == (not options)
    assert current.pin_quorum() is current.pin_quorum() is request.return_value
    request.assert_called_once_with(current)


@pytest.mark.parametrize("use", [Round.pin_quorum, Round.conclude, lambda current: current.fail(MISMATCH)])
def test_a_quorum_that_the_step_has_used_is_not_replaced(use):
    current = next_round(trained())
    use(current)
    assert not current.replace_quorum(Mock()) and current.quorum == PAIR


def test_a_round_keeps_its_first_error_and_takes_none_after_its_end():
    failed, ended = Round(TERMS, MINUTE, snapshot={}), Round(TERMS, MINUTE)
    assert failed.fail(MISMATCH) and not failed.fail(KeyError())
    assert failed.conclude() is MISMATCH and failed.snapshot is None
    assert ended.conclude() is None and not ended.fail(MISMATCH)


# --- plans


@pytest.mark.parametrize(
    ("group_size", "peer", "retries"),
    [(1, B, True), (2, B, False), (1, member("b", checksum=DIVERGED), False)],
)
def test_a_broken_quorum_fails_the_step_unless_the_replica_can_retry_alone(group_size, peer, retries):
    machine, current = new_machine(group_size=group_size), Round(TERMS, MINUTE, broken_quorums=1)
    assert machine.on_broken_quorum(current, formed(A, peer)) == retries
    assert current.broken_quorums == 2
    assert isinstance(current.error, CollectiveAborted) != retries
    assert retries or current.error.quorum_id == PAIR.quorum_id.packed


def test_only_the_same_standing_quorum_keeps_its_plan():
    for first, second, number in product([0, 1], [0, 1, 2], [9, 10]):
        machine = new_machine()
        train(machine, formed(A, B, formation=first))
        current = begin(machine, formed(*BEHIND.participants, formation=second, number=number))
        assert current.behind != ((first, second, number) == (1, 1, 9))


def test_ranks_at_different_steps_need_a_newer_replica_to_heal_from():
    current, local = Round(TERMS, MINUTE), (6, 0)
    with pytest.raises(ProcGuardError, match="step 6"):
        new_machine(group_size=2).plan(current, PAIR, local)
    assert new_machine(group_size=2).plan(current, formed(*BEHIND.participants, C), local).source == 2
    assert not new_machine().plan(current, PAIR, local).is_behind


@pytest.mark.parametrize(
    ("formation", "state_sum", "stays"), [(2, None, True), (0, None, False), (2, CHECKSUM, False)]
)
def test_a_replica_stays_outvoted_until_there_is_newer_evidence(formation, state_sum, stays):
    machine = trained()
    assert not machine.is_outvoted
    begin(machine, OUTVOTING._replace(formation=3), state_sum=ODD)
    begin(machine, formed(A, B, C, formation=formation), state_sum=state_sum)
    assert machine.is_outvoted == stays


@pytest.mark.parametrize("step", [0, 5])
@pytest.mark.parametrize(
    ("scope", "failures", "survivors"),
    [
        (StopScope.GROUP, [notice("0", number=1)], "0ab"),
        (StopScope.GROUP, [notice("0", number=2)], "ab"),
        (StopScope.GROUP, None, "a"),
        (StopScope.JOB, [], "a"),
    ],
)
def test_a_stop_without_a_quorum_lists_the_survivors_that_have_the_state(scope, failures, survivors, step):
    machine, current = new_machine(), Round(TERMS, MINUTE)
    own = member("a", step=step, stops=scope, stop_reason="preempted")
    machine.adopt_placeholder(current, own, failures)
    assert current.quorum.participants == (own,)
    train(machine, formed(member("0", number=2), A, B, DEFERRING))
    machine.adopt_placeholder(current, own, failures)
    expected = {"0": member("0", number=2, step=step), "a": own, "b": member("b", step=step)}
    assert [entry._replace(ranks=()) for entry in current.quorum.participants] == [
        expected[name]._replace(ranks=()) for name in survivors
    ]
    assert current.quorum.quorum_id.packed == 0 and not current.plan.has_outdated_replicas


@pytest.mark.parametrize("scope", [StopScope.NONE, StopScope.JOB])
@pytest.mark.parametrize("has_trained", [False, True])
def test_a_quarantined_replica_that_stops_counts_as_behind_its_former_peers(has_trained, scope):
    machine, current = trained() if has_trained else new_machine(), Round(TERMS, MINUTE)
    own = member("a", stops=scope, stop_reason="preempted")
    machine.adopt_trial(current, formed(own, directive=QUARANTINE))
    assert current.is_trial and current.behind == bool(has_trained and scope)
    peers = (A._replace(replica_id="b", step=6),) if current.behind else ()
    assert current.quorum.participants == (*peers, own)
    machine.adopt_trial(current, formed(member("a", step=0), directive=QUARANTINE))
    assert not current.plan.is_initial_sync


def test_a_rehearsal_has_its_quorum_but_never_commits():
    machine = new_machine(use_async_quorum=False)
    plan = begin(machine, BEHIND).plan
    current = machine.rehearsal_round(TERMS, MINUTE, BEHIND, plan)
    assert (current.terms, current.timeout, current.quorum) == (TERMS, MINUTE, BEHIND)
    assert current.is_rehearsal and current.has_awaited_quorum
    assert machine.contributors(current) == (1,) and not machine.vote(current)


def test_only_the_first_step_with_a_new_process_admits_it():
    joined = begin(new_machine(), formed(A, member("b", first_commit=0)))
    assert joined.admits_a_replica(5) and not joined.admits_a_replica(6)
    assert joined.fail(MISMATCH) and not joined.has_own_mismatch
    assert not begin(new_machine()).admits_a_replica(5)
    for unformed in (Round(TERMS, MINUTE, plan=joined.plan), Round(TERMS, MINUTE, quorum=joined.quorum)):
        assert not unformed.admits_a_replica(5) and unformed.seniority is None


# --- commits


def test_only_consecutive_failed_loads_end_the_training():
    machine = new_machine()
    current = begin(machine, BEHIND)
    for _ in range(2):
        continues = [machine.record_load(current, succeeded=False) for _ in range(FAILED_LOADS_MAX)]
        assert continues == [True] * (FAILED_LOADS_MAX - 1) + [False]
        assert not (current.has_healed or machine.vote(current))
        assert machine.record_load(current, succeeded=True)
        assert current.has_healed and machine.vote(current)


HEALING = formed(A, member("b", step=4), DEFERRING)
ABSTAINING = formed(member("a", abstains=True), B, C, formation=0)
NEW = formed(member("a", step=0), member("b", step=0))


@pytest.mark.parametrize(
    ("members", "options", "allow_heal", "contributors", "batch", "commits"),
    [
        (HEALING, {"min_replica_size": 2}, True, (0,), 0, False),
        (HEALING, {"min_replica_size": 2, "use_async_quorum": False}, True, (0, 1), 0, True),
        (HEALING, {"use_async_quorum": False}, False, (0,), 0, True),
        (ABSTAINING, {"min_replica_size": 2}, True, (1, 2), None, True),
        (ABSTAINING, {"min_replica_size": 3}, True, (0, 1, 2), 0, True),
        (PAIR, {"world_size_mode": WorldSizeMode.FIXED_WITH_SPARES}, True, (0,), 0, True),
        (NEW, {"min_replica_size": 2}, True, (0,), 0, True),
        (NEW, {"init_sync": False}, True, (0, 1), 0, True),
        (NEW, {}, False, (0, 1), 0, True),
        (formed(A, B, C, directive=Directive(batch_shift=4)), {}, True, (0, 1, 2), 1, True),
    ],
)
def test_the_contributors_decide_the_batch_and_the_vote(
    members, options, allow_heal, contributors, batch, commits
):
    machine = new_machine(**options)
    current = begin(machine, members, terms=QuorumTerms(allow_heal=allow_heal))
    assert machine.contributors(current) == contributors
    assert (machine.batch_index(current), machine.vote(current)) == (batch, commits)


def test_a_process_remembers_the_quorum_of_its_first_commit():
    machine = new_machine()
    train(machine, formed(A, number=8), error=MISMATCH)
    assert machine.first_commit == 0
    train(machine, PAIR)
    train(machine, formed(A, number=10))
    assert machine.first_commit == PAIR.quorum_id.packed


def failures_until_raised(machine, error, first_quorums=(), raised=ProcGuardError):
    quorums = iter(first_quorums)
    for failures in range(1, 10):
        try:
            machine.check_retries(train(machine, next(quorums, PAIR), error=error), failures)
        except raised as caught:
            assert str(error) in str(caught)
            return failures
    return None


@pytest.mark.parametrize(
    ("first_quorums", "excused"),
    [
        ([], 0),
        ([formed(A, DEFERRING, number=8)] * 2, 1),
        ([formed(A, member("b", first_commit=0), number=8)] * 2, 2),
    ],
    ids=["plain", "deferred heal", "joining peer"],
)
def test_excused_failures_extend_max_retries_only_until_the_next_commit(first_quorums, excused):
    machine, error = new_machine(max_retries=2), CollectiveError("closed", 9)
    assert failures_until_raised(machine, error, first_quorums) == 3 + excused
    train(machine)
    assert failures_until_raised(machine, error) == 3


def test_the_count_of_mismatches_starts_over_after_a_commit_and_after_its_error():
    machine = new_machine()
    for _ in range(2):
        assert failures_until_raised(machine, MISMATCH, raised=UsageError) == MISMATCHES_MAX
    train(machine, error=MISMATCH)
    train(machine)
    assert failures_until_raised(machine, MISMATCH, raised=UsageError) == MISMATCHES_MAX
    assert failures_until_raised(machine, KeyError()) is None


def test_a_stopping_or_quarantined_replica_never_runs_out_of_retries():
    machine = new_machine(max_retries=0)
    assert failures_until_raised(machine, QuorumAbandoned("stopping")) is None
    assert failures_until_raised(machine, KeyError(), [PAIR._replace(directive=QUARANTINE)] * 9) is None
    machine.stop.request(StopScope.GROUP)
    assert failures_until_raised(machine, KeyError()) is None
    assert machine.stop.on_step_end(formed(member("a", stops=StopScope.GROUP)), can_stop_alone=False)


def test_the_waits_of_a_blocked_step_allow_for_the_last_two_committed_steps():
    machine = new_machine(timeout=timedelta(seconds=40))
    assert machine.step_s == 0
    for step_s in (1, 9, 4):
        train(machine, step_s=step_s)
    current = train(machine, step_s=99, error=MISMATCH)
    assert machine.step_s == 9
    assert machine.is_stalled(idle_s=34) and not machine.is_stalled(idle_s=33.9)
    current.pending = [Future(), Future()]
    assert machine.should_abandon(current, waited_s=STOP_DEADLINE_S + 4)
    assert not machine.should_abandon(current, waited_s=STOP_DEADLINE_S + 3.9)
    current.pending[0].set_result(None)
    assert not machine.should_abandon(current, waited_s=999)
