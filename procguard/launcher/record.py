"""What a launcher remembers over its own restart."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict

from procguard.process.remote_messages import CommandResult, RemoteCommand


class LauncherRecord(BaseModel):
    """Replaced as a whole with each change; a later version's further fields are ignored."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    launcher_id: str
    wanted: bool
    """The worker is to run; False once an operator has stopped it."""
    finished: bool = False
    """It has ended with exit code 0, and nobody has asked for another run."""
    next_event: int = 1
    epoch: int = 0
    """The guard's, to which the numbers of the commands belong."""
    received: int = 0
    """The greatest command number that has arrived."""
    pending: tuple[RemoteCommand, ...] = ()
    """Commands that are not done yet, in the order of their numbers."""
    results: tuple[CommandResult, ...] = ()
    """Answers to commands that the guard has not confirmed."""
    environment: dict[str, str] = {}
    """Of the last start that the guard has asked for, as are ``tasks``."""
    tasks: tuple[dict[str, object], ...] = ()
    restarts_due: tuple[float, ...] = ()
    """When the last restarts were due, in seconds after the boot of ``boot_id``."""
    failures_in_a_row: int = 0
    boot_id: str = ""
