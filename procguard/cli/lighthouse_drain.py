"""``procguard drain``: stops a replica gracefully and waits until it has left the job.

The command sends a drain request to the lighthouse (the quorum server). When the next quorum forms, the
lighthouse forwards the request to the replica. ``Manager.should_stop()`` then returns True in the training
loop. Unlike ``procguard kill``, this loses no training step.

The lighthouse does not persist drain requests, so the command resends them after a lighthouse restart.

The command has two other forms. In a job without replicas, it moves the ranks of a host (``drain_host``).
With ``--whole-job`` and ``--checkpoint-dir``, it stops the job through the lighthouse if it can, and
otherwise through a file (``drain_directory``).

A ``Snapshot`` is the lighthouse's status here. In it, a job with a ``run`` is a rendezvous, whose members are
nodes instead of replicas. The *lease* in the checkpoint directory names the lighthouse, and has a ``key`` if
the directory holds a key that authorizes commands.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

import click

from procguard.admin.commands import (
    OPERATOR_KEY_HINT,
    POLL_INTERVAL_S,
    RECONNECT_GRACE_FACTOR,
    fetch_replica,
    seconds_since_reconnect,
    send_command,
)
from procguard.admin.directory import ORIGIN, JobExited, await_lighthouse, follow, operator_target
from procguard.admin.query import Target, ask, find, parsed, timeout_of
from procguard.cli.drain_directory import ACCEPTED, has_own_token, request_stop
from procguard.cli.drain_host import drain_node, find_node
from procguard.cli.job_directory import JobDirectory
from procguard.cli.status_and_kill import DIRECTORY_KEY, keys_option, lighthouse_option, timeout_option
from procguard.client.rendezvous.connect import JOB_PREFIX
from procguard.env import parse_name
from procguard.errors import LighthouseError, LighthouseRejected, LighthouseUnreachable, UsageError
from procguard.guard.cli.find_guard import not_empty
from procguard.lighthouse.lease import find_lighthouse
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.storage.locations import locate
from procguard.wire.messages import Drain, Incarnation, StopScope
from procguard.wire.node_list_messages import ALL_LAUNCHERS
from procguard.wire.snapshot_messages import MemberState, MemberView, Snapshot

SLOW_DRAIN_HINT_S = 30.0
"""If a drain takes this long, remind the user that the training loop must check ``should_stop()``."""


class DrainTarget(NamedTuple):
    """A replica that is being drained. ``incarnation`` is an ID that changes whenever the replica rejoins."""

    job_id: str
    replica_id: str
    incarnation: Incarnation

    def find_in(self, snapshot: Snapshot) -> MemberView | None:
        """Look up this incarnation in the lighthouse's status. Return None if it is not listed."""
        for job in snapshot.jobs:
            for member in job.members:
                if (job.job_id, member.replica_id, member.incarnation) == self:
                    return member
        return None

    def may_be_running(self, snapshot: Snapshot) -> bool:
        """Return whether the replica is alive or suspect, or may yet reconnect to a restarted lighthouse."""
        member = self.find_in(snapshot)
        if member is None:
            return (
                seconds_since_reconnect(snapshot)
                < RECONNECT_GRACE_FACTOR * snapshot.settings.heartbeat_timeout_s
            )
        return member.state <= MemberState.SUSPECT


class _LighthouseLink(NamedTuple):
    """Reaches a job's lighthouse. With a ``directory``, it follows a takeover by another node."""

    initial: Target
    """The lighthouse's address at the start of the command, and the keys for it."""
    directory: str | None
    job_id: str
    timeout_s: float

    def locate(self) -> Target:
        return follow(self.directory, self.initial) if self.directory else self.initial

    def fetch(self) -> Snapshot:
        if self.directory:
            _, snapshot = await_lighthouse(self.directory, self.initial, self.timeout_s)
            return snapshot
        return ask(self.initial, self.job_id, self.timeout_s)

    def send(self, request: Drain) -> None:
        send_command(self.locate(), request, self.timeout_s)


@click.command()
@click.argument("replica", metavar="[REPLICA|HOST]", required=False)
@click.option(
    "--reason", default="", metavar="TEXT", help="Reason to record in the trainer and lighthouse logs."
)
@click.option("--whole-job", is_flag=True, help="Stop the whole job after its current step.")
@click.option("--no-wait", is_flag=True, help="Do not wait for the replica or the job to stop.")
@click.option(
    "--job",
    default="",
    metavar="ID",
    callback=not_empty,
    help="Job of the replica, if its name is ambiguous.",
)
@lighthouse_option
@keys_option
@timeout_option
def drain(
    *,
    replica: str | None,
    reason: str,
    whole_job: bool,
    no_wait: bool,
    job: str,
    lighthouse: str | None,
    keys: str | None,
    timeout: str,
) -> None:
    """Stop a replica gracefully after its next step, or move the ranks of a host.

    The other replicas continue without losing a step. If the training script sets checkpoint_dir, the replica
    saves a checkpoint and exits. Otherwise its training loop must check manager.should_stop(). Requires
    --checkpoint-dir or an operator key.

    In a job without replicas, name a HOST. All workers save their state after the current step, and restart
    with a spare in its place, or without it if --nnodes allows that.

    With --checkpoint-dir and --whole-job, REPLICA is optional. The job saves its state and exits on all
    nodes. This works on any host that can write to the directory.
    """
    directory = click.get_current_context().meta.get(DIRECTORY_KEY)
    timeout_s = timeout_of(timeout)
    if whole_job and directory:
        if replica is not None or job:
            _check_selection(JobDirectory(directory), replica, job, keys, timeout_s)
        _drain_job(JobDirectory(directory), keys, reason, timeout_s, waits=not no_wait)
        return
    if replica is None:
        raise UsageError("name the REPLICA to stop, or pass --checkpoint-dir and --whole-job")
    name = parsed("REPLICA", parse_name, replica)
    if directory:
        lighthouse = str(find_lighthouse(locate(directory)))
    target = operator_target(directory, timeout_s) if directory and not keys else find(lighthouse, keys)
    if target.keys is None:
        raise UsageError(f"procguard drain {OPERATOR_KEY_HINT}")
    wanted_job = parsed("--job", parse_name, job) if job else ""
    link = _LighthouseLink(target, directory, wanted_job, timeout_s)
    with _until_job_exits(directory or ""):
        if not whole_job and (found := find_node(ask(target, wanted_job, timeout_s), name, wanted_job)):
            job_id, node = found
            drain_node(job_id, node, reason, link.fetch, link.send, waits=not no_wait)
        else:
            scope = StopScope.JOB if whole_job else StopScope.GROUP
            _drain_replica(link.locate, name, wanted_job, scope, reason, timeout_s, waits=not no_wait)


def _drain_replica(
    locate_lighthouse: Callable[[], Target],
    name: str,
    wanted_job: str,
    scope: StopScope,
    reason: str,
    timeout_s: float,
    *,
    waits: bool,
) -> None:
    snapshot, job_id, member = fetch_replica(locate_lighthouse(), name, wanted_job, timeout_s)
    (wanted,) = [view for view in snapshot.jobs if view.job_id == job_id]
    if wanted.run is not None:
        raise UsageError(f"{name} is a node of an elastic job: send SIGTERM to its procguard-run instead")
    whole_job = scope is StopScope.JOB

    def request_drain(replica: DrainTarget) -> None:
        send_command(locate_lighthouse(), Drain(*replica, scope, reason), timeout_s)

    request_drain(DrainTarget(job_id, name, member.incarnation))
    who = (
        f"All replicas of job {job_id} will stop"
        if whole_job
        else f"Replica {name} of job {job_id} will stop"
    )
    click.echo(f"{who} after the next step")
    if waits:
        living = [other for other in wanted.members if other.state <= MemberState.SUSPECT]
        ending = living if whole_job else [member]
        draining = [DrainTarget(job_id, other.replica_id, other.incarnation) for other in ending]
        wait_for_drain(
            dict.fromkeys(draining, snapshot.epoch),
            lambda: ask(locate_lighthouse(), job_id, timeout_s),
            request_drain,
        )


def _check_selection(
    directory: JobDirectory, replica: str | None, job_id: str, keys: str | None, timeout_s: float
) -> None:
    """Raise unless ``replica`` and ``job_id`` select the job that runs in the directory."""
    if (lease := directory.held_lease) and lease.key:
        target = find(lease.address, keys) if keys else operator_target(directory.name, timeout_s)
        for job in await_lighthouse(directory.name, target, timeout_s)[1].jobs:
            replicas = [member.replica_id for member in job.members if job.run is None]
            is_job = job_id in ("", job.job_id, job.job_id.removeprefix(JOB_PREFIX))
            if is_job and (replica is None or replica in replicas):
                return
    words = []
    if replica is not None:
        words.append(repr(replica))
    if job_id:
        words.append(f"--job {job_id!r}")
    raise UsageError(
        f"--whole-job stops everything that runs in {directory.name!r}, so {' '.join(words)} would have no "
        "effect; remove one of them"
    )


def _drain_job(job: JobDirectory, keys: str | None, reason: str, timeout_s: float, *, waits: bool) -> None:
    """Stop a whole job, preferably through the lighthouse, where replicas agree on their last step."""
    lease = job.held_lease
    if keys and not (lease and lease.key):
        raise UsageError(f"no job with a key runs in {job.name!r}, so --keys would have no effect; remove it")
    with _until_job_exits(job.name):
        lighthouse = _usable_lighthouse(job, keys, timeout_s)
        if lighthouse is not None:
            _stop_job(job.name, lighthouse, reason, timeout_s, waits=waits)
        else:
            request_stop(job, reason, timeout_s, waits=waits)


def _usable_lighthouse(job: JobDirectory, keys: str | None, timeout_s: float) -> Target | None:
    """Return the lighthouse that can stop the job, or None to use a request file, which needs no key."""
    lease = job.held_lease
    if lease is None:
        return None
    if keys:  # the user has passed --keys
        return find(lease.address, keys)
    if not lease.key:  # the directory has no key that authorizes commands
        return None
    if has_own_token(job):  # a job without a lighthouse runs, and the lease remains from a killed launch
        return None
    if _is_out_of_reach(job, timeout_s):
        return None
    try:
        return operator_target(job.name, timeout_s)
    except (LighthouseUnreachable, UsageError):
        return None


def _is_out_of_reach(job: JobDirectory, timeout_s: float) -> bool:
    """Return whether this host cannot reach a lighthouse whose node is alive, as behind a firewall.

    A dead node does not count, because another node takes over, and ``_stop_job`` waits for that.
    """
    address = job.lighthouse
    before = job.held_lease
    # An earlier release, which records no ``mode``, can only be stopped through its lighthouse.
    polls_request_files = bool(job.record and job.record.facts.mode)
    if not (before and polls_request_files):
        return False
    if address is None:
        return True
    with suppress(LighthouseUnreachable):
        ask(Target(address, ORIGIN), "", timeout_s)
        return False
    job.refresh()
    # A renewal of the lease during the failed request shows that the node is alive.
    return job.lease is not None and job.lease.holder == before.holder and job.lease.number > before.number


def _stop_job(directory: str, target: Target, reason: str, timeout_s: float, *, waits: bool) -> None:
    """Repeat the requests until the job exits, because a crash or a takeover can drop them."""
    is_accepted = False
    with _until_job_exits(directory):
        while waits or not is_accepted:
            target, snapshot = await_lighthouse(directory, target, timeout_s)
            with suppress(LighthouseUnreachable, LighthouseRejected):
                for request in stop_requests(snapshot, reason):
                    send_command(target, request, timeout_s)
                if not is_accepted:
                    click.echo(ACCEPTED)
                is_accepted = True
            time.sleep(POLL_INTERVAL_S)


def stop_requests(snapshot: Snapshot, reason: str) -> list[Drain]:
    """Return the requests that stop everything at a lighthouse.

    Replicas agree on their last step. If none is running, the launchers stop as they do on SIGTERM. That is
    unnecessary once the outcome is final: the replicas have ended the job, and none will train again.
    """
    jobs = [job for job in snapshot.jobs if job.run is None]
    live = [(job, member) for job in jobs for member in job.members if member.state <= MemberState.SUSPECT]
    if not live and not any(job.outcome and job.outcome.is_final for job in jobs):
        return [Drain(ALL_LAUNCHERS, ALL_LAUNCHERS, Incarnation(0, 0), StopScope.JOB, reason)]
    return [
        Drain(job.job_id, replica.replica_id, replica.incarnation, StopScope.JOB, reason)
        for job, replica in live
    ]


@contextmanager
def _until_job_exits(directory: str) -> Iterator[None]:
    try:
        yield
    except JobExited:
        click.echo("The job has exited")
        with suppress(OSError):  # the last write may have failed
            steps = CheckpointDirectory(locate(directory)).steps()
            click.echo(
                f"The newest checkpoint has step {steps[0]}" if steps else f"{directory} has no checkpoint"
            )


def wait_for_drain(
    draining: dict[DrainTarget, int],
    fetch_snapshot: Callable[[], Snapshot],
    request_drain: Callable[[DrainTarget], None],
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until each replica in ``draining`` has left the job or failed.

    Args:
        draining: Maps each replica to the lighthouse epoch in which its drain request was sent. The epoch
            changes whenever the lighthouse restarts.

    Raises:
        LighthouseError: A replica failed while draining.
    """
    hint_at = time.monotonic() + SLOW_DRAIN_HINT_S
    failed = []
    while draining:
        sleep(POLL_INTERVAL_S)
        try:
            snapshot = fetch_snapshot()
            _resend_after_restart(draining, snapshot, request_drain)
        except LighthouseUnreachable as error:
            click.echo(f"{error}; still waiting", err=True)
            continue
        for replica in [replica for replica in draining if not replica.may_be_running(snapshot)]:
            del draining[replica]
            member = replica.find_in(snapshot)
            if member is not None and member.state is MemberState.FAILED:
                failed.append(f"{replica.replica_id} ({member.cause})")
            else:
                step = f" at step {member.step}" if member is not None else ""
                click.echo(f"Replica {replica.replica_id} has left{step}")
        if draining and time.monotonic() > hint_at:
            hint_at = float("inf")
            names = ", ".join(replica.replica_id for replica in draining)
            click.echo(
                f"Still running: {names}. The training loop must check manager.should_stop()", err=True
            )
    if failed:
        raise LighthouseError(f"failed while draining: {', '.join(failed)}")


def _resend_after_restart(
    draining: dict[DrainTarget, int], snapshot: Snapshot, request_drain: Callable[[DrainTarget], None]
) -> None:
    """After a lighthouse restart, resend the drain request for each replica that has reconnected.

    The lighthouse would discard a request that arrived before the replica reconnected.
    """
    for replica, epoch in draining.items():
        member = replica.find_in(snapshot)
        if epoch != snapshot.epoch and member and member.ranks and replica.may_be_running(snapshot):
            request_drain(replica)
            draining[replica] = snapshot.epoch
