"""A standby that is suspended without a parent-death signal would outlive a killed launcher."""

from __future__ import annotations

import sys
from contextlib import closing

import psutil
import pytest

from procguard import hook
from procguard.agent.workers.standby_process import StandbyProcess


def test_a_standby_that_has_not_set_its_parent_death_signal_is_not_suspended():
    states = []

    def should_rest(is_cpu_busy):
        states.append(psutil.Process(standby.pid).status())
        if len(states) == 10:
            raise InterruptedError
        return True

    still_starting = sys.executable, "-c", "import time; time.sleep(1000)"
    standby = StandbyProcess(still_starting, {}, {hook.VARIABLE: "{}"})
    with closing(standby), pytest.raises(InterruptedError):
        standby.load({}, should_rest)
    assert psutil.STATUS_STOPPED not in states
