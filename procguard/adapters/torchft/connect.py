"""Connects the torchft-compatible classes to a lighthouse, the server that forms quorums.

torchft's constructors have no arguments for ProcGuard's own settings, such as the job ID and authentication
keys, so these are read from environment variables.
"""

from __future__ import annotations

from dataclasses import dataclass

from procguard.adapters.torchft.messages import GroupDescription
from procguard.client.job_key import key_for
from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import MemberOptions, Membership
from procguard.client.options import DEFAULT_JOB, provenance_of
from procguard.env import Address, TrainerSettings, parse_address
from procguard.errors import UsageError
from procguard.transport.zmq.key_files import member_keys
from procguard.transport.zmq.keys import MemberKeys


@dataclass(frozen=True)
class Endpoint:
    """A lighthouse address, with the job ID and keys needed to connect."""

    address: Address
    display_address: str
    job_id: str
    keys: MemberKeys | None


def make_endpoint(address: str, replica_id: str = "") -> Endpoint:
    """Parse ``address``, and read the job ID and keys from the environment.

    Raises:
        UsageError: the address or an environment variable is invalid.
    """
    if not isinstance(address, str):
        raise UsageError(
            f"the lighthouse address is {address!r}; expected a string, such as 'http://host:29510'"
        )
    found = TrainerSettings.read()
    parsed = parse_address(address)
    keys = member_keys(found.keys, replica_id.partition(":")[0])  # torchft's replica IDs are "name:uuid"
    return Endpoint(parsed, str(parsed), found.job_id or DEFAULT_JOB, key_for(parsed, keys, found))


def become_member(
    group: GroupDescription, group_rank: int, connect_timeout_s: float, observer: FailureObserver
) -> Membership:
    """Join the lighthouse as one rank of a replica group.

    Raises:
        LighthouseUnreachable, LighthouseRejected: the rank could not join within ``connect_timeout_s``.
        UsageError: an environment variable is invalid.
    """
    endpoint = make_endpoint(group.lighthouse, group.replica_id)
    found = TrainerSettings.read()
    options = MemberOptions(
        lighthouse=endpoint.address,
        lighthouse_description=endpoint.display_address,
        job_id=endpoint.job_id,
        replica_id=group.replica_id,
        group_rank=group_rank,
        group_world_size=group.world_size,
        group_run=group.run if group.world_size > 1 else "",
        connect_timeout_s=connect_timeout_s,
        proactive=found.proactive_recovery is not False,
        keys=endpoint.keys,
        provenance=provenance_of(found),
        departure_file=found.departure_file,
    )
    host = local_address_toward(endpoint.address.host, endpoint.address.port, connect_timeout_s)
    return Membership(options, host, observer)
