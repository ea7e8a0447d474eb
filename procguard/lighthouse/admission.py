"""Pure functions that decide how the lighthouse (the quorum server) answers a ``Hello``.

Each rank sends a ``Hello`` to join a job or to reconnect. A *member* is a replica group that has joined. It
gets a new generation ID, its *incarnation*, every time it joins. The *holder* is the member that is already
registered under the sender's replica ID.

A reconnecting rank includes its incarnation in the ``Hello``. If that incarnation was evicted, the rank is
not readmitted until it explicitly joins again. Reconnecting is not enough, because even a hung rank
reconnects automatically.

In the code, that incarnation is the sender's ``claim``. A member's ``slots`` are its registered ranks, a
``token`` identifies a process, and ranks that were started together share a ``group_run``. ``join_requests``
applies the decision.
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
    """The lighthouse's decision on a ``Hello``."""

    JOIN = auto()
    """Assign a new incarnation."""
    RESUME = auto()
    """The same process reconnects with the same incarnation."""
    JOIN_GROUP = auto()
    """Add a rank to an existing member."""
    ADOPT = auto()
    """Accept the incarnation in the ``Hello``, which was assigned before the lighthouse restarted."""
    SUPERSEDE_AND_JOIN = auto()
    """Mark the holder as failed, and assign the sender a new incarnation.

    This happens in two cases:

    - The lighthouse has lost contact with the holder.
    - Only some of the holder's ranks have reconnected, and the sender is a new process in place of one of the
      others. The reconnected ranks have training state that the new process lacks, so they cannot form one
      replica.
    """
    SUPERSEDE_AND_ADOPT = auto()
    """Mark the holder as failed, and accept the sender's newer incarnation as in ``ADOPT``.

    A restarted lighthouse rebuilds its member list from the replicas that reconnect. An old incarnation of a
    replica can become the holder if its ``Hello`` arrives first, or if another replica reports a quorum that
    included the old incarnation.
    """
    REJOIN = auto()
    """Tell the sender to join from scratch, because its incarnation is no longer valid."""
    ID_IN_USE = auto()
    """Reject the sender, because another live process has the replica ID."""


def admit(hello: Hello, holder: Member | None, last_notice: Notice | None, epoch: int) -> Admission:
    """Decide how to answer ``hello``.

    Args:
        last_notice: the latest failure or departure notification for the sender's replica ID.
        epoch: the lighthouse's generation number, which increases each time it starts.
    """
    live = holder if holder is not None and holder.live else None
    if hello.claim is None:
        return _admit_without_incarnation(hello, live)
    # An incarnation is a pair of epoch and count, so a later one sorts higher, even across lighthouses.
    claimed = hello.claim.incarnation
    if live is not None and _is_same_process(hello, live) and claimed <= live.incarnation:
        return Admission.RESUME if claimed == live.incarnation else Admission.REJOIN
    # If this lighthouse issued the sender's incarnation and no longer tracks it, the incarnation has ended.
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
    # A member without ranks is a placeholder, known only from the quorum that a peer has reported.
    return Admission.JOIN_GROUP if live.slots else Admission.ADOPT


def _admit_without_incarnation(hello: Hello, live: Member | None) -> Admission:
    """Decide on a new process, or on one that joins again after an eviction.

    ``hello.rounds`` counts the sender's earlier quorum requests, so it is 0 for a new process.
    ``live.prior_requests`` is that count for the first rank of the holder. It is above 0 if that rank has
    trained, was evicted and has joined again, although the new member has not requested a quorum yet.
    """
    if live is None:
        return Admission.JOIN
    if _is_same_process(hello, live):
        return Admission.RESUME
    # A group requests a quorum only after all of its ranks have joined
    gathering = bool(live.slots) and not live.has_requested
    is_same_run = live.group_run == hello.group_run
    if gathering and hello.group_rank not in live.slots:
        # A restarted rank must not share a replica with ranks that are in the middle of training. A count of
        # 0 against 1 shows no restart, because one rank may just have made its first request sooner.
        only_sender_is_new = live.prior_requests > 0 and hello.rounds == 0
        sender_restarted_alone = only_sender_is_new and (live.prior_requests > 1 or not is_same_run)
        holder_restarted_alone = live.prior_requests == 0 and hello.rounds > 1
        if sender_restarted_alone:
            return Admission.SUPERSEDE_AND_JOIN
        if is_same_run and not holder_restarted_alone:
            return Admission.JOIN_GROUP
    # A surviving rank of another start of the group must not displace the holder, even a suspect one.
    if hello.rounds and live.slots and not is_same_run:
        return Admission.ID_IN_USE
    return Admission.SUPERSEDE_AND_JOIN if live.state is MemberState.SUSPECT else Admission.ID_IN_USE


def _is_same_process(hello: Hello, live: Member) -> bool:
    slot = live.slots.get(hello.group_rank)
    return slot is not None and slot.token == hello.token


def rejection(admission: Admission, hello: Hello, holder: Member | None) -> Rejected | None:
    """Return the ``Rejected`` reply to send, or None if there is no reason to reject the sender."""
    if admission is Admission.ID_IN_USE:
        assert holder is not None
        return id_in_use(hello, holder)
    if admission is Admission.JOIN_GROUP:
        assert holder is not None
        same = hello.group_world_size == holder.group_world_size
        return None if same else size_mismatch(hello, holder)
    return None


def id_in_use(hello: Hello, holder: Member) -> Rejected:
    """Build the rejection for a duplicate replica ID, with the host and PID of the conflicting process."""
    slot = holder.slots.get(hello.group_rank) or next(iter(holder.slots.values()))
    which = f"rank {slot.group_rank} of " if holder.group_world_size > 1 else ""
    text = f"{which}replica_id {holder.replica_id!r} is in use by a running process"
    return Rejected(Rejection.ID_IN_USE, text, slot.process.host, slot.process.pid)


def size_mismatch(hello: Hello, holder: Member) -> Rejected:
    return _rejected(
        Rejection.UNSUPPORTED,
        f"group_world_size is {hello.group_world_size}, but other ranks of replica_id {holder.replica_id!r} "
        f"use {holder.group_world_size}; set the same WORLD_SIZE on all ranks",
    )


def validate_hello(hello: Hello) -> Rejected | None:
    """Return a rejection if the job ID, group rank or group size is invalid, and None otherwise."""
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
    """Build the rejection for a process that was reported dead before its ``Hello`` arrived."""
    return _rejected(Rejection.BURIED, f"this process was reported dead: {cause}")


def limit_reached(what: str, limit: int) -> Rejected:
    return _rejected(Rejection.FULL, f"the lighthouse has reached its limit of {limit} {what}")


def min_replicas_conflict(job_id: str, requested: int, current: int) -> Rejected:
    return _rejected(
        Rejection.MIN_REPLICAS_CONFLICT,
        f"min_replicas is {requested}, but job {job_id!r} uses {current}; set the same value on all replicas",
    )


def _rejected(reason: Rejection, text: str) -> Rejected:
    return Rejected(reason, text, "", 0)
