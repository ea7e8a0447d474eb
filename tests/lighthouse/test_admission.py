"""How the lighthouse (the server that forms quorums) decides whether to admit a process that asks to join.

The join request is called a Hello. Each time a replica joins, the lighthouse assigns it a new, higher
incarnation number. A process that reconnects, for example after a lighthouse restart, claims its previous
incarnation in the Hello. A replica group is a replica that consists of several ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from procguard.lighthouse import admission
from procguard.lighthouse.admission import Admission, admit
from procguard.lighthouse.members import Member, Slot
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Claim,
    Hello,
    Incarnation,
    Notice,
    Process,
    Rejection,
)
from procguard.wire.snapshot_messages import MemberState

ALIVE, SUSPECT, FAILED, LEFT = MemberState
EPOCH = 100
MINE, OTHER, ABSENT = b"m" * 16, b"o" * 16, b""
OLD = Incarnation(99, 5)
OLDER = Incarnation(99, 4)
NEWER = Incarnation(99, 6)
CURRENT = Incarnation(100, 1)
FUTURE = Incarnation(101, 1)
STOPPED = Cause(CauseKind.STOPPED)


def hello(claim: Incarnation | None = None, **fields: object) -> Hello:
    plain = Hello(
        job_id="train",
        replica_id="a",
        token=MINE,
        process=Process("host", "boot", 1, 2),
        group_rank=0,
        group_world_size=1,
        group_run="",
        claim=Claim(claim, None) if claim else None,
        topic=b"",
        group_address="",
        epoch=0,
        min_replicas=1,
        progress_timeout_s=0.0,
    )
    return plain._replace(**fields)


def group(state: MemberState, tokens: Sequence[bytes], incarnation: Incarnation) -> Member:
    """Return a group with one rank per token. An empty token stands for an absent rank."""
    member = Member("train", "a", incarnation, state, now=0.0)
    member.group_world_size = len(tokens)
    for rank, token in enumerate(tokens):
        if token:
            process = Process("node7", "boot", 4711 + rank, 2)
            member.slots[rank] = Slot(member, hello(token=token, group_rank=rank, process=process), now=0.0)
    return member


def holder(state: MemberState, token: bytes, incarnation: Incarnation) -> Member:
    """Return a member with a single rank, which holds the replica ID "a"."""
    return group(state, [token], incarnation)


def last_notice(incarnation: Incarnation, cause: Cause = STOPPED) -> Notice:
    return Notice("a", incarnation, cause, 0)


WITHOUT_CLAIM = [
    (None, Admission.JOIN),
    (holder(FAILED, OTHER, CURRENT), Admission.JOIN),
    (holder(FAILED, MINE, CURRENT), Admission.JOIN),
    (holder(LEFT, MINE, CURRENT), Admission.JOIN),
    (holder(ALIVE, MINE, CURRENT), Admission.RESUME),
    (holder(SUSPECT, MINE, CURRENT), Admission.RESUME),
    (holder(SUSPECT, OTHER, CURRENT), Admission.SUPERSEDE_AND_JOIN),
    (holder(SUSPECT, ABSENT, OLD), Admission.SUPERSEDE_AND_JOIN),
    (holder(ALIVE, OTHER, CURRENT), Admission.ID_IN_USE),
]


@pytest.mark.parametrize(("existing_member", "decision"), WITHOUT_CLAIM)
def test_hello_that_claims_no_incarnation_is_admitted_unless_another_live_process_has_its_id(
    existing_member: Member | None, decision: Admission
) -> None:
    """A process that is already a member keeps its incarnation. Any other admitted process gets a new one.

    If the member that has the replica ID is unreachable, the sender replaces it.
    """
    assert admit(hello(), existing_member, None, EPOCH) is decision
    assert admit(hello(), existing_member, last_notice(OLD), EPOCH) is decision


WITH_CLAIM = [
    # A current member keeps its incarnation if it claims that incarnation. Otherwise, it must rejoin.
    (CURRENT, holder(ALIVE, MINE, CURRENT), None, Admission.RESUME),
    (CURRENT, holder(SUSPECT, MINE, CURRENT), None, Admission.RESUME),
    (OLD, holder(ALIVE, MINE, OLD), last_notice(OLDER), Admission.RESUME),
    (OLD, holder(ALIVE, MINE, CURRENT), None, Admission.REJOIN),
    (FUTURE, holder(ALIVE, MINE, CURRENT), None, Admission.REJOIN),
    # A delayed Hello registered an older incarnation of the same process. The newer claim replaces it.
    (NEWER, holder(ALIVE, MINE, OLD), None, Admission.SUPERSEDE_AND_ADOPT),
    (NEWER, holder(SUSPECT, MINE, OLD), last_notice(OLDER), Admission.SUPERSEDE_AND_ADOPT),
    (NEWER, holder(ALIVE, MINE, OLD), last_notice(NEWER), Admission.REJOIN),
    (CURRENT, holder(ALIVE, MINE, OLD), None, Admission.REJOIN),
    # No live member has the replica ID. A claim from before the lighthouse restart is accepted, unless that
    # incarnation has failed or left.
    (OLD, None, None, Admission.ADOPT),
    (OLD, None, last_notice(OLDER), Admission.ADOPT),
    (OLD, None, last_notice(OLD), Admission.REJOIN),
    (OLD, None, last_notice(NEWER), Admission.REJOIN),
    (OLD, holder(FAILED, MINE, OLD), last_notice(OLD), Admission.REJOIN),
    (OLD, holder(LEFT, MINE, OLD), last_notice(OLD), Admission.REJOIN),
    (NEWER, holder(FAILED, OTHER, OLD), last_notice(OLD), Admission.ADOPT),
    (CURRENT, None, None, Admission.REJOIN),
    (CURRENT, holder(FAILED, MINE, CURRENT), last_notice(CURRENT), Admission.REJOIN),
    (FUTURE, None, None, Admission.REJOIN),
    # The replica has not reconnected yet, but another member has reported it as part of the last quorum.
    (OLD, holder(SUSPECT, ABSENT, OLD), None, Admission.ADOPT),
    (OLD, holder(SUSPECT, ABSENT, OLDER), None, Admission.SUPERSEDE_AND_ADOPT),
    (OLD, holder(SUSPECT, ABSENT, NEWER), None, Admission.REJOIN),
    (CURRENT, holder(SUSPECT, ABSENT, OLD), None, Admission.REJOIN),
    # Two processes claim the same replica ID. The newer incarnation wins, regardless of arrival order.
    (NEWER, holder(ALIVE, OTHER, OLD), None, Admission.SUPERSEDE_AND_ADOPT),
    (NEWER, holder(SUSPECT, OTHER, OLD), None, Admission.SUPERSEDE_AND_ADOPT),
    (OLD, holder(ALIVE, OTHER, NEWER), None, Admission.REJOIN),
    (OLD, holder(ALIVE, OTHER, OLD), None, Admission.REJOIN),
    (OLD, holder(SUSPECT, OTHER, OLD), None, Admission.REJOIN),
    (OLD, holder(ALIVE, OTHER, CURRENT), None, Admission.REJOIN),
    (CURRENT, holder(ALIVE, OTHER, OLD), None, Admission.REJOIN),
    (FUTURE, holder(SUSPECT, OTHER, CURRENT), None, Admission.REJOIN),
]


@pytest.mark.parametrize(("claimed", "existing_member", "last_exit_notification", "decision"), WITH_CLAIM)
def test_claimed_incarnation_is_accepted_only_if_it_is_still_valid_and_the_newest_for_its_id(
    claimed: Incarnation,
    existing_member: Member | None,
    last_exit_notification: Notice | None,
    decision: Admission,
) -> None:
    """A claim is valid if it matches the sender's current membership or predates the lighthouse restart.

    The sender must rejoin from scratch if that incarnation has failed or left, or if a newer one has the
    replica ID.
    """
    assert admit(hello(claimed), existing_member, last_exit_notification, EPOCH) is decision


@pytest.mark.parametrize("existing_member", [existing_member for existing_member, _ in WITHOUT_CLAIM])
@pytest.mark.parametrize("claimed", [OLDER, OLD, NEWER, CURRENT, FUTURE])
@pytest.mark.parametrize("exited_incarnation", [None, OLDER, OLD, CURRENT])
def test_hello_that_claims_an_incarnation_is_never_assigned_a_new_incarnation(
    claimed: Incarnation, existing_member: Member | None, exited_incarnation: Incarnation | None
) -> None:
    decision = admit(
        hello(claimed),
        existing_member,
        last_notice(exited_incarnation) if exited_incarnation else None,
        EPOCH,
    )
    assert decision not in (Admission.JOIN, Admission.SUPERSEDE_AND_JOIN)


ADDITIONAL_RANK_CASES = [
    # Before a replica group starts training, the ranks that were launched together share one incarnation.
    (None, group(ALIVE, [OTHER, ABSENT], CURRENT), False, Admission.JOIN_GROUP),
    (None, group(SUSPECT, [OTHER, ABSENT], CURRENT), False, Admission.JOIN_GROUP),
    (None, group(ALIVE, [OTHER, MINE], CURRENT), False, Admission.RESUME),
    (None, group(ALIVE, [OTHER, OTHER], CURRENT), False, Admission.ID_IN_USE),
    (None, group(SUSPECT, [OTHER, OTHER], CURRENT), False, Admission.SUPERSEDE_AND_JOIN),
    # Once a replica group has trained, a new process cannot fill in for a missing rank. It replaces the whole
    # group instead.
    (None, group(SUSPECT, [OTHER, ABSENT], OLD), True, Admission.SUPERSEDE_AND_JOIN),
    # After a lighthouse restart, a process that claims the group's incarnation gets its rank back if that
    # rank is vacant.
    (OLD, group(SUSPECT, [OTHER, ABSENT], OLD), True, Admission.JOIN_GROUP),
    (OLD, group(SUSPECT, [OTHER, OTHER], OLD), True, Admission.REJOIN),
    (OLD, group(SUSPECT, [ABSENT, ABSENT], OLD), True, Admission.ADOPT),
    (CURRENT, group(ALIVE, [OTHER, ABSENT], CURRENT), False, Admission.REJOIN),
]


@pytest.mark.parametrize(
    ("claimed", "existing_member", "has_requested_quorum", "decision"), ADDITIONAL_RANK_CASES
)
def test_process_is_added_to_a_replica_group_only_if_its_rank_is_vacant(
    claimed: Incarnation | None,
    existing_member: Member | None,
    has_requested_quorum: bool,
    decision: Admission,
) -> None:
    """A Hello for rank 1 of a two-rank group gets the expected decision in each state of the group.

    A new process can take a vacant rank only before the group requests its first quorum. After that, the
    Hello must claim the group's incarnation.
    """
    if existing_member is not None:
        existing_member.has_requested = has_requested_quorum
    assert admit(hello(claimed, group_rank=1, group_world_size=2), existing_member, None, EPOCH) is decision


def test_rank_from_a_different_launch_cannot_join_a_live_replica_group_with_the_same_id() -> None:
    existing_member = group(ALIVE, [OTHER, ABSENT], CURRENT)
    unknown = hello(group_rank=1, group_world_size=2, group_run="restarted")
    assert admit(unknown, existing_member, None, EPOCH) is Admission.ID_IN_USE
    rejected = admission.rejection(Admission.ID_IN_USE, unknown, existing_member)
    assert rejected is not None
    assert (rejected.reason, rejected.pid) == (Rejection.ID_IN_USE, 4711)
    assert "rank 0 of replica_id 'a'" in rejected.text


def test_rank_is_rejected_if_its_group_world_size_differs_from_that_of_its_replica_group() -> None:
    existing_member = group(ALIVE, [OTHER, ABSENT], CURRENT)
    rejected = admission.rejection(
        Admission.JOIN_GROUP, hello(group_rank=1, group_world_size=4), existing_member
    )
    assert rejected is not None
    assert rejected.reason is Rejection.UNSUPPORTED
    assert "group_world_size is 4" in rejected.text
    assert "use 2" in rejected.text
    assert (
        admission.rejection(Admission.JOIN_GROUP, hello(group_rank=1, group_world_size=2), existing_member)
        is None
    )


def test_the_rejection_of_a_duplicate_id_names_the_process_that_holds_the_id() -> None:
    rejected = admission.id_in_use(hello(), holder(ALIVE, OTHER, CURRENT))
    assert (rejected.reason, rejected.host, rejected.pid) == (Rejection.ID_IN_USE, "node7", 4711)
    assert "'a'" in rejected.text


@pytest.mark.parametrize(
    ("fields", "expected_text"),
    [
        ({"job_id": "tr\0ain"}, "job_id"),
        ({"group_world_size": 1025}, "group_world_size 1025"),
        ({"group_rank": 1}, "group_rank 1"),
        ({"group_world_size": 0}, "group_world_size 0"),
    ],
)
def test_hello_with_an_invalid_job_id_rank_or_world_size_is_rejected_with_the_name_of_the_field(
    fields: dict[str, object], expected_text: str
) -> None:
    rejected = admission.validate_hello(hello(**fields))
    assert rejected is not None
    assert rejected.reason is Rejection.UNSUPPORTED
    assert expected_text in rejected.text


def test_well_formed_hello_from_a_single_rank_replica_passes_validation() -> None:
    assert admission.validate_hello(hello()) is None


def test_rejection_messages_include_the_details_of_their_cause() -> None:
    """Each rejection message names the value that caused it.

    For a process that was reported dead, that is the signal. For a ``min_replicas`` mismatch, it is both
    values. For a full lighthouse, it is the limit.
    """
    dead = admission.reported_dead(Cause(CauseKind.PROCESS_EXIT, signal=9))
    assert dead.reason is Rejection.BURIED
    assert "SIGKILL" in dead.text
    conflict = admission.min_replicas_conflict("train", requested=3, current=2)
    assert conflict.reason is Rejection.MIN_REPLICAS_CONFLICT
    assert "3" in conflict.text
    assert "2" in conflict.text
    assert admission.limit_reached("jobs", 1000).reason is Rejection.FULL
    assert "1000 jobs" in admission.limit_reached("jobs", 1000).text
