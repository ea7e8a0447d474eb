"""What a call of ``shutdown()`` says about the job."""

from __future__ import annotations

from contextlib import suppress

import pytest

from procguard.client.departure import leave_reason
from procguard.wire.messages import LeaveReason, StopScope


@pytest.mark.parametrize(
    ("finished", "stop", "error", "expected"),
    [
        (None, StopScope.NONE, None, LeaveReason.FINISHED),
        (None, StopScope.NONE, SystemExit(0), LeaveReason.FINISHED),
        (None, StopScope.NONE, SystemExit(3), LeaveReason.FAILED),
        (None, StopScope.NONE, KeyboardInterrupt(), LeaveReason.FAILED),
        (None, StopScope.GROUP, None, LeaveReason.STOPPED),
        (None, StopScope.JOB, SystemExit(143), LeaveReason.JOB_STOPPED),
        (None, StopScope.JOB, OSError(), LeaveReason.FAILED),
        (True, StopScope.JOB, StopIteration(), LeaveReason.FINISHED),
        (False, StopScope.NONE, None, LeaveReason.STOPPED),
    ],
)
def test_the_reason_of_a_shutdown_in_a_finally_block(finished, stop, error, expected):
    with suppress(type(error) if error else OSError):
        try:
            if error is not None:
                raise error
        finally:
            reason = leave_reason(finished, stop)
    assert reason is expected
