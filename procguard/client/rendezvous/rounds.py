"""The rendezvous interface that agents use, and its data types.

A node is one agent with its workers. A round is one formation of the worker group across all nodes. Each
restart of the workers begins a new round with a higher number. A run is the whole job, across all of its
rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol


class Node(NamedTuple):
    """A node as all nodes of a round see it."""

    name: str
    """Unique in the run."""
    address: str
    local_world_size: int
    node_rank: int | None = None
    """The requested group rank, or None for any."""


class Round(NamedTuple):
    """One formation of the worker group, as one of its nodes sees it."""

    number: int
    restart_count: int
    """How many times workers have failed so far, on any node."""
    group_rank: int
    """This node's index in ``nodes``."""
    nodes: tuple[Node, ...]
    """Ordered by group rank."""
    master_addr: str
    master_port: int
    """The configured port, or a port that was free on the first node when that node joined."""


def is_loopback(address: str) -> bool:
    """Return whether this is a loopback address."""
    return address in ("localhost", "::1") or address.startswith("127.")


def unreachable_master(nodes: tuple[Node, ...]) -> str:
    """Describe why workers cannot reach the first node and how to fix it, or return "" if they can."""
    master = nodes[0]
    others = [node.name for node in nodes if not is_loopback(node.address)]
    if not (others and is_loopback(master.address)):
        return ""
    return (
        f"{master.name} advertises {master.address}, which {others[0]} cannot reach. Set "
        "--local-addr on that node, or use a non-loopback address for the lighthouse."
    )


class Rendezvous(Protocol):
    """How the nodes of a run agree on rounds.

    Make only one blocking call at a time. Any thread may call ``leave`` or ``close`` to interrupt it.
    """

    @property
    def run_id(self) -> str:
        """The name of the run."""
        ...

    @property
    def worker_environment(self) -> Mapping[str, str]:
        """Environment variables for the workers."""
        ...

    def join(self) -> Round:
        """Wait for the next round.

        Raises:
            RendezvousTimeout: no round formed in time. The message names what was missing.
            RendezvousClosed: the run has ended for all nodes.
            LighthouseUnreachable, LighthouseRejected: the lighthouse is silent, or rejected this node.
        """
        ...

    def waits_for(self) -> str:
        """Describe why ``join`` is still waiting. Never blocks or raises."""
        ...

    def called_off(self) -> str:
        """Return why the current round was canceled, or "" if it is valid. Never blocks or raises."""
        ...

    def on_called_off(self, callback: Callable[[], None]) -> None:
        """Register a callback, which may run on any thread, for when a round is canceled."""
        ...

    def workers_failed(self, text: str) -> bool:
        """Report a worker failure, and return False if no restart remains.

        Failures on several nodes in the same round count as one.
        """
        ...

    def finished(self) -> None:
        """Report that this node's workers succeeded."""
        ...

    def all_finished(self, timeout_s: float) -> bool:
        """Wait until every node's workers have succeeded. Returns False on timeout or a canceled round.

        Raises:
            LighthouseUnreachable: the result of the other nodes is unknown.
        """
        ...

    def close(self, reason: str) -> None:
        """End the run for all nodes. Takes bounded time and never raises."""
        ...

    def leave(self) -> None:
        """Leave the run, which continues without this node. Takes bounded time and never raises."""
        ...
