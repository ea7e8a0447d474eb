"""Follows the running trial of an Optuna study, whose parameters identify its trainings.

``TrainerSession`` adds the running trial to its snapshots, and uses ``digest`` to find the trial's
checkpoints. A restarted script creates a new trial, so ``load`` reports the earlier values to it again.
"""

from __future__ import annotations

import json
from functools import wraps
from hashlib import sha256
from typing import Any, TypedDict


class ReportsRecord(TypedDict):
    by_step: dict[int, float]
    judged_steps: list[int]
    """The steps after which the script has called ``should_prune``, in which some pruners record a rung."""


class FollowedTrial:
    """One Optuna trial. Its reported values are saved, because pruners compare later trials with them."""

    record_type = ReportsRecord

    def __init__(self, trial: Any) -> None:
        self.trial = trial
        self.reported: dict[int, float] = {}
        self.judged_steps: set[int] = set()

    def is_running(self) -> bool:
        return not self.trial.study.get_trials(deepcopy=False)[self.trial.number].state.is_finished()

    def digest(self) -> str:
        parameters = json.dumps(self.trial.params, sort_keys=True, default=_name_of)
        return sha256(parameters.encode()).hexdigest()[:16]

    def save(self) -> ReportsRecord:
        return ReportsRecord(by_step=dict(self.reported), judged_steps=sorted(self.judged_steps))

    def load(self, record: ReportsRecord) -> list[str]:
        """Repeat the saved reports. The result lists what could not be restored, which is nothing."""
        for step, value in record["by_step"].items():
            if step not in self.reported:
                self.trial.report(value, step)
                if step in record["judged_steps"]:
                    self.trial.should_prune()
        return []


def _name_of(choice: Any) -> str:
    """Name a categorical choice that JSON cannot hold, without its address."""
    return str(choice).partition(" at 0x")[0]


class Trials:
    """Remembers the trial that this process has created last."""

    def __init__(self) -> None:
        self._latest: FollowedTrial | None = None

    def running(self) -> FollowedTrial | None:
        try:
            return self._latest if self._latest is not None and self._latest.is_running() else None
        except Exception:  # noqa: BLE001  # the script may have deleted the study or its storage
            return None

    def patch(self, module: Any) -> None:
        """Wrap the methods of ``Trial`` in ``module``, which is ``optuna.trial``."""
        original_initialize = module.Trial.__init__
        original_report = module.Trial.report
        original_should_prune = module.Trial.should_prune

        @wraps(original_initialize)
        def initialize(trial: Any, *args: Any, **kwargs: Any) -> None:
            original_initialize(trial, *args, **kwargs)
            self._latest = FollowedTrial(trial)

        @wraps(original_report)
        def report(trial: Any, value: float, step: int, *args: Any, **kwargs: Any) -> Any:
            result = original_report(trial, value, step, *args, **kwargs)
            if self._latest is not None and self._latest.trial is trial:
                self._latest.reported.setdefault(int(step), float(value))
            return result

        @wraps(original_should_prune)
        def should_prune(trial: Any, *args: Any, **kwargs: Any) -> Any:
            if self._latest is not None and self._latest.trial is trial and self._latest.reported:
                self._latest.judged_steps.add(max(self._latest.reported))
            return original_should_prune(trial, *args, **kwargs)

        module.Trial.should_prune = should_prune
        module.Trial.__init__ = initialize
        module.Trial.report = report


trials = Trials()
