"""Which jobs run without a lighthouse."""

from __future__ import annotations

import pytest

from procguard.client.membership.lone_membership import is_alone
from procguard.env import TrainerSettings

RENDEZVOUS = {"PROCGUARD_LIGHTHOUSE": "node-0", "PROCGUARD_JOB_ID": "run", "PROCGUARD_RUN_JOB_ID": "run"}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"PROCGUARD_RUN_JOB_ID": ""}, False),
        ({"PROCGUARD_JOB_ID": "shared"}, False),
        ({"REPLICA_GROUP_ID": "0", "NUM_REPLICA_GROUPS": "1"}, False),
        ({"NUM_REPLICA_GROUPS": "2"}, False),
    ],
)
def test_an_unnamed_world_does_not_train_through_the_lighthouse_of_its_rendezvous(
    monkeypatch, changes, expected
):
    for name, value in (RENDEZVOUS | changes).items():
        monkeypatch.setenv(name, value)
    assert is_alone(TrainerSettings.read(), None, 1) is expected
