"""The constructor and process lifecycle of ``Manager``, the equivalent of torchft's ``Manager``.

The lighthouse is the server that forms quorums. ``step/test_replica.py`` tests individual training steps.
"""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
from datetime import timedelta
from typing import Any

import pytest

import procguard.client
from procguard.client import Manager, WorldSizeMode
from procguard.errors import LighthouseUnreachable, UsageError
from tests.client.fakes import FakeCheckpoints, FakeGroup
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Lighthouse

MINUTE = timedelta(seconds=60)

TORCHFT = {
    "pg": inspect.Parameter.empty,
    "load_state_dict": inspect.Parameter.empty,
    "state_dict": inspect.Parameter.empty,
    "min_replica_size": inspect.Parameter.empty,
    "use_async_quorum": True,
    "timeout": MINUTE,
    "quorum_timeout": MINUTE,
    "connect_timeout": MINUTE,
    "rank": None,
    "world_size": None,
    "world_size_mode": WorldSizeMode.DYNAMIC,
    "store_addr": None,
    "store_port": None,
    "lighthouse_addr": None,
    "replica_id": None,
    "port": None,
    "hostname": None,
    "heartbeat_interval": None,
    "checkpoint_transport": None,
    "init_sync": True,
    "max_retries": None,
    "quorum_retries": 0,
}

TRAINER = """
import json, os, sys, threading
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.errors import UsageError

manager = Manager(RingProcessGroup(), lambda state: None, dict, 1, replica_id="a")
manager.start_quorum()
committed = manager.should_commit()
child = os.fork()
if not child:
    try:
        manager.report_progress()
        manager.report_error(ValueError("in the child"))
        manager.shutdown()
        manager.start_quorum()
    except UsageError as error:
        print(error, flush=True)
    os._exit(0)
os.waitpid(child, 0)
manager.start_quorum()
committed_again = manager.should_commit()
for thread in threading.enumerate():
    if thread.name == "procguard-session":
        thread.join(30)  # wait for the listener process, because a thread cannot report the crash
print(json.dumps([committed, committed_again, manager.current_step(), str(manager.errored())]), flush=True)
sys.stdin.readline()
raise ValueError("no such shape")
"""


def manager(**arguments: Any) -> Manager:
    plain: dict[str, Any] = {
        "pg": FakeGroup(),
        "load_state_dict": None,
        "state_dict": None,
        "min_replica_size": 1,
        "lighthouse_addr": "127.0.0.1:1",
        "checkpoint_transport": FakeCheckpoints(),
    }
    return Manager(**(plain | arguments))


def test_an_unsupported_process_group_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"pg is a builtins\.dict.*ProcessGroupGloo"):
        manager(pg={})


def test_positional_parameters_match_torchft_and_procguards_own_parameters_are_keyword_only() -> None:
    parameters = list(inspect.signature(Manager).parameters.values())
    positional = {p.name: p.default for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD}
    assert positional.pop("quorum_timeout") > TORCHFT["quorum_timeout"], "peers may be running an evaluation"
    assert list(positional.items()) == [each for each in TORCHFT.items() if each[0] != "quorum_timeout"]
    named = {p.name: p.default for p in parameters if p.kind is p.KEYWORD_ONLY}
    assert named == {
        "job_id": None,
        "proactive_recovery": None,
        "progress_timeout": None,
        "check_state_every": 0,
        "on_divergence": "report",
        "may_differ": (),
        "stop_signals": (),
        "stop_scope": "group",
        "on_nonfinite": None,
    }


def test_an_unknown_attribute_of_the_client_package_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Manger'"):
        _ = procguard.client.Manger


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"state_dict": dict}, "load_state_dict"),
        ({"min_replica_size": 0}, "min_replica_size is 0"),
        ({"lighthouse_addr": None}, "no lighthouse address"),
    ],
)
def test_invalid_arguments_are_rejected_before_the_process_group_is_set_up(
    arguments: dict[str, Any], text: str
) -> None:
    group = FakeGroup()
    with pytest.raises(UsageError, match=text):
        manager(pg=group, **arguments)
    assert group.host == ""


def test_the_constructor_raises_and_closes_the_checkpoint_transport_if_no_lighthouse_responds() -> None:
    transport = FakeCheckpoints()
    port = reserve_ports()
    with pytest.raises(LighthouseUnreachable) as caught:
        manager(
            lighthouse_addr=f"127.0.0.1:{port}",
            connect_timeout=timedelta(seconds=0.1),
            checkpoint_transport=transport,
        )
    text = str(caught.value)
    assert text.startswith(
        f"no lighthouse answered at 127.0.0.1:{port} (given as lighthouse_addr) within 0.1 s"
    )
    assert f"start one with `procguard-lighthouse --port {port}`" in text
    assert transport.is_shut_down


def test_a_trainer_commits_steps_around_a_fork_and_its_crash_is_reported_to_the_lighthouse() -> None:
    """The forked child cannot use the Manager, and its attempts do not affect the parent.

    The parent then raises an exception, whose message appears in the log of a real lighthouse.
    """
    with Lighthouse("--port=0") as lighthouse:
        lighthouse.listening()
        trainer = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", TRAINER],
            cwd=REPOSITORY,
            env={"PYTHONPATH": ".", "PROCGUARD_LIGHTHOUSE": lighthouse.address},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        with trainer:
            assert trainer.stdout is not None
            child, parent = trainer.stdout.readline(), trainer.stdout.readline()
            assert f"this Manager belongs to process {trainer.pid}; a forked child" in child
            assert json.loads(parent) == [True, True, 2, "None"]
            _, errors = trainer.communicate("go\n", timeout=DEADLINE_S)
        assert "ValueError: no such shape" in errors
        line = lighthouse.error_line("sending failure notification")
        assert "exited with code 1 (ValueError: no such shape)" in line
