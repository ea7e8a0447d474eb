"""Stores the job key in the checkpoint directory, and decides whether a trainer needs it.

The *job key* is the credential with which a job's processes connect to the lighthouse (the coordination
server) that their launcher, ``procguard-run``, has started.

Users who can write to the directory can already change the weights, so they can also read the key.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from tempfile import mkstemp

from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.env import Address, TrainerSettings
from procguard.errors import ConfigError, LighthouseUnreachable, UsageError
from procguard.snapshots.storage.locations import Location, locate, storage_at
from procguard.transport.address_file import current_address
from procguard.transport.zmq.handshakes import Access, probe_access
from procguard.transport.zmq.job_keys import is_job_key
from procguard.transport.zmq.key_files import KEY_FILE_BYTES_MAX
from procguard.transport.zmq.keys import MemberKeys
from procguard.wire.lease_record import JOB_KEY_FILE

STORAGE_RETRY_S = 5.0
POLL_S = 0.1
PERMISSION_HINT = "Only users who can write to the checkpoint directory have access to its job"


def read_job_key(directory: Location) -> MemberKeys | None:
    """Return the stored key, or None if it is missing or damaged. Raises ``OSError``."""
    with suppress(FileNotFoundError, UnicodeDecodeError, ConfigError):
        content = storage_at(directory, STORAGE_RETRY_S).read(JOB_KEY_FILE, KEY_FILE_BYTES_MAX)
        return MemberKeys.from_text(content.decode("ascii"), str(directory / JOB_KEY_FILE))
    return None


def load_job_key(directory: Location) -> MemberKeys | None:
    """Like ``read_job_key``, but raises ``UsageError``."""
    try:
        return read_job_key(directory)
    except OSError as error:
        raise UsageError(
            f"cannot read {directory / JOB_KEY_FILE}: {error.strerror or error}. {PERMISSION_HINT}"
        ) from None


def store_job_key(directory: Location, keys: MemberKeys) -> None:
    """Write the key unless it is there, and match its permissions to the directory's. Raises ``OSError``."""
    stored = None
    content = keys.to_text().encode()
    with suppress(PermissionError):  # the key of another user's earlier job
        stored = read_job_key(directory)
    is_stored = stored is not None and stored.public == keys.public
    if not isinstance(directory, Path):  # a bucket, which has no file permissions
        if not is_stored:
            storage_at(directory, STORAGE_RETRY_S).put(JOB_KEY_FILE, content)
        return
    path = directory / JOB_KEY_FILE
    if is_stored:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as existing:
            _share_with_writers(existing.fileno(), directory)
        return
    descriptor, temporary = mkstemp(dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            _share_with_writers(descriptor, directory)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _share_with_writers(descriptor: int, directory: Path) -> None:
    """Make the open key file readable by the users who can write to ``directory``.

    Errors are ignored, because some mounts have fixed owners and modes.
    """
    status = directory.stat()
    mode = 0o600
    with suppress(OSError):
        os.fchown(descriptor, status.st_uid if os.geteuid() == 0 else -1, status.st_gid)
        if status.st_mode & stat.S_IWGRP:
            mode |= stat.S_IRGRP
    if status.st_mode & stat.S_IWOTH:
        mode |= stat.S_IRGRP | stat.S_IROTH
    with suppress(OSError):
        os.fchmod(descriptor, mode)


def key_for(address: Address, keys: MemberKeys | None, settings: TrainerSettings) -> MemberKeys | None:
    """Return ``keys``, unless they are the launcher's and the script has chosen a server without keys."""
    if keys is None or not is_job_key(keys) or _is_launcher_lighthouse(address, settings):
        return keys
    return None if probe_access(address.host, address.port) in (Access.OPEN, Access.UNKNOWN) else keys


def find_job_key(
    address: Address, where: str, directory: str, settings: TrainerSettings, timeout_s: float
) -> MemberKeys | None:
    """For a trainer that was started by hand, return the key in ``directory`` if the lighthouse needs it."""
    # The launcher hosts this lighthouse, and would have passed the key if there were one.
    if _is_launcher_lighthouse(address, settings) and settings.lighthouse_file:
        return None
    deadline = time.monotonic() + timeout_s
    while (access := probe_access(address.host, address.port)) is Access.UNKNOWN:
        if time.monotonic() > deadline:
            raise LighthouseUnreachable(explain_unreachable(where, timeout_s))
        time.sleep(POLL_S)
    if access is not Access.JOB_KEY:
        return None
    # A launcher stores the key after it has started the lighthouse.
    while (keys := load_job_key(locate(directory))) is None and time.monotonic() < deadline:
        time.sleep(POLL_S)
    if keys is None:
        raise UsageError(
            f"the lighthouse at {where} admits only its own job, whose key is not in {directory!r}. Use that "
            "job's checkpoint directory"
        )
    return keys


def _is_launcher_lighthouse(address: Address, settings: TrainerSettings) -> bool:
    own = settings.lighthouse
    return own is not None and current_address(own.host, own.port) == current_address(
        address.host, address.port
    )
