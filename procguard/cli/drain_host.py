"""``procguard drain HOST``: moves one node's ranks of a job without replicas to a spare.

A job trains on gpu1 and gpu2, with gpu3 as a spare. For ``procguard drain gpu2``, ``find_node`` looks up that
host in the lighthouse's status (a ``Snapshot``). ``drain_node`` sends the request, and polls the job's
``run``, which is its rendezvous. The round is canceled (``called_off``), and the next one forms with gpu1 and
gpu3. If it lists gpu2 as ``excluded``, the drain has worked. If gpu2 is merely absent, it has failed or left.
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
    # A node reports its host only if it can take part in a drain.
    nodes = [
        (its_job_id, node)
        for its_job_id, latest in rounds.items()
        for node in latest.nodes
        if node.offer.host
    ]
    found = [
        (its_job_id, node)
        for its_job_id, node in nodes
        if name in (node.name, node.offer.host, node.offer.address)
    ]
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
    """Repeat the request until a round has formed without the node, because a new lighthouse forgets it.

    Unless ``waits`` is set, return as soon as the lighthouse has the request.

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
        is_job_gone = run is None and is_settled
        has_job_ended = run is not None and run.status.end is not RunEnd.OPEN
        if is_job_gone or has_job_ended:
            raise LighthouseError(f"the job ended before {host} was drained")
        if run is None or not run.nodes or run.status.called_off:
            continue  # between two rounds
        if not run.drain_obstacle:  # why no node can be drained now, such as the lack of a spare
            with suppress(LighthouseUnreachable):
                send(Drain(job_id, node.name, node.incarnation, StopScope.GROUP, reason))
                if not is_accepted:
                    click.echo(f"The ranks of {host} will move after the current step")
                is_accepted = True
        elif is_settled:
            raise LighthouseRejected(f"cannot drain {host}: {run.drain_obstacle}")
