"""Spaces out the snapshots after an internal error, and tells the user what protection the job has lost.

A copy can fail on one rank, and in the background. So the ranks learn its outcome only from their next vote,
from which they all reach the same conclusions.
"""

from __future__ import annotations

from procguard.adapters.torch.checkpointing.console import JobConsole
from procguard.snapshots.schedule import Vote

PAUSE_STEPS_MAX = 64


class Backoff:
    """Skips more steps after each consecutive failure, because a failed snapshot usually fails again."""

    def __init__(self) -> None:
        self._pause_length = 0
        self._steps_to_skip = 0

    def failed(self) -> None:
        self._steps_to_skip = self._pause_length
        self._pause_length = min(PAUSE_STEPS_MAX, 2 * self._pause_length or 1)

    def succeeded(self) -> None:
        self._pause_length = 0

    def skips_step(self) -> bool:
        """Count a step, and return whether it saves nothing."""
        if not self._steps_to_skip:
            return False
        self._steps_to_skip -= 1
        return True


class Retries:
    """Follows which snapshots have succeeded on all ranks.

    Attributes:
        saved_step: the newest such step. After a resume, ``Snapshotter`` sets it.
        pending_step: the step whose outcome the next vote brings. ``Snapshotter`` sets it.
    """

    def __init__(self, console: JobConsole, topic: str, subject: str) -> None:
        self._console = console
        self._topic = f"saving {topic}"
        self._subject = subject
        self._has_succeeded = False
        self.backoff = Backoff()
        self.saved_step = 0
        self.pending_step: int | None = None
        self._is_failing = False

    def observe(self, agreed: Vote) -> None:
        is_saved = False
        if self.pending_step is not None and not (agreed.copy_failed or agreed.lacks_memory):
            is_saved = True
            self.saved_step = self.pending_step
        if agreed.has_internal_error:
            self._failed()
        elif is_saved and not agreed.is_withheld:
            self._succeeded()
        self.pending_step = None

    def _failed(self) -> None:
        if self.pending_step is not None:
            self.backoff.failed()
        if not self._is_failing:
            self._is_failing = True
            self._console.warn(
                self._topic,
                f"{self._subject} is unprotected since step {self.saved_step}, because ProcGuard fails to "
                "save it. It tries again at growing intervals.",
            )

    def _succeeded(self) -> None:
        self.backoff.succeeded()
        if self._is_failing or not self._has_succeeded:  # an earlier attempt may have warned
            self._console.withdraw(self._topic)
        if self._is_failing:
            self._console.show(f"{self._subject} is saved again, since step {self.saved_step}.")
        self._is_failing = False
        self._has_succeeded = True
