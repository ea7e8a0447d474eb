"""``SessionObservers``: the parts that watch a ``Session``, and that training can continue without.

``NanWatch`` keeps NaN weights out of the snapshots, and can restart the job from the last finite one.
``ResumeCheck`` reports on a repeated step, ``ScriptNumbers`` on the variables that a restart has reset, and
``DeviceWaits`` on stragglers. A further observer needs only a line in the constructor.

Their collectives are here, outside the boundaries, so that a rank takes part even if its observer is off.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from procguard.adapters.torch.checkpointing.console import JobConsole
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.device_waits import DeviceWaits
from procguard.adapters.torch.model.step_observer import StepObserver
from procguard.adapters.torch.one_world.cold_retry import exit_if_warm_start_differs
from procguard.adapters.torch.one_world.edits.fingerprints import was_seeded
from procguard.adapters.torch.one_world.nan.watch import NanWatch, stored_incident
from procguard.adapters.torch.one_world.resume_check import ResumeCheck
from procguard.adapters.torch.state.job import JobState
from procguard.adapters.torch.state.script.numbers import ScriptNumbers
from procguard.containment.observers import Observers
from procguard.containment.parts import NAN_CHECK, RESUME_CHECK, STRAGGLERS, WARNINGS
from procguard.snapshots import fingerprints
from procguard.snapshots.fingerprints import Comparison
from procguard.snapshots.format import Part

NO_NUMBERS = "{}"


class SessionObservers(Observers[StepObserver]):
    """One rank's observers. The constructor is a collective call, once the state of ``step`` is loaded."""

    def __init__(
        self, snapshots: Snapshotter, ranks: RankGroup, state: JobState, step: int, resumed: Resumed | None
    ) -> None:
        super().__init__()
        self._console = snapshots.console
        self._ranks = ranks
        self._state = state
        self._unchecked: Part | None = None
        """What the job has resumed from, until its next step has been compared."""
        incident = ranks.gather(None if ranks.rank else NAN_CHECK.call(stored_incident, snapshots))[0]
        self._nan = NAN_CHECK.call(NanWatch, snapshots, ranks.rank, state, step, incident)
        self._numbers = WARNINGS.call(_RestartedNumbers, snapshots.console, resumed)
        self._check = RESUME_CHECK.call(ResumeCheck, snapshots, ranks, state.optimizers)
        self.add(STRAGGLERS, STRAGGLERS.call(DeviceWaits, state.model.model))
        self.add(WARNINGS, self._numbers)
        self.add(NAN_CHECK, self._nan)
        self.add(RESUME_CHECK, self._check)

    @WARNINGS.function(otherwise=NO_NUMBERS)
    def numbers_to_save(self) -> str:
        return self._numbers.numbers.save() if self._numbers else NO_NUMBERS

    @NAN_CHECK.function(otherwise=True)
    def may_save(self, step: int) -> bool:
        return self._nan is None or self._nan.may_save(step)

    @NAN_CHECK.function()
    def check_last_weights(self, step: int) -> None:
        if self._nan is not None:
            self._nan.check_weights(step, is_last=True)

    def resumed(self, resumed: Resumed) -> None:
        """Call when the script is about to repeat the step after its snapshot."""
        self._unchecked = resumed.reader.part
        was_faulty = self._nan and NAN_CHECK.call(self._nan.rules.is_suspect, self._unchecked.step + 1)
        if self._check is not None:
            RESUME_CHECK.call(self._check.resumed, resumed, was_faulty=bool(was_faulty))

    def compare_repeated_step(self) -> None:
        """Call on all ranks before a step is reported or saved, so that a cold retry can repeat it."""
        if (part := self._unchecked) is None:
            return
        self._unchecked = None
        own = RESUME_CHECK.call(self._check.compare) if self._check else None
        if own is not None and not self._state.has_exact_rng:
            own.different.append(fingerprints.RNG)
        if part.ranks != self._ranks.size:
            text = f"Resumed from step {part.step} with another number of ranks, so it is not checked."
            self._console.show(text)
            return
        found = self._ranks.gather(None if own is None else asdict(own))
        by_rank = [Comparison(**(fields or {})) for fields in found]
        line, differs = _describe(part.step, by_rank)
        exit_if_warm_start_differs(self._ranks, by_rank, step_differs=differs)
        if differs:
            self._console.warn("resume", line)
        elif line and None not in found:
            self._console.show(line)
        else:
            self._console.show(
                f"Resumed from step {part.step}. It is not checked, because resume-check is off."
            )


@RESUME_CHECK.function(otherwise=("", False))
def _describe(step: int, by_rank: list[Comparison]) -> tuple[str, bool]:
    return fingerprints.describe(step, by_rank, is_seeded=was_seeded())


class _RestartedNumbers(StepObserver):
    """Shows the line of ``ScriptNumbers`` after a resume."""

    def __init__(self, console: JobConsole, resumed: Resumed | None) -> None:
        self._console = console
        self.numbers = ScriptNumbers()
        if resumed is not None:
            self.numbers.load(resumed.reader.skeleton["progress"].get("numbers", NO_NUMBERS))

    def batch_fetched(self, batch: Any) -> None:
        self.numbers.batch_fetched()

    def step_ended(self, step: int) -> None:
        self.numbers.step_ended()
        if restarted := self.numbers.take_message():
            self._console.show(restarted)
