"""The exit code of a trainer subprocess after an uncaught exception."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from procguard.exit_codes import FAILED, LOST_PEERS, USAGE
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY

PROGRAM = """
import sys
from datetime import timedelta
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.client.uncaught import install_exit_hook
from procguard.errors import ReplicaGroupLost

def join():
    Manager(RingProcessGroup(), None, None, 1, connect_timeout=timedelta(seconds=0.2))

"""


@pytest.mark.parametrize(
    ("program", "status", "text"),
    [
        ("join()", LOST_PEERS, "LighthouseUnreachable"),
        ("del os.environ['PROCGUARD_LIGHTHOUSE']; join()", USAGE, "PROCGUARD_LIGHTHOUSE"),
        (
            "install_exit_hook(); install_exit_hook(); raise ReplicaGroupLost('over')",
            LOST_PEERS,
            "ReplicaGroupLost: over",
        ),
        ("install_exit_hook(); raise ValueError('loss is nan')", FAILED, "ValueError: loss is nan"),
        (
            "install_exit_hook(); sys.ps1 = '>>> '; raise ReplicaGroupLost('over')",
            FAILED,
            "ReplicaGroupLost: over",
        ),
    ],
)
def test_lost_peers_usage_errors_and_other_exceptions_exit_with_distinct_codes_and_a_traceback(
    program: str, status: int, text: str
) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", f"import os{PROGRAM}{program}"],
        cwd=REPOSITORY,
        env={**os.environ, "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{reserve_ports()}", "REPLICA_ID": "a"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.returncode == status, ended.stderr
    assert text in ended.stderr
    assert "Traceback" in ended.stderr
