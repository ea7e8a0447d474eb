"""Defines which launchers belong to one job. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256

from procguard.env import Address
from procguard.wire.messages import clipped

COMMAND_SHOWN_MAX = 200


def describe_launch(
    options: str, job_id: str, launch_id: str, home: Address | None, command: Sequence[str], directory: str
) -> str:
    """Return the text that must be equal on all nodes of a job. Error messages show it.

    The script and its arguments are part of it only if nothing else names the job, because a job with an ID
    or an address may pass different arguments on each node. The host of ``home`` is left out, because nodes
    may know it by different names.
    """
    parts = [options]
    parts += [f"port {home.port}"] if home else []
    parts += [f"job ID {job_id!r}"] if job_id else []
    parts += [f"launch ID {launch_id!r}"] if launch_id else []
    if home and directory and not job_id:
        parts.append(f"--checkpoint-dir {directory!r}")
    if not (home or job_id):
        parts.append(f"command {' '.join(command)[:COMMAND_SHOWN_MAX]!r} #{digest(command)[:8]}")
    return clipped(", ".join(parts))


def digest(words: Sequence[str]) -> str:
    return sha256(repr(list(words)).encode(errors="replace")).hexdigest()[:32]
