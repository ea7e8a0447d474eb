"""What the launcher knows about its groups and their workers.

A *group* is the workers of one ``torch.distributed`` world on this node, and an *attempt* is one start of
them. The group's agent sends these events to ``LaunchConsole``, which logs and records them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple


class Started(NamedTuple):
    """The workers of an attempt are starting. ``restarts`` counts only the restarts after failures."""

    attempt: int
    restarts: int
    max_restarts: int | None
    hosts: list[str]
    was_spare: bool = False
    """Whether this node has missed the previous attempt, and so does not know why it ended."""
    tag: str = ""
    """The same on all nodes. It tells the attempt from those of other launches."""
    has_former_spare: bool = False
    """Whether any node has waited as a spare. The launch then began earlier, even if ``attempt`` is 0."""


class Stepped(NamedTuple):
    """The latest step. ``idle_s`` is the time without any progress, outside declared pauses."""

    step: int
    idle_s: float = 0.0
    first_step: int | None = None
    """The attempt's first step, because several steps can pass between two events."""


class Interrupted(NamedTuple):
    """The attempt has ended early.

    Attributes:
        text: A clause, such as "rank 1 (node-3) was killed by SIGKILL".
        hosts: The hosts at fault, if known.
        is_failure: False if a node joined or left, or for a cold retry in which no host is at fault.
        awaits_diagnosis: Whether ``Diagnosed`` may follow with a better text.
        is_hang: If set, ``details`` has the stacks, and ``undetected_s`` how long the workers had hung.
        was_terminated: Whether a worker died of SIGTERM. That is no failure if the launcher gets it too.
        is_node_lost: Whether a whole node was lost, rather than a worker.
        is_cold_retry: Whether workers that were forked from the standby have failed, and are started again as
            new processes, because the fork may be the cause.
    """

    text: str
    step: int | None
    hosts: list[str]
    is_failure: bool = True
    awaits_diagnosis: bool = False
    is_hang: bool = False
    details: str = ""
    undetected_s: float = 0.0
    was_terminated: bool = False
    is_node_lost: bool = False
    is_cold_retry: bool = False


class Lost(NamedTuple):
    """A node is lost, which the attempt's ``Interrupted`` did not state.

    Attributes:
        is_cause: Whether the loss explains that interruption. Otherwise, it is a further failure.
        peer: The other end of a failed link, if either host may be at fault.
    """

    text: str
    step: int | None
    host: str
    is_cause: bool
    peer: str = ""

    @property
    def hosts(self) -> list[str]:
        return [self.host, self.peer] if self.peer else [self.host]


class Diagnosed(NamedTuple):
    """The root cause of the last failed attempt. ``text`` is empty if the exit status is all there is."""

    text: str
    hosts: Sequence[str] = ()


class Raised(NamedTuple):
    """ProcGuard raised an error on purpose. ``place`` is the script's line, and ``log`` has the traceback."""

    kind: str
    message: str
    place: str = ""
    log: str = ""


GroupEvent = Started | Stepped | Interrupted | Lost | Diagnosed | Raised


class Topic(Enum):
    """Decides how the console presents a ``Log``."""

    EVENT = auto()
    DETAIL = auto()
    """Another line of the console states this already."""
    RESULT = auto()
    """A part of the last line."""
    AGENT_RESTART = auto()
    """A group's agent has exited and is restarted. It is shown as an interruption of that group."""
    ABANDONED = auto()
    """A group has exited early and is not restarted."""


@dataclass(frozen=True, slots=True)
class Log:
    """A decision of the node's state machine."""

    text: str
    topic: Topic = Topic.EVENT
    group: str = ""
    exit_text: str = ""
    """How the group's agent has exited, for ``AGENT_RESTART`` and ``ABANDONED``."""
    step: int | None = None
