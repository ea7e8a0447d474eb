"""What the exit status of a ProcGuard program means: one table for people, schedulers and manifests.

Below 128 the same command would end the same way again; from 128 on it may end otherwise, as Kubeflow's
``restartPolicy: ExitCode`` has it. 128 + N stands for signal N, as in a shell: 143 is a SIGTERM, such as a
preemption. Linux knows 64 signals, so that numbers above 192 are free for what is no signal.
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
"""Anything else: what was asked for could not be done."""
USAGE = 2
"""A mistake in the command line, a variable or a file; the message names it."""
DO_NOT_RETRY = 93
"""A worker says that it would fail again, wherever it is started."""
UNFIT_NODE = 94
"""A worker, or the check of a node, says that this node cannot run it. Another one may."""
SIGNAL_BASE = 128
"""128 + N: ended by signal N."""
STOPPED = SIGNAL_BASE + 15
"""The job stopped on request before it finished. The same code as after SIGTERM."""
LOST_PEERS = 200
"""The lighthouse, other nodes or another rank of the group did not come, or were lost. Start again."""

_PEERS_LOST = (LighthouseUnreachable, QuorumTimeout, RendezvousTimeout, ReplicaGroupLost)


def code_for(error: BaseException) -> int:
    """Return the exit code for a program that terminates with ``error``."""
    if isinstance(error, UsageError):
        return USAGE
    if isinstance(error, (JobFinished, ReplicasDiverged)):
        return DO_NOT_RETRY
    if isinstance(error, (NodeUnfit, ReplicaQuarantined)):
        return UNFIT_NODE
    return LOST_PEERS if isinstance(error, _PEERS_LOST) else FAILED
