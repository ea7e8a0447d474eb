"""The *job key*: one key pair that admits all processes of a job to the lighthouse that its launcher hosts.

A client with any other key is a *guest*. ``lighthouse.service`` lets it read the status, and the node list,
from which a launcher learns whose lighthouse this is. A CURVE client must know the server's public key, and a
guest knows only the address. All these lighthouses therefore have the same key pair, which is no secret. It
authenticates nothing, and does not help to pose as a client or to decrypt a recorded connection.
"""

from __future__ import annotations

from functools import cache
from hashlib import sha256

from procguard.transport.base import ANY_HOLDER
from procguard.transport.zmq.keys import (
    MEMBER,
    OPERATOR,
    KeyIdentity,
    MemberKeys,
    ServerKeys,
    SingleKeyAllowList,
    new_pair,
    public_key_of,
)

SINGLE_NODE = "single-node"
"""The name of the key of a job on one node. Other keys are named after the job's ``PROCGUARD_JOB_KEY``.

A worker that was started by hand identifies its job by that name.
"""
_SERVER_SECRET = sha256(b"procguard: a lighthouse that admits guests").hexdigest()


@cache
def _server_public() -> str:
    return public_key_of(_SERVER_SECRET)


def new_job_key(name: str) -> MemberKeys:
    return MemberKeys("the job key", KeyIdentity(OPERATOR, name), *new_pair(), _server_public())


def new_guest_key() -> MemberKeys:
    return MemberKeys("a temporary key", KeyIdentity(MEMBER, "guest"), *new_pair(), _server_public())


def is_job_key(keys: MemberKeys) -> bool:
    """Return whether ``keys`` are for a launcher's lighthouse, which a guest's are too."""
    return keys.server == _server_public()


def server_keys(job_public: str) -> ServerKeys:
    """Return the keys of a lighthouse that admits the job key with this public part."""
    # All users of the job share the key, so it names no particular operator.
    allowed = SingleKeyAllowList(job_public, KeyIdentity(OPERATOR, ANY_HOLDER))
    return ServerKeys("the launcher", _server_public(), _SERVER_SECRET, allowed, admits_guests=True)
