"""``procguard drain HOST``: moves one node's ranks of a job without replicas to a spare.

A ``Snapshot`` is the lighthouse's status here. Only a job without replicas has a ``run``, which is its
rendezvous. ``run.nodes`` are the nodes of the current round, and ``called_off`` means that this round was
canceled.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

import click

from procguard.admin.commands import POLL_INTERVAL_S, seconds_since_reconnect
from procguard.errors import LighthouseError, LighthouseRejected, LighthouseUnreachable, UsageError
from procguard.system.text import join_names
from procguard.wire.messages import Drain, StopScope
from procguard.wire.rendezvous_messages import RoundNode, RunEnd
from procguard.wire.snapshot_messages import Snapshot

SETTLE_S = 5.0
"""How long the nodes and spares may take to report to a new lighthouse."""


def find_node(snapshot: Snapshot, name: str, job_id: str) -> tuple[str, RoundNode] | None:
    """Return the job and the node with this name, host or address, or None if it may be a replica's name.

    Raises:
        UsageError: the name is unknown or ambiguous.
    """
    jobs = [job for job in snapshot.jobs if job_id in ("", job.job_id)]
    if any(member.replica_id == name for job in jobs if job.run is None for member in job.members):
        return None
    rounds = {job.job_id: job.run.round for job in jobs if job.run and job.run.round}
    nodes = [(job, node) for job, latest in rounds.items() for node in latest.nodes if node.offer.host]
    found = [(job, node) for job, node in nodes if name in (node.name, node.offer.host, node.offer.address)]
    if len(found) > 1:
        names = join_names([node.name for _, node in found])
        raise UsageError(f"{name} runs several launchers: name one of {names}")
    if nodes and not found and all(job.run for job in jobs):
        hosts = join_names(sorted({node.offer.host for _, node in nodes}))
        raise UsageError(f"{name} runs none of the job's ranks: name one of {hosts}")
    return found[0] if found else None


def drain_node(
    job_id: str,
    node: RoundNode,
    reason: str,
    fetch: Callable[[], Snapshot],
    send: Callable[[Drain], None],
    *,
    waits: bool,
) -> None:
    """Repeat the request until a round has formed without the node, because a takeover can drop it.

    Raises:
        LighthouseRejected: the job cannot do without the node.
        LighthouseError: the job has ended, or has lost the node.
    """
    host = node.offer.host
    is_accepted = False
    while waits or not is_accepted:
        time.sleep(POLL_INTERVAL_S)
        snapshot = fetch()
        run = next((job.run for job in snapshot.jobs if job.job_id == job_id), None)
        # With another epoch, the lighthouse has restarted. A missing job or spare may just not be back yet.
        is_settled = seconds_since_reconnect(snapshot) > SETTLE_S or snapshot.epoch == node.incarnation.epoch
        if run and run.nodes and node.name not in run.nodes:
            if all(exclusion.node != node.name for exclusion in run.status.excluded):
                raise LighthouseError(f"{host} left the job before it was drained")
            click.echo(f"The job continues without {host}. Its launcher is idle, and SIGTERM stops it")
            return
        if is_settled if run is None else run.status.end is not RunEnd.OPEN:
            raise LighthouseError(f"the job ended before {host} was drained")
        if run is None or not run.nodes or run.status.called_off:
            continue
        if not run.drain_obstacle:
            with suppress(LighthouseUnreachable):
                send(Drain(job_id, node.name, node.incarnation, StopScope.GROUP, reason))
                if not is_accepted:
                    click.echo(f"The ranks of {host} will move after the current step")
                is_accepted = True
        elif is_settled:
            raise LighthouseRejected(f"cannot drain {host}: {run.drain_obstacle}")
