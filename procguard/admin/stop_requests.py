"""Asks a job to stop through a file in its checkpoint directory, which needs no key and no network.

The file's name has the random token of one launcher process, so a later launch never reads it. That launcher
acknowledges the request by deleting the file. The file is in a directory that the launcher keeps writing to,
because an NFS client caches the absence of a file until its directory changes.
"""

from __future__ import annotations

from hashlib import sha256

from procguard.snapshots.storage.interface import Storage
from procguard.wire.messages import clipped

BYTES_MAX = 4096


def request_file(subdirectory: str, token: str) -> str:
    """Return the path of the file that requests a stop from the launcher with this ``token``.

    The token is hashed, because one from a damaged record could name another path.
    """
    return f"{subdirectory}/stop-{sha256(token.encode()).hexdigest()[:32]}"


def read_request(storage: Storage, file: str) -> str:
    """Return the operator and the reason, or an empty string without a request. Raises ``OSError``."""
    try:
        return clipped(storage.read(file, BYTES_MAX).decode(errors="replace"))
    except FileNotFoundError:
        return ""
