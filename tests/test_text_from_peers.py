"""Sanitizing of replica IDs and stop reasons in a trainer's log, with real processes."""

from __future__ import annotations

import sys

import pytest

from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Lighthouse

TRAINER = """
import logging, os, numpy
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

logging.basicConfig(level=logging.INFO)
manager = Manager(RingProcessGroup(), lambda state: None, dict, min_replica_size=1)
together = 0
while not manager.should_stop():
    manager.start_quorum()
    manager.allreduce(numpy.ones(1)).wait()
    if manager.should_commit() and manager.num_participants() == 2:
        together += 1
        if os.environ["REPLICA_ID"] != "survivor" and together == 3:
            os._exit(1)
    elif together and manager.num_participants() == 1:
        manager.request_stop(reason=os.fsdecode(b"caf\\xe9"))
manager.shutdown()
"""


@pytest.mark.slow
def test_a_trainer_log_escapes_control_characters_and_replaces_invalid_utf8(job):
    """The control character is in a crashed peer's replica ID, and the invalid byte is in a stop reason."""
    with Lighthouse("--port=0", "--log-level=INFO").listening() as lighthouse:
        job.variables["PROCGUARD_LIGHTHOUSE"] = f"127.0.0.1:{lighthouse.port}"
        _, survivor = (
            job.spawn(sys.executable, "-c", TRAINER, REPLICA_ID=name) for name in ("peer\x1b[2J", "survivor")
        )
        log = survivor.communicate(DEADLINE_S)[1]
    assert survivor.returncode == 0, log
    assert "peer\\x1b[2J" in log and "\x1b" not in log
    assert "caf?" in log
