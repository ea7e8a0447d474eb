"""The rendezvous interface of the agent (``procguard-run``), and its data types.

A *node* is one agent with its workers. A *round* is one completed rendezvous, which assigns the nodes their
ranks. Each restart of the workers begins a new round. A *run* is the whole job, across all of its rounds.

``standalone``, ``lighthouse_rendezvous`` and ``agent.discovery.torch_rendezvous`` implement ``Rendezvous``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, runtime_checkable

from procguard.wire.recovery_messages import AttemptReport, Decision
from procguard.wire.rendezvous_messages import CancelCause, CancelKind


class Node(NamedTuple):
    name: str
    """Unique within the run."""
    address: str
    local_world_size: int
    node_rank: int | None = None
    """The requested group rank, or None for any."""


class Round(NamedTuple):
    """The result of a rendezvous for one node."""

    number: int
    restart_count: int
    """The number of restarts caused by worker failures on any node."""
    group_rank: int
    """This node's index in ``nodes``."""
    nodes: tuple[Node, ...]
    """Ordered by group rank."""
    master_addr: str
    master_port: int
    """The configured port, or a port that was free on the first node when that node joined."""
    purpose: str = ""
    """The purpose for which the previous round was ended, if any. See ``PlannedRestarts``."""
    excluded: tuple[str, ...] = ()
    """The live nodes that were left out, because they are faulty or drained."""
    actions: tuple[tuple[int, str], ...] = ()
    """The run's latest decisions about such nodes, as numbered sentences."""
    absences: tuple[tuple[str, bool], ...] = ()
    """The nodes that dropped out after the previous round was canceled, and whether that was on request."""
    new_nodes: tuple[str, ...] = ()
    """The nodes that were not in the previous round to its end, even if one with their name was."""
    senior_rank: int = 0
    """The group rank of the node that has trained for the most consecutive rounds."""
    reconnected: tuple[str, ...] = ()
    """The new nodes that were evicted while they trained, although their launchers kept running."""
    has_former_spare: bool = False
    """Whether one of the nodes has waited as a spare.

    If set, the job has had an earlier round, even if a new lighthouse counts from 1 again.
    """
    decision: Decision | None = None
    """How to run this attempt. None with replicas, and from a rendezvous that leaves it to the launcher."""
    release_mismatch: str = ""
    """Names the versions of ProcGuard, if the nodes have different ones."""

    def ranks_on(self, name: str) -> list[int]:
        """Return the global ranks of a node's workers."""
        names = [node.name for node in self.nodes for _ in range(node.local_world_size)]
        return [rank for rank, other in enumerate(names) if other == name]


def is_loopback(address: str) -> bool:
    return address in ("localhost", "::1") or address.startswith("127.")


def check_master_reachable(nodes: tuple[Node, ...]) -> str:
    """Return an error message if remote nodes cannot reach the master address, or else ""."""
    master = nodes[0]
    others = [node.name for node in nodes if not is_loopback(node.address)]
    if not (others and is_loopback(master.address)):
        return ""
    return (
        f"{master.name} advertises {master.address}, which {others[0]} cannot reach. Set "
        "--local-addr on that node, or use a non-loopback address for the lighthouse."
    )


@runtime_checkable
class PlannedRestarts(Protocol):
    """A rendezvous that can restart the workers without a failure. All of ProcGuard's can."""

    def restart_for(self, purpose: str) -> None:
        """End the round on all nodes. No failure in it counts as a restart, or against a node."""
        ...

    def cancel_purpose(self) -> str:
        """Return the purpose for which the current round was ended, or "". Never blocks or raises."""
        ...


@runtime_checkable
class SharedDecisions(Protocol):
    """A rendezvous that applies the recovery policy to the reports of all nodes."""

    def record_attempt(self, report: AttemptReport) -> None:
        """Report the last attempt. Never blocks or raises.

        Call this before ``join``, whose ``Round`` then has the decision.
        """
        ...


def describe_releases(releases: Mapping[str, str]) -> str:
    """Given each node's version, name one node per version. Return "" if all are equal."""
    examples = {release: name for name, release in releases.items()}
    if len(examples) <= 1:
        return ""
    unknown = "1.0.0rc1 or earlier (it sends no version)"
    parts = [f"{name} runs ProcGuard {release or unknown}" for release, name in examples.items()]
    return f"{', but '.join(parts)}. Install the same version on all nodes"


class Rendezvous(Protocol):
    """The protocol by which the nodes of a run agree on their ranks.

    Make only one blocking call at a time. Any thread may call ``leave`` or ``close`` to interrupt it.
    """

    @property
    def run_id(self) -> str: ...

    @property
    def worker_environment(self) -> Mapping[str, str]: ...

    def join(self) -> Round:
        """Wait for the next round.

        Raises:
            RendezvousTimeout: no round formed in time. The message names what was missing.
            RendezvousClosed: the run has ended for all nodes.
            LighthouseUnreachable, LighthouseRejected: the rendezvous server is down or rejected this node.
        """
        ...

    def wait_reason(self) -> str:
        """Describe why ``join`` is still waiting. Never blocks or raises."""
        ...

    def cancel_reason(self) -> str:
        """Return why the current round was canceled, or "" if it is valid. Never blocks or raises."""
        ...

    def cancel_cause(self) -> CancelCause:
        """Return the cause that ``cancel_reason`` describes."""
        ...

    def on_canceled(self, callback: Callable[[], None]) -> None:
        """Register a callback for the cancellation of a round. It may run on any thread."""
        ...

    def workers_failed(self, text: str, kind: CancelKind) -> bool:
        """Report a worker failure, and return False if no restart remains.

        Failures on several nodes in the same round count as one.
        """
        ...

    def finished(self) -> None:
        """Report that this node's workers succeeded."""
        ...

    def all_finished(self, timeout_s: float) -> bool:
        """Wait until every node's workers have succeeded. Return False on timeout or cancellation.

        Raises:
            LighthouseUnreachable: the result of the other nodes is unknown.
        """
        ...

    def close(self, reason: str) -> None:
        """End the run for all nodes. Takes bounded time and never raises."""
        ...

    def leave(self, *, has_failed: bool = False) -> None:
        """Leave the run, which continues without this node. Takes bounded time and never raises."""
        ...
