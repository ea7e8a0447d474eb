"""Sends operator commands (kill and drain) to a lighthouse, the server that tracks each job's replicas.

The client must authenticate with an operator key. A command targets one *incarnation* (one membership) of a
replica, so a retry cannot affect a replica that has since restarted.
"""

from __future__ import annotations

import getpass
import os
import socket
import time
from collections.abc import Callable

from procguard.admin.query import Target, ask, exchange
from procguard.errors import LighthouseRejected, LighthouseUnreachable, UsageError
from procguard.system.text import join_names
from procguard.transport.zmq.keys import VARIABLE
from procguard.wire.codec import try_decode
from procguard.wire.messages import Drain, Kill, OperatorAnswer, OperatorResult, clipped
from procguard.wire.snapshot_messages import JobView, MemberState, MemberView, Snapshot

POLL_INTERVAL_S = 0.5
RECONNECT_GRACE_FACTOR = 2
"""How long to wait for replicas to reconnect after a lighthouse restart.

The value is a multiple of the heartbeat timeout. The time is measured from the most recent reconnection.
"""
NAMES_SHOWN_MAX = 20
OPERATOR_KEY_HINT = (
    "requires an operator key: create one with `procguard keys add DIR NAME --operator`, where DIR "
    f"is the lighthouse's --keys directory, and pass its file with --keys or {VARIABLE}. For a job that "
    "procguard-run started with --checkpoint-dir, pass that option instead"
)


def find_live_replica(snapshot: Snapshot, replica_id: str, job_id: str) -> tuple[str, MemberView]:
    """Return the job ID and status of the live replica named ``replica_id``.

    Raises:
        UsageError: No live replica has that name, or the name occurs in several jobs.
    """
    found = [
        (job.job_id, member)
        for job in snapshot.jobs
        for member in job.members
        if member.replica_id == replica_id and job_id in ("", job.job_id)
    ]
    live = [(job, member) for job, member in found if member.state <= MemberState.SUSPECT]
    if len(live) == 1:
        return live[0]
    if live:
        jobs = ", ".join(job for job, _ in live)
        raise UsageError(f"replica {replica_id} is in several jobs ({jobs}): select one with --job")
    if found:
        job, member = found[0]
        state = member.state.name.lower()
        raise UsageError(f"replica {replica_id} of job {job} has already {state}: {member.cause}")
    where = f"in job {job_id}" if job_id else "in any job"
    raise UsageError(
        f"no replica {replica_id} {where}; known replicas: {_format_live_replicas(snapshot.jobs, job_id)}"
    )


def fetch_replica(
    target: Target,
    replica_id: str,
    job_id: str,
    timeout_s: float,
    pause: Callable[[float], None] = time.sleep,
) -> tuple[Snapshot, str, MemberView]:
    """Fetch a snapshot from the lighthouse, and return it with the result of ``find_live_replica``.

    If the lighthouse has just restarted, poll until the replica has had time to reconnect.
    """
    while True:
        snapshot = ask(target, job_id, timeout_s)
        all_reconnected = (
            seconds_since_reconnect(snapshot) > RECONNECT_GRACE_FACTOR * snapshot.settings.heartbeat_timeout_s
        )
        try:
            job, member = find_live_replica(snapshot, replica_id, job_id)
        except UsageError:
            if all_reconnected:
                raise
        else:
            if member.ranks or all_reconnected:  # ``member.ranks`` is empty until the replica reconnects
                return snapshot, job, member
        pause(POLL_INTERVAL_S)


def seconds_since_reconnect(snapshot: Snapshot) -> float:
    """Return the seconds since a replica last reconnected, or the lighthouse's uptime if none has."""
    members = [member for job in snapshot.jobs for member in job.members]
    # An incarnation from an earlier epoch has joined before this lighthouse started.
    reconnected = [member for member in members if member.ranks and member.incarnation.epoch < snapshot.epoch]
    return min([replica.in_state_s for replica in reconnected], default=snapshot.uptime_s)


def _format_live_replicas(jobs: tuple[JobView, ...], job_id: str) -> str:
    names = [
        f"{member.replica_id} (job {job.job_id})"
        for job in jobs
        for member in job.members
        if job_id in ("", job.job_id) and member.state <= MemberState.SUSPECT
    ]
    return join_names(names, NAMES_SHOWN_MAX) or "none"


def send_command(target: Target, message: Kill | Drain, timeout_s: float) -> None:
    """Send a command, retrying until the lighthouse responds.

    Raises:
        LighthouseRejected: The key is not an operator key, or the replica is no longer registered.
        LighthouseUnreachable: There was no response in time.
    """
    try:
        result = exchange(target, message._replace(sender=sender_name()), _decode_result, timeout_s)
    except LighthouseUnreachable as error:
        text = f"The outcome is unknown; check `procguard status` or retry. {error}"
        raise LighthouseUnreachable(text) from None
    if result is OperatorResult.NOT_ALLOWED:
        assert target.keys is not None
        raise LighthouseRejected(
            f"the lighthouse at {target.address} rejected the request: {target.keys.role} "
            f"{target.keys.name} ({target.keys.origin}) is not an operator. {_subcommand(message)} "
            f"{OPERATOR_KEY_HINT}"
        )
    if result is OperatorResult.UNKNOWN:
        raise LighthouseRejected(
            f"replica {message.replica_id} is no longer registered with the lighthouse at {target.address}"
        )


def sender_name() -> str:
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        user = f"user {os.getuid()}"
    return clipped(f"{user} on {socket.gethostname()}")


def _subcommand(message: Kill | Drain) -> str:
    return f"procguard {type(message).__name__.lower()}"


def _decode_result(frame: bytes) -> OperatorResult | None:
    answer = try_decode(frame)
    return answer.result if isinstance(answer, OperatorAnswer) else None


def kill_replica(target: Target, name: str, job: str, timeout_s: float) -> tuple[str, MemberView]:
    """Evict a replica, and return its job ID and its status before the eviction.

    Raises:
        UsageError: There is no such live replica, or no key was given.
        LighthouseRejected: The key is not an operator key.
        LighthouseUnreachable: There was no response in time.
    """
    if target.keys is None:
        raise UsageError(f"procguard kill {OPERATOR_KEY_HINT}")
    job_id, member = find_live_replica(ask(target, job, timeout_s), name, job)
    send_command(target, Kill(job_id, name, member.incarnation), timeout_s)
    return job_id, member
