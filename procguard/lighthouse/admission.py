"""Admission rules: decide the result of a Hello from its sender and the current holder of its ID. No I/O.

An *incarnation* lasts from when a replica joins until it fails or leaves. A member is *suspect* if the
lighthouse has lost contact with it but has not declared it failed yet. A *listener* is the helper process or
thread that sends a trainer's heartbeats. The *epoch* increases with every start of the lighthouse.

A Hello may carry a *claim*, which names the incarnation that the sender already has. A Hello without a claim
is a request to join, and may get a new incarnation. A Hello with a claim never gets a new one. A listener
repeats its trainer's claim after a reconnect or a lighthouse restart. If a repeated claim could start a new
incarnation, a hung trainer would count as alive as long as its listener runs.
"""

from __future__ import annotations

from enum import Enum, auto

from procguard.lighthouse.members import Member
from procguard.wire.messages import Cause, Hello, Notice, Rejected, Rejection
from procguard.wire.snapshot_messages import MemberState

JOBS_MAX = 1_000
MEMBERS_MAX = 10_000
RANKS_MAX = 1_024
"""The maximum ranks per replica group. A quorum request lists every rank and must fit in one frame."""


class Admission(Enum):
    """The result of a Hello."""

    JOIN = auto()
    """Assign a new incarnation."""
    RESUME = auto()
    """The same process reconnects with the same incarnation."""
    JOIN_GROUP = auto()
    """Add a rank to an existing member."""
    ADOPT = auto()
    """Accept the claimed incarnation, which was assigned before the lighthouse restarted."""
    SUPERSEDE_AND_JOIN = auto()
    """Mark the current holder of the ID as failed, and assign the sender a new incarnation.

    This applies if the holder is suspect. It also applies if the holder is a group that has already trained
    and is rejoining, and the sender is a newly started process for one of the group's missing ranks.
    """
    SUPERSEDE_AND_ADOPT = auto()
    """Mark the holder, which is an earlier incarnation of the sender, as failed, and accept the claim.

    The lighthouse learned of the holder from other members' claims or from a delayed Hello.
    """
    REJOIN = auto()
    """Tell the sender to rejoin, because its claimed incarnation has ended."""
    ID_IN_USE = auto()
    """Reject the sender, because another live process has the replica ID."""


def admit(hello: Hello, holder: Member | None, last_notice: Notice | None, epoch: int) -> Admission:
    """Decide the result of a Hello.

    Args:
        holder: the member that has this replica ID, if any.
        last_notice: the notification for the latest incarnation of this ID that is known to have ended.
        epoch: the lighthouse's current epoch.
    """
    live = holder if holder is not None and holder.live else None
    if hello.claim is None:
        return _admit_without_claim(hello, live)
    claimed = hello.claim.incarnation
    if live is not None and _has_its_slot(hello, live) and claimed <= live.incarnation:
        return Admission.RESUME if claimed == live.incarnation else Admission.REJOIN
    # An incarnation from this epoch that the lighthouse no longer knows must have ended.
    is_from_this_epoch = claimed.epoch >= epoch
    if is_from_this_epoch or (last_notice is not None and claimed <= last_notice.incarnation):
        return Admission.REJOIN
    if live is None:
        return Admission.ADOPT
    if claimed > live.incarnation:
        return Admission.SUPERSEDE_AND_ADOPT
    vacant = claimed == live.incarnation and hello.group_rank not in live.slots
    if not vacant:
        return Admission.REJOIN
    return Admission.JOIN_GROUP if live.slots else Admission.ADOPT


def _admit_without_claim(hello: Hello, live: Member | None) -> Admission:
    if live is None:
        return Admission.JOIN
    if _has_its_slot(hello, live):
        return Admission.RESUME
    gathering = (
        bool(live.slots) and not live.has_requested
    )  # a group requests a quorum only after all of its ranks have joined
    is_same_run = live.group_run == hello.group_run
    if gathering and hello.group_rank not in live.slots:
        # Ranks that have already trained must not form a group with a newly started process. ``rounds``
        # counts a rank's quorum requests, and differs by at most one within a group.
        if live.rounds and not hello.rounds and (live.rounds > 1 or not is_same_run):
            return Admission.SUPERSEDE_AND_JOIN
        if is_same_run and (live.rounds or hello.rounds <= 1):
            return Admission.JOIN_GROUP
    if hello.rounds and live.slots and not is_same_run:
        return Admission.ID_IN_USE
    return Admission.SUPERSEDE_AND_JOIN if live.state is MemberState.SUSPECT else Admission.ID_IN_USE


def _has_its_slot(hello: Hello, live: Member) -> bool:
    slot = live.slots.get(hello.group_rank)
    return slot is not None and slot.token == hello.token


def rejection(admission: Admission, hello: Hello, holder: Member | None) -> Rejected | None:
    """Return the rejection that results from an admission, or None."""
    if admission is Admission.ID_IN_USE:
        assert holder is not None
        return id_in_use(hello, holder)
    if admission is Admission.JOIN_GROUP:
        assert holder is not None
        same = hello.group_world_size == holder.group_world_size
        return None if same else size_mismatch(hello, holder)
    return None


def id_in_use(hello: Hello, holder: Member) -> Rejected:
    """Reject a duplicate replica ID, and name the process that holds it.

    If the holder has several ranks, prefer the process that has the same group rank as the sender.
    """
    slot = holder.slots.get(hello.group_rank) or next(iter(holder.slots.values()))
    which = f"rank {slot.group_rank} of " if holder.group_world_size > 1 else ""
    text = f"{which}replica_id {holder.replica_id!r} is in use by a running process"
    return Rejected(Rejection.ID_IN_USE, text, slot.process.host, slot.process.pid)


def size_mismatch(hello: Hello, holder: Member) -> Rejected:
    """Reject a rank that disagrees with its group about the group's size."""
    return _rejected(
        Rejection.UNSUPPORTED,
        f"group_world_size is {hello.group_world_size}, but other ranks of replica_id {holder.replica_id!r} "
        f"use {holder.group_world_size}; set the same WORLD_SIZE on all ranks",
    )


def unsupported(hello: Hello) -> Rejected | None:
    """Reject a Hello with values that are never valid. Return None for a valid one."""
    if "\0" in hello.job_id:
        return _rejected(Rejection.UNSUPPORTED, "job_id must not contain a NUL character")
    if not hello.group_rank < hello.group_world_size <= RANKS_MAX:
        return _rejected(
            Rejection.UNSUPPORTED,
            f"invalid group_rank {hello.group_rank} for group_world_size {hello.group_world_size}: a group "
            f"has 1 to {RANKS_MAX} ranks, numbered from 0",
        )
    return None


def reported_dead(cause: Cause) -> Rejected:
    """Reject a process whose exit report arrived before its Hello."""
    return _rejected(Rejection.BURIED, f"this process was reported dead: {cause}")


def full(what: str, limit: int) -> Rejected:
    """Reject a job or member that exceeds the lighthouse's limit."""
    return _rejected(Rejection.FULL, f"the lighthouse has reached its limit of {limit} {what}")


def min_replicas_conflict(job_id: str, requested: int, current: int) -> Rejected:
    """Reject a member whose ``min_replicas`` differs from its job's."""
    return _rejected(
        Rejection.MIN_REPLICAS_CONFLICT,
        f"min_replicas is {requested}, but job {job_id!r} uses {current}; set the same value on all replicas",
    )


def _rejected(reason: Rejection, text: str) -> Rejected:
    return Rejected(reason, text, "", 0)
