"""How ``Manager.shutdown()`` determines why a trainer left the job (its leave reason).

The reasons include ``FINISHED``, ``FAILED``, ``STOPPED`` (this replica was asked to stop) and ``JOB_STOPPED``
(the whole job was). The agent is ``procguard-run``, the torchrun replacement. Before it sends a signal to
stop a trainer, it records a leave reason of its own.
"""

from __future__ import annotations

import json
from contextlib import suppress

import pytest

from procguard.agent.link import GroupLink
from procguard.client.departure import DepartureFile, leave_reason, read_departure
from procguard.wire.messages import LeaveReason, Provenance, StopScope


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
def test_the_leave_reason_is_derived_from_the_active_exception_and_any_stop_request(
    finished, stop, error, expected
):
    """The reason is computed in a ``finally`` block. An explicit ``finished`` argument takes precedence."""
    with suppress(type(error) if error else OSError):
        try:
            if error is not None:
                raise error
        finally:
            reason = leave_reason(finished, stop)
    assert reason is expected


@pytest.mark.parametrize(
    ("agent_reason", "trainer_reason", "expected"),
    [
        (None, LeaveReason.FINISHED, LeaveReason.FINISHED),
        (LeaveReason.STOPPED, LeaveReason.FINISHED, LeaveReason.STOPPED),
        (LeaveReason.STOPPED, LeaveReason.JOB_STOPPED, LeaveReason.JOB_STOPPED),
        (LeaveReason.FAILED, LeaveReason.JOB_STOPPED, LeaveReason.FAILED),
    ],
)
def test_the_agents_leave_reason_overrides_the_trainers(tmp_path, agent_reason, trainer_reason, expected):
    """Special case: if the agent recorded ``STOPPED`` and the trainer ``JOB_STOPPED``, the latter is kept."""
    departure_file = DepartureFile(path := tmp_path / "0.departure", Provenance("launch", "0"))
    GroupLink(departure_file=tmp_path / "0.departure").set_stop_reason(agent_reason)
    assert departure_file.record(trainer_reason, 5)[0] is read_departure(path).reason is expected


def test_a_stop_that_the_trainer_already_recorded_is_not_overridden_by_the_agents_later_reason(tmp_path):
    departure_file = DepartureFile(tmp_path / "0.departure", Provenance("launch", "0"))
    departure_file.record(LeaveReason.STOPPED, 5)
    GroupLink(departure_file=tmp_path / "0.departure").set_stop_reason(LeaveReason.FAILED)
    assert departure_file.record(LeaveReason.STOPPED, 5)[0] is LeaveReason.STOPPED


def test_a_group_is_the_main_one_if_any_of_its_ranks_is_until_it_restarts(tmp_path):
    path = tmp_path / "0.departure"
    for is_main in True, False:  # without a step to train, one rank may leave before the next one starts
        DepartureFile(path, Provenance("launch", "0", "#0")).record(LeaveReason.FINISHED, 5, is_main)
    assert read_departure(path).is_main is True
    assert len(json.loads(path.read_text())) == 6, "launchers of earlier releases reject more fields"
    DepartureFile(path, Provenance("launch", "0", "#1")).record(LeaveReason.FINISHED, 5, False)
    assert read_departure(path).is_main is False


def test_a_trainer_without_a_launcher_to_report_its_exit_code_does_not_claim_to_be_the_main_process():
    assert DepartureFile(None, None).record(LeaveReason.FINISHED, 5, True) == (LeaveReason.FINISHED, None)
