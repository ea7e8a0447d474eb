"""``procguard checkpoints``: the commands for the checkpoints in a directory or bucket."""

from __future__ import annotations

import click

from procguard.cli.checkpoints.exporting import export
from procguard.cli.checkpoints.inspecting import complete, list_checkpoints, verify
from procguard.cli.checkpoints.rewinding import rewind


@click.group(commands=[list_checkpoints, verify, complete, export, rewind])
def checkpoints() -> None:
    """List, verify, complete, export, and rewind checkpoints.

    DIR is a job's checkpoint_dir, which may be the URL of a bucket, or the directory of one checkpoint. These
    commands do not need PyTorch, and only complete and rewind write to DIR. If a script has trained several
    times, list and verify cover all of its trainings. For the others, pass a later one as DIR/training-N.
    """
