"""What a launch's record holds besides its incidents and their cost. Times are Unix seconds.

New fields need defaults. The defaults mean "unknown", as in the record of an earlier release.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from procguard.wire.messages import Text, UInt63

Time = Annotated[float, Meta(ge=0, le=1e11)]
CHECKPOINTS_MAX = 200
NODES_MAX = 5_000
SOURCES_MAX = 2_000
_BOUNDED = Meta(max_length=4 * NODES_MAX)
Mode = Literal["", "one_world", "replicas"]


class Saved(Struct, frozen=True):
    """A snapshot or a checkpoint."""

    step: UInt63
    at: Time
    number: UInt63 = 0
    """How many checkpoints its directory had received up to this one. 0 if unknown, and for a snapshot."""


class Awaited(Struct, frozen=True):
    """A rank that the other ranks are waiting for."""

    rank: UInt63
    host: Text
    since: Time
    replica: Text = ""
    detail: Text = ""
    """What the rank is doing, if known."""


class Code(Struct, frozen=True):
    """Digests of what a launch runs."""

    command: Text
    launch_id: Text = ""
    sources: Annotated[dict[Text, UInt63], _BOUNDED] = {}
    """The checksum of each of the user's source files, by the digest of its path."""


class Backoff(Struct, frozen=True):
    """A pause between two attempts."""

    next_attempt_at: Time
    deadline: Time
    """When the retry period ends."""


class Facts(Struct, frozen=True, omit_defaults=True):
    """What a launch runs, on which nodes, and what it has saved."""

    script: Text = ""
    """The name of the file or module. Its arguments are never recorded, because they can hold secrets."""
    versions: Annotated[dict[Text, Text], _BOUNDED] = {}
    """By the name to display, such as ``PyTorch``."""
    mode: Mode = ""
    nodes: Annotated[tuple[Text, ...], _BOUNDED] = ()
    """The host of each node that has a rank. A host can run several nodes."""
    spares: Annotated[tuple[Text, ...], _BOUNDED] = ()
    snapshot: Saved | None = None
    """The newest snapshot in memory, from which the job resumes after a worker fails."""
    checkpoint: Saved | None = None
    """The newest checkpoint, from which a relaunch resumes. An earlier launch may have written it."""
    checkpoints: Annotated[tuple[Saved, ...], _BOUNDED] = ()
    """The last ``CHECKPOINTS_MAX`` checkpoints that this launch wrote, oldest first."""
    checkpoints_written: UInt63 = 0
    is_checkpoint_failing: bool = False
    """Whether the last write of a checkpoint failed or is stalled."""
    awaited: Awaited | None = None
    stop_token: Text = ""
    """Addresses a stop request to the launcher of a job on one node. Cleared once it has stopped."""
    code: Code | None = None
    backoff: Backoff | None = None
    is_training_unfinished: bool = False
    """Whether the newest checkpoint was not a final one when the launch ended."""

    def steps_at_risk(self, step: int) -> int:
        """Return how many steps up to ``step`` are not on disk, so that losing all nodes would cost them."""
        return max(0, step - (self.checkpoint.step if self.checkpoint else 0))
