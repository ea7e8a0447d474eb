"""What an agent sees of the other nodes: rounds.

A node is one agent with its workers. A round is one formation of the worker group over all nodes; its number
is the group's incarnation. Pure.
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
    """The group rank that it has asked for; None: any."""


class Round(NamedTuple):
    """One formation of the worker group, as one of its nodes sees it."""

    number: int
    restart_count: int
    """How often workers have failed so far, on whichever node."""
    group_rank: int
    """Ours, an index into ``nodes``."""
    nodes: tuple[Node, ...]
    """By group rank."""
    master_addr: str
    master_port: int
    """Free on the first node when it joined, or what was asked for."""


def is_own_machine(address: str) -> bool:
    """Whether the address means the machine of whoever uses it."""
    return address in ("localhost", "::1") or address.startswith("127.")


def unreachable_master(nodes: tuple[Node, ...]) -> str:
    """Why the workers of these nodes cannot meet on the first one, and the remedy; empty: they can."""
    master = nodes[0]
    others = [node.name for node in nodes if not is_own_machine(node.address)]
    if not (others and is_own_machine(master.address)):
        return ""
    return (
        f"{master.name} advertises {master.address}, which {others[0]} cannot reach. Set "
        "--local-addr on that node, or use a non-loopback address for the lighthouse."
    )


class Rendezvous(Protocol):
    """How the nodes of a run agree on rounds.

    The calls that may block come one at a time. ``leave`` and ``close`` may come meanwhile, from any thread,
    and end them.
    """

    @property
    def run_id(self) -> str:
        """The name of the run."""
        ...

    @property
    def worker_environment(self) -> Mapping[str, str]:
        """Variables for workers."""
        ...

    def join(self) -> Round:
        """Wait for the next round.

        Raises:
            RendezvousTimeout: the nodes did not come together in time; says what was missing.
            RendezvousClosed: the run is over for all nodes.
            LighthouseUnreachable, LighthouseRejected: nobody answers, or this node is refused.
        """
        ...

    def waits_for(self) -> str:
        """Why ``join`` still waits, for people. From memory: it never blocks or raises."""
        ...

    def called_off(self) -> str:
        """Why the present round is over; empty while it goes on. From memory: it never blocks or raises."""
        ...

    def on_called_off(self, callback: Callable[[], None]) -> None:
        """Have this called, from any thread, when a round is called off."""
        ...

    def workers_failed(self, text: str) -> bool:
        """Count a failure of our workers, once for all nodes; False: the restarts are used up."""
        ...

    def finished(self) -> None:
        """Our workers have ended well."""
        ...

    def all_finished(self, timeout_s: float) -> bool:
        """Wait until every node's workers have succeeded. Returns False on timeout or a canceled round.

        Raises:
            LighthouseUnreachable: the result of the other nodes is unknown.
        """
        ...

    def close(self, reason: str) -> None:
        """The run is over for all nodes. Bounded; never raises."""
        ...

    def leave(self) -> None:
        """This node goes, and the run goes on. Bounded; never raises."""
        ...
