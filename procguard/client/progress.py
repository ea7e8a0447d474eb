"""Reports a Manager's progress to its supervisors."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from procguard.client.step_reports import StepReports
from procguard.wire.messages import Phase

if TYPE_CHECKING:
    from procguard.client.step.train_state import Phases

_log = logging.getLogger(__name__)


class ManagerProgress:
    """One Manager's reports. It does nothing in a forked child."""

    def __init__(self, phases: Phases) -> None:
        self._phases = phases
        self._pid = os.getpid()
        self._reports = StepReports()

    def report(self) -> None:
        if os.getpid() == self._pid:
            self._phases.progressed()

    @contextmanager
    def pause(self, why: str) -> Iterator[None]:
        if os.getpid() != self._pid:
            yield
            return
        _log.debug("Progress paused: %s", why)
        with self._phases.during(Phase.PAUSED):
            yield

    def step(self, number: int) -> None:
        self._reports.step(number)

    def enter(self, phase: Phase) -> None:
        self._reports.pause(phase in (Phase.QUORUM, Phase.HEAL, Phase.PAUSED))

    def close(self) -> None:
        self._reports.pause(True)
