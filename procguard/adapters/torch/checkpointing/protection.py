"""Tells the user whether a job without replicas could resume, and keeps it training if it could not.

The job is *protected* while it has a snapshot that it could resume from. The first snapshot is *rehearsed*:
decoded and validated as in a resume, without its data. After a failed snapshot, the job warns once, and tries
again at growing intervals.

``Snapshotter`` calls ``failed`` or ``saved`` after each attempt. A saved snapshot can have four flaws:

- An *obstacle*: training has changed the model's structure. The job is unprotected while that lasts.
- A *rehearsal error*: a resume would reject it. The job stays unprotected, since only the first is rehearsed.
- A *caveat*: a resume works, but may train on other batches.
- *Unsaved values*: a resume works without them. The line "The job is protected" names them.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from procguard.adapters.torch.checkpointing.console import JobConsole
from procguard.adapters.torch.checkpointing.reader import DryReader, Reader
from procguard.adapters.torch.checkpointing.saving.live_state import CapturedState, CaptureFailed, error_text
from procguard.adapters.torch.checkpointing.saving.retries import Backoff
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.containment import error_log
from procguard.containment.causes import is_from_signal_handler, is_internal
from procguard.containment.parts import SNAPSHOTS, WARNINGS
from procguard.env import TrainerSettings
from procguard.errors import UnsupportedState
from procguard.snapshots.format import Part
from procguard.system.decoding import resolved
from procguard.system.text import format_bytes, join_names

NAMES_MAX = 5


class RestoreCheck(NamedTuple):
    """How a front end has its first snapshot checked."""

    rehearse: Callable[[Reader], list[str]]
    """Raises if a resume would reject the snapshot. Returns the names of the values that it lacks."""
    raises_at_start: bool
    """Whether the script chose its state, so that a failure of the job's first snapshot is its error."""
    caveat: Callable[[], str] = str
    """Returns why this rank's resume from its latest snapshot may not be exact, or an empty string."""


class _Rehearsal(Enum):
    PENDING = auto()
    PASSED = auto()
    FAILED = auto()


class Protection:
    """Follows the outcomes of the snapshots that ``Snapshotter`` takes.

    All ranks make the same calls, and so reach the same conclusions.

    Args:
        topic: identifies this training's warning in the launcher.
        outlives_process: whether a launcher holds the snapshots.
    """

    def __init__(
        self,
        check: RestoreCheck,
        ranks: RankGroup,
        console: JobConsole,
        topic: str,
        *,
        outlives_process: bool,
    ) -> None:
        self._check = check
        self._ranks = ranks
        self._console = console
        self._topic = topic
        self._launcher_holds_snapshots = outlives_process
        self.step = 0
        """The newest step that the job could resume from. After a resume, ``Snapshotter`` sets it."""
        self._rehearsal = _Rehearsal.PENDING
        self._has_warned = False
        """Whether the user was last told that the job is unprotected."""
        self._backoff = Backoff()
        self._caveat = ""

    @property
    def awaits_first_snapshot(self) -> bool:
        return self._rehearsal is _Rehearsal.PENDING

    def skips_step(self) -> bool:
        """Return whether this step saves nothing. A failed snapshot takes time, and usually fails again."""
        return self._backoff.skips_step()

    def failed(self, failure: CaptureFailed) -> None:
        """Warn about a failed snapshot and back off, or raise if the script must fix its state."""
        if self._check.raises_at_start and not self.step:
            raise failure.error or UnsupportedState(str(failure)) from None
        self._backoff.failed()
        self._warn(f"a snapshot failed on {failure}")

    def lacks_memory(self) -> None:
        """Record that no snapshot fits in memory, so that the launcher holds none any longer."""
        if not self._launcher_holds_snapshots:
            return
        self._launcher_holds_snapshots = False
        self._console.warn(
            f"memory {self._topic}",
            f"The job is unprotected between its checkpoints since step {self.step}, because no snapshot "
            "fits in memory. Free some host memory, or lower --checkpoint-every.",
        )

    def saved(self, state: CapturedState, *, is_copied: bool) -> None:
        """Record a snapshot, and check it if it is the first.

        Collective. ``is_copied`` is False if this rank has kept no copy.
        """
        step = state.metadata.part.step
        self._backoff.succeeded()
        if state.obstacle:
            self._warn(f"its snapshots cannot be restored: {state.obstacle}")
            self.missed()
            return
        if self._rehearsal is not _Rehearsal.PENDING:
            self._warn_of_caveat(self._own_caveat())
        elif not self._check_first(state.metadata.part, is_copied):
            return
        if is_copied and self._rehearsal is _Rehearsal.PASSED:
            self.step = step
            if self._has_warned:
                self._has_warned = False
                self._console.withdraw(self._topic)
                self._console.show(f"The job is protected again, since step {step}.")

    def missed(self) -> None:
        """Call instead of ``saved`` if this rank has nothing to check, although the others may have."""
        if self._rehearsal is _Rehearsal.PENDING:
            self._ranks.gather(None)

    def _check_first(self, part: Part, is_copied: bool) -> bool:
        """Rehearse the snapshot on all ranks, and report the result. Returns False if a rank has none."""
        found = self._ranks.gather(SNAPSHOTS.call(self._rehearse, part) if is_copied else None)
        if None in found:
            return False
        sizes, unsaved_values, errors = zip(*found, strict=True)
        if error := next(filter(None, errors), ""):
            self._rehearsal = _Rehearsal.FAILED
            self._has_warned = False  # this lasting reason replaces that of any earlier warning
            self._warn(f"its snapshots cannot be restored: {error}")
            return True
        self._rehearsal = _Rehearsal.PASSED
        self._console.withdraw(self._topic)  # an earlier attempt may have warned
        self._warn_of_caveat(max(self._ranks.gather(self._own_caveat())))
        # If the job has resumed after a restart, an earlier attempt has already printed this line.
        is_restarted = self.step and TrainerSettings.read().restart_count
        if self._launcher_holds_snapshots and not (is_restarted or self._caveat):
            text = f"The job is protected: its snapshot of step {part.step} has {format_bytes(sum(sizes))}."
            if names := sorted({name for of_rank in unsaved_values for name in of_rank}):
                text += f" It lacks {join_names(names, NAMES_MAX)}, which cannot be saved."
            self._console.show(text)
            self._has_warned = False  # so that ``saved`` does not add "protected again"
        return True

    def _rehearse(self, part: Part) -> tuple[int, list[str], str]:
        """Return the size of this rank's part, what it lacks, and why it could not be restored."""
        try:
            part = msgspec.json.decode(msgspec.json.encode(part), type=resolved(Part))
            # Tied tensors share a start, and a *spare* chunk is a copy of one that another node writes.
            size = sum({chunk.start: chunk.length for chunk in part.chunks if not chunk.is_spare}.values())
            return size, self._check.rehearse(DryReader(part)), ""
        except Exception as error:  # a resume would fail in the same way, and the user is told
            if is_from_signal_handler(error):
                raise
            if is_internal(error):
                error_log.record(error, SNAPSHOTS.name, "the first snapshot could not be checked")
            return 0, [], error_text(error)

    @WARNINGS.function(otherwise="", even_if_off=True)
    def _own_caveat(self) -> str:
        return self._check.caveat()

    def _warn_of_caveat(self, caveat: str) -> None:
        if caveat and not self._caveat:
            self._caveat = caveat
            text = f"The job is saved, but a resume may train on other batches, because {caveat}."
            self._console.warn(f"data {self._topic}", text)

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = f"The job is unprotected since step {self.step}, because {reason.rstrip('.')}."
            self._console.warn(self._topic, text)
