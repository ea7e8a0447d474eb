"""The names that release 13b36b59 had for the package ``procguard.snapshots.server``."""

from __future__ import annotations

from procguard.aliases import reexport
from procguard.snapshots.server import client, core, messages

reexport(__name__, tuple(f"snapshots.server.{module}" for module in ("writer", "client", "core", "messages")))

# Type checkers do not see what ``reexport`` adds.
SnapshotKeeper = core.SnapshotServer
KeeperLink = client.SnapshotClient
announce_directory = client.announce_directory
SOCKET_ENV_VAR = messages.SOCKET_ENV_VAR
READY_SUFFIX = messages.READY_SUFFIX
