"""``procguard kill`` for a lighthouse (the quorum server): evicts a replica from its job.

No signal is sent. The replica is notified of its eviction and must rejoin to continue training. Use
``procguard drain`` for a graceful stop.
"""

from __future__ import annotations

import json

import click

from procguard.admin.commands import kill_replica
from procguard.admin.directory import operator_target
from procguard.admin.query import find, parsed, timeout_of
from procguard.env import parse_name


def evict_replica(
    replica_id: str,
    job: str,
    lighthouse: str | None,
    keys: str | None,
    timeout: str,
    *,
    json_wanted: bool,
    checkpoint_dir: str | None = None,
) -> None:
    """Run ``procguard kill`` against a lighthouse. The arguments are unparsed command-line values."""
    name = parsed("REPLICA", parse_name, replica_id)
    # The checkpoint directory has the lighthouse's address and the job's key. ``--keys`` overrides that key.
    target = (
        operator_target(checkpoint_dir, timeout_of(timeout))
        if checkpoint_dir and not keys
        else find(lighthouse, keys)
    )
    wanted_job = parsed("--job", parse_name, job) if job else ""
    job_id, member = kill_replica(target, name, wanted_job, timeout_of(timeout))
    if json_wanted:
        ended = {"job_id": job_id, "replica_id": name, "incarnation": str(member.incarnation)}
        click.echo(json.dumps(ended, indent=2))
    else:
        click.echo(f"Replica {name} of job {job_id}: incarnation {member.incarnation} was evicted")
