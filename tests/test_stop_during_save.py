"""A replica stops while its peer is saving, on a real lighthouse and ring."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.admin.commands import command
from procguard.admin.query import find
from procguard.client import Manager
from procguard.wire.messages import Drain, StopScope
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse

DEADLINE_S = 60


def step(manager):
    manager.start_quorum()
    manager.allreduce(np.ones(4)).wait()
    return manager.should_commit()


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_stop_does_not_wait_for_a_peer_that_is_saving(monkeypatch, tmp_path, is_drained):
    keys = Keys(tmp_path / "keys")
    monkeypatch.setenv("PROCGUARD_KEYS", str(keys.directory))
    monkeypatch.setattr("procguard.client.step.machine.STOP_WAIT_S", 0.25)
    monkeypatch.setattr("procguard.client.membership.lighthouse_client.STOP_PATIENCE_S", 0.25)
    with Lighthouse("--port=0", f"--keys={keys.directory}") as lighthouse, ThreadPoolExecutor(2) as pool:
        lighthouse.listening()
        options = {"lighthouse_addr": lighthouse.address, "timeout": timedelta(seconds=2 * DEADLINE_S)}
        saver, stopper = managers = [
            Manager(RingProcessGroup(), lambda state: None, dict, 1, replica_id=name, **options)
            for name in "ab"
        ]
        try:
            while not (stopper._round and stopper._round.standing):
                list(pool.map(step, managers, timeout=DEADLINE_S))
            saved = stopper.current_step()
            waiting = pool.submit(step, stopper)  # the saver stays away until the other has stopped
            if is_drained:
                drain = Drain("default", "b", stopper._membership.incarnation, StopScope.GROUP, "")
                command(find(lighthouse.address), drain, DEADLINE_S)
            else:
                stopper.request_stop()
            assert not waiting.result(DEADLINE_S)
            assert not pool.submit(step, stopper).result(DEADLINE_S)
            assert (stopper.should_stop(), stopper.current_step()) == (True, saved)

            # The saver continues alone while the stopped replica is still a member, writing its checkpoint.
            assert any(pool.submit(step, saver).result(DEADLINE_S) for _ in range(2))
            assert (saver.current_step(), saver.num_participants()) == (saved + 1, 1)
        finally:
            for manager in managers:
                manager.shutdown()
