"""Reads the output of ``procguard status --json``. Pure."""

from __future__ import annotations

import json
from typing import Any


def _jobs(output: str) -> list[dict[str, Any]]:
    return json.loads(output)["jobs"] if output else []


def blames(output: str, replica: int, within_s: float) -> bool:
    """Whether the replica is shown as failed, quarantined or waited for, now or in the last ``within_s``."""
    name = str(replica)
    for job in _jobs(output):
        if health := job["health"]:
            incidents = [*job["incidents"], *health["incidents"]]
            members = [member for member in job["members"] if member["replica_id"] == name]
            if (
                name in health["waited_for"]
                or any(each["replica_id"] == name and each["age_s"] <= within_s for each in incidents)
                or any(member["state"] != "alive" or member["quarantine"] for member in members)
            ):
                return True
    return False


def stalled_jobs(output: str) -> list[str]:
    """Return the IDs of the jobs that are shown as stalled."""
    return [job["job_id"] for job in _jobs(output) if job["health"] and job["health"]["state"] == "stalled"]
