"""A replica is asked to stop while its peer is busy, for example saving a checkpoint.

The Managers run in one process, with a real lighthouse and a real all-reduce.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest

from procguard.adapters.collective import RingProcessGroup
from procguard.admin.commands import send_command
from procguard.admin.query import find
from procguard.client import Manager
from procguard.wire.messages import Drain, StopScope
from tests.harness.waiting import DEADLINE_S, until
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow


def step(manager):
    manager.start_quorum()
    manager.allreduce(np.ones(4)).wait()
    return manager.should_commit()


@pytest.mark.subset("False-1")
@pytest.mark.parametrize("ranks_per_replica", [1, 2])
@pytest.mark.parametrize("via_drain_command", [False, True])
def test_a_stopping_replica_abandons_its_step_instead_of_waiting_for_a_busy_peer(
    monkeypatch, tmp_path, via_drain_command, ranks_per_replica
):
    """The stop comes from ``Manager.request_stop`` or from an operator's drain (graceful removal) command.

    The stopping replica stays at its last committed step, and the peer later continues alone.
    """
    keys = Keys(tmp_path / "keys")
    monkeypatch.setenv("PROCGUARD_KEYS", str(keys.directory))
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "test")
    monkeypatch.setattr("procguard.client.step.machine.STOP_DEADLINE_S", 0.25)
    monkeypatch.setattr("procguard.wire.messages.quorum.STOP_DEADLINE_S", 0.25)
    with Lighthouse("--port=0", f"--keys={keys.directory}") as lighthouse, ThreadPoolExecutor(4) as pool:
        lighthouse.listening()
        options = {"lighthouse_addr": lighthouse.address, "timeout": timedelta(seconds=2 * DEADLINE_S)}

        def make_manager(name, rank):
            place = {"replica_id": name, "rank": rank, "world_size": ranks_per_replica}
            return Manager(RingProcessGroup(), lambda state: None, dict, 1, **place, **options)

        def run_step_on(group):
            return pool.map(step, group, timeout=DEADLINE_S)

        saver, stopper = (
            list(pool.map(make_manager, [name] * ranks_per_replica, range(ranks_per_replica)))
            for name in "ab"
        )
        try:
            while not all(each._round and each._round.can_reuse for each in saver + stopper):
                list(run_step_on(saver + stopper))
            saved = stopper[0].current_step()
            # Only the stopping replica starts the next step. Its peer stays idle, as if saving a checkpoint.
            waiting = run_step_on(stopper)
            if via_drain_command:
                drain = Drain("default", "b", stopper[0]._membership.incarnation, StopScope.GROUP, "")
                send_command(find(lighthouse.address), drain, DEADLINE_S)
            else:
                until(lambda: all(each._round.pending for each in stopper))
                for each in stopper:
                    each.request_stop()
            assert list(waiting) == list(run_step_on(stopper)) == [False] * ranks_per_replica
            for each in stopper:
                assert (each.should_stop(), each.current_step(), each.participating_rank()) == (
                    True,
                    saved,
                    0,
                )

            # The peer must be able to train alone, even though the stopped replica has not shut down yet.
            assert any(list(run_step_on(saver)) == [True] * ranks_per_replica for _ in range(2))
            for each in saver:
                assert (each.current_step(), each.num_participants()) == (saved + 1, 1)
        finally:
            for manager in saver + stopper:
                manager.shutdown()
