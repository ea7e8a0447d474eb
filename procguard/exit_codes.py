"""The exit codes of ProcGuard programs.

The codes are chosen for Kubeflow's ``restartPolicy: ExitCode``, which restarts a pod only if its exit code is
128 or higher. As in a shell, 128 + N means termination by signal N. Linux has 64 signals, so codes above 192
are free for other failures that should trigger a restart.

Python exits with 1 after any uncaught exception, so the ``Manager`` installs an exception hook that sets
these codes. A later hook that does not chain restores exit code 1.
"""

from __future__ import annotations

from procguard.errors import (
    JobFinished,
    LighthouseUnreachable,
    NodeUnfit,
    QuorumTimeout,
    RendezvousTimeout,
    ReplicaGroupLost,
    ReplicaQuarantined,
    ReplicasDiverged,
    UsageError,
)

DONE = 0
FAILED = 1
"""A failure that has no more specific code."""
USAGE = 2
"""An error in the command line, an environment variable, or a file."""
DO_NOT_RETRY = 93
"""A retry would fail too, even on another node."""
UNFIT_NODE = 94
"""A worker or a health check reported that this node is faulty. Replace the node before retrying."""
SIGNAL_BASE = 128
STOPPED = SIGNAL_BASE + 15
"""The job stopped on request before it finished. A process terminated by SIGTERM has the same code."""
LOST_PEERS = 200
"""The lighthouse (quorum server), another node, or another rank died or was unreachable. Retryable."""

_NO_RESTART = "_procguard_forbids_restart"
_LOST_PEER_ERRORS = (LighthouseUnreachable, QuorumTimeout, RendezvousTimeout, ReplicaGroupLost)


def forbid_restart(error: BaseException) -> None:
    """Make a program that terminates with ``error`` exit with ``DO_NOT_RETRY``."""
    vars(error)[_NO_RESTART] = True


def code_for(error: BaseException) -> int:
    """Return the exit code for a program that terminates with ``error``."""
    if isinstance(error, UsageError):
        return USAGE
    if isinstance(error, (JobFinished, ReplicasDiverged)) or _NO_RESTART in vars(error):
        return DO_NOT_RETRY
    if isinstance(error, (NodeUnfit, ReplicaQuarantined)):
        return UNFIT_NODE
    return LOST_PEERS if isinstance(error, _LOST_PEER_ERRORS) else FAILED
