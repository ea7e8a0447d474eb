"""Finds the checkpoints of a launch in its directory, because any process on any node can publish one.

``FactCollector`` polls this for the job's report. It reads from the newest checkpoint back to one that is
already known or precedes the launch, and then counts the new ones from the oldest on.

A checkpoint's *number* counts the checkpoints that its directory has had, including deleted ones. A script
can run several *trainings* in turn, each with its own directory, steps and numbers.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from procguard.errors import UsageError
from procguard.report.facts import CHECKPOINTS_MAX, Facts, Saved
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Damaged
from procguard.system.decoding import resolved


def with_new_checkpoints(
    facts: Facts, directory: CheckpointDirectory, launched_at: float, *, earlier_steps: int, began_empty: bool
) -> Facts:
    """Return ``facts`` with what was published since ``facts.checkpoint``. Raises ``OSError``.

    Args:
        earlier_steps: the steps of the script's earlier trainings, which the launcher's count includes.
        began_empty: whether the directory is known to have had no checkpoint before this launch.
    """
    found: list[Saved] = []
    for step in directory.steps()[:CHECKPOINTS_MAX]:
        if facts.checkpoint and facts.checkpoint.step == earlier_steps + step:
            found.append(facts.checkpoint)
            break
        with suppress(Damaged, UsageError, msgspec.ValidationError):
            at = directory.published_at(step)
            number = directory.number_of(step)
            # A value that is out of range would make the whole record unreadable.
            found.append(
                msgspec.convert({"step": earlier_steps + step, "at": at, "number": number}, resolved(Saved))
            )
            if at < launched_at:
                break
    written = facts.checkpoints_written
    listed = facts.checkpoints
    previous = facts.checkpoint
    for checkpoint in reversed(found):
        if checkpoint.at >= launched_at and checkpoint not in listed:
            # The numbers also count the checkpoints that were deleted between two polls.
            if previous is None:
                number_before = 0 if began_empty else checkpoint.number
            elif earlier_steps > 0 and previous.step <= earlier_steps:
                number_before = 0  # the script's next training has its own numbers
            else:
                number_before = previous.number
            written += max(1, checkpoint.number - number_before)
            listed = (*listed, checkpoint)[-CHECKPOINTS_MAX:]
        previous = checkpoint
    # A later training that has no checkpoint yet still has that of the training before it.
    newest = previous if found or earlier_steps else None
    return replace(facts, checkpoint=newest, checkpoints=listed, checkpoints_written=written)
