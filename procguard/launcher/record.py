"""The state that a launcher keeps across its own restarts."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict

from procguard.process.remote_messages import CommandResult, RemoteCommand


class LauncherRecord(BaseModel):
    """Immutable. Unknown fields from later versions are ignored."""

    model_config = ConfigDict(extra="ignore", frozen=True)

    launcher_id: str
    wanted: bool
    """Whether the worker should run. False once an operator has stopped it."""
    finished: bool = False
    """The worker exited with code 0 and has not been started since."""
    next_event: int = 1
    epoch: int = 0
    """The guard's epoch, which scopes the command numbers."""
    received: int = 0
    """The greatest command number that has arrived."""
    pending: tuple[RemoteCommand, ...] = ()
    """Unfinished commands, in order."""
    results: tuple[CommandResult, ...] = ()
    """Command results that the guard has not confirmed."""
    environment: dict[str, str] = {}
    """From the guard's last start command, like ``tasks``."""
    tasks: tuple[dict[str, object], ...] = ()
    restarts_due: tuple[float, ...] = ()
    """When recent restarts were due, in monotonic seconds of the boot ``boot_id``."""
    failures_in_a_row: int = 0
    boot_id: str = ""
