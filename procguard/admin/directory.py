"""Finds the lighthouse and the key of the job that runs in a checkpoint directory.

Commands such as ``procguard drain --checkpoint-dir`` use this, and pass the directory's path or URL as
``name``. The directory holds the *lease*: numbered records with the address of the lighthouse (the job's
coordination server). In a job with several nodes, the hosting node keeps renewing the lease. If that node is
lost, another one *takes over* with a new address.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress

from procguard.admin.query import Target, ask
from procguard.client.job_key import load_job_key
from procguard.env import parse_address
from procguard.errors import LighthouseError, LighthouseUnreachable, UsageError
from procguard.lighthouse.lease import find_lease, read_lease
from procguard.snapshots.storage.locations import BucketUrl, Location, locate, storage_at
from procguard.transport.zmq.job_keys import SINGLE_NODE
from procguard.wire.lease_record import JOB_KEY_FILE, LEASE_DIRECTORY, LeaseRecord
from procguard.wire.snapshot_messages import Snapshot

ORIGIN = "from --checkpoint-dir"
POLL_S = 0.2
TAKEOVER_S = 25.0


class JobExited(LighthouseError):
    """The job's launchers have released the lease."""


def operator_target(name: str, timeout_s: float) -> Target:
    """Return the address and the key with which to send commands to the directory's job.

    Raises ``UsageError`` or ``LighthouseUnreachable`` unless the directory's job can be commanded.
    """
    directory = locate(name)
    record = find_lease(directory)
    if not record.key:
        raise UsageError(
            f"the job in {name!r} has no key, so its lighthouse accepts no commands. Use `procguard drain "
            "--whole-job`, or send SIGTERM to a procguard-run. A new job has a key if it is started with "
            "--checkpoint-dir, and without --master-addr or --rdzv-endpoint"
        )
    keys = load_job_key(directory)
    if keys is None or keys.public != record.key:
        raise UsageError(
            f"{directory / JOB_KEY_FILE} is missing or is not the job's key. Retry in 10 seconds"
        )
    # A job on one node writes its lease only once, and its lighthouse listens only on loopback.
    is_renewed = keys.name != SINGLE_NODE
    if not _is_original(directory, record, timeout_s, is_renewed=is_renewed):
        raise LighthouseUnreachable(
            f"no job is running in {name!r}: no node writes to it. If it is a copy, pass the original"
        )
    target = Target(parse_address(record.address), ORIGIN, keys)
    if not is_renewed and record.host != socket.gethostname():
        raise UsageError(f"the job in {name!r} has one node, so run this command there, on {record.host}")
    target, _ = await_lighthouse(name, target, timeout_s)
    return target


def await_lighthouse(name: str, target: Target, timeout_s: float) -> tuple[Target, Snapshot]:
    """Return the job's lighthouse and its status, after any takeover. Raises ``JobExited``."""
    deadline = time.monotonic() + TAKEOVER_S + timeout_s
    while time.monotonic() < deadline:
        target = follow(name, target)
        with suppress(LighthouseUnreachable):
            return target, ask(target, "", timeout_s)
    raise LighthouseUnreachable(
        f"the lighthouse of the job in {name!r} does not respond at {target.address}, and no node has taken "
        "over. Check that the job is running, and that this host can reach that port"
    )


def follow(name: str, target: Target) -> Target:
    """Return ``target`` with the address that the lighthouse has now. Raises ``JobExited``."""
    with suppress(OSError):
        record = read_lease(locate(name))
        if record is not None and not record.address:  # unreadable for now
            return target
        if record is None or record.is_released or (target.keys and record.key != target.keys.public):
            raise JobExited(f"the job in {name!r} has exited")
        return target._replace(address=parse_address(record.address))
    return target


def _is_original(directory: Location, record: LeaseRecord, timeout_s: float, *, is_renewed: bool) -> bool:
    """Return whether the running job uses this very directory, rather than one that it was copied from.

    A copy has the lease and the key too, but a command for it must not stop the original's job.
    """
    if isinstance(directory, BucketUrl):
        # A bucket has no inodes, so without renewals, a copy cannot be recognized.
        if not is_renewed:
            return True
    else:
        with suppress(OSError):
            if record.inode == storage_at(directory).identity(LEASE_DIRECTORY):
                return True
    # Inodes can differ between the hosts that mount a file system. A renewal is proof too: a copy gets none.
    deadline = time.monotonic() + timeout_s
    while is_renewed and time.monotonic() < deadline:
        time.sleep(POLL_S)
        newest = find_lease(directory)
        if newest.number > record.number:
            return newest.key == record.key
    return False
