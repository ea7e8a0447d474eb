"""Identifies a job with replicas, so that a checkpoint directory can tell its own job from another.

A ``Job`` has a name and *places*. Two jobs with the same name are the same if they share a place. The place
is the job's ``PROCGUARD_JOB_KEY``, an ID that all of its nodes share, if its lighthouse can move between
them. Otherwise, the places are all addresses of the lighthouse's host, because replicas may refer to that
host in different ways.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address

from procguard.client.options import ManagerOptions
from procguard.env import TrainerSettings
from procguard.snapshots.format import Job
from procguard.transport.zmq.job_keys import SINGLE_NODE, is_job_key


def job_of(options: ManagerOptions) -> Job:
    """Return the identity of the job that a Manager with these options joins."""
    settings = TrainerSettings.read()
    # Only a lighthouse that can move has a ``lighthouse_file``.
    if settings.lighthouse_file and settings.job_key:
        return Job(f"job {options.job_id!r}", (settings.job_key,))
    # A replica that was started by hand lacks those environment variables, but its credentials are named
    # after the same ID. The name ``SINGLE_NODE`` is common to all jobs on one node, and so identifies none.
    if options.keys and is_job_key(options.keys) and options.keys.name != SINGLE_NODE:
        return Job(f"job {options.job_id!r}", (options.keys.name,))
    places = _addresses(options.lighthouse.host)
    # A loopback address is the same on every host, so use the addresses by which other hosts know this one.
    if any(_is_loopback(place) for place in places):
        places = {address for address in _addresses(socket.gethostname()) if not _is_loopback(address)}
    name = f"job {options.job_id!r} of the lighthouse on port {options.lighthouse.port}"
    return Job(name, tuple(sorted(places)))


def _addresses(host: str) -> set[str]:
    with suppress(OSError):
        return {host, *(str(info[4][0]) for info in socket.getaddrinfo(host, None))}
    return {host}


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ip_address(address).is_loopback
    return False
