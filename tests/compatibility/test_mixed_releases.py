"""Processes that run the current code communicate with real processes that run earlier releases.

Trainers connect to the lighthouse, the server that decides which replicas take part in each step. Workers
send heartbeats to the guard, the process supervisor. "Legacy" means the one old release whose wire protocol
is incompatible with the current code.
"""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.compatibility.release import (
    HERE,
    LATEST,
    LEGACY,
    NEWEST,
    OLDER,
    PREVIOUS,
    RC1,
    REPOSITORY,
    WITH_JOB_KEY,
)
from tests.compatibility.tiers import cases
from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

TRAINER = HERE / "trainer.py"
ONE_RELEASE_APART = [(NEWEST, "current"), ("current", NEWEST)]
PAIRS = [
    *ONE_RELEASE_APART,
    (RC1, "current"),
    ("current", RC1),
    (WITH_JOB_KEY, "current"),
    ("current", WITH_JOB_KEY),
    (LATEST, "current"),
    ("current", LATEST),
    (PREVIOUS, "current"),
    ("current", PREVIOUS),
    (OLDER, "current"),
    ("current", OLDER),
]
GUARD = """
import sys, time
from procguard.adapters import ZMQCommunicationAdapter
with ZMQCommunicationAdapter(port_base=int(sys.argv[1])) as adapter:
    adapter.register_worker("w")
    adapter.set_heartbeat_callback(lambda worker: print("heartbeat from", worker))
    print("ready")
    while not adapter.connected_workers():
        time.sleep(0.02)
    print(adapter.request("w", "double", {"value": 21}, 60))
    time.sleep(300)
"""
WORKER = """
import sys, time
from procguard.client import Heart
with Heart(lambda name, arguments: 2 * arguments["value"], guard=f"127.0.0.1:{sys.argv[1]}", worker_id="w"):
    time.sleep(300)
"""
FINE_TUNER = """
import time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
state = {"frozen": np.full(1 << 18, 7.0), "trained": np.zeros(1 << 18)}
manager = Manager(RingProcessGroup(), state.update, state.copy, 1, use_async_quorum=False)
while True:
    manager.start_quorum()
    manager.allreduce(np.ones(1)).wait()
    if manager.should_commit():
        state["trained"] += 1
        print(f"step {manager.current_step()}", *(np.unique(each).tolist() for each in state.values()))
    time.sleep(0.02)
"""


def commits(trainer):
    return [
        (int(step), float(total)) for step, total in re.findall(r"committed (\d+) (\S+)\n", trainer.output)
    ]


@pytest.mark.parametrize(("initial_release", "replacement_release"), cases(PAIRS, in_ci=ONE_RELEASE_APART))
def test_upgrading_or_downgrading_the_lighthouse_during_training_loses_no_step(
    initial_release, replacement_release, start, lighthouse, tmp_path
):
    port = reserve_ports()
    first = lighthouse(initial_release, port=port)
    trainers = [start(initial_release, TRAINER, 2, REPLICA_GROUP_ID=name) for name in "13"]
    trainers[0].expect("committed 5 ")
    first.terminate()
    first.finish()
    # Disable quorum caching, so that every step needs a reply from the new lighthouse.
    lighthouse(replacement_release, "--standing-lease-ms=0", port=port)

    def both_rejoined():
        status = json.loads(start(initial_release, "-m", "procguard.main", "status", "--json").finish())
        return [len(member["ranks"]) for job in status["jobs"] for member in job["members"]] == [1, 1] or None

    until(both_rejoined, "both replicas at the new lighthouse")
    trainers[0].expect(f"committed {commits(trainers[0])[-1][0] + 20} ")
    (tmp_path / "stop").touch()
    for trainer in trainers:
        assert "DISCARDED" not in trainer.finish()
    expected = [(step, 2.0 * step) for step in range(1, commits(trainers[0])[-1][0] + 1)]
    assert commits(trainers[0]) == commits(trainers[1]) == expected


def start_guard_and_worker(start, guard_release, worker_release):
    port = reserve_ports()
    guard = start(guard_release, "-c", GUARD, port)
    guard.expect("ready")
    return guard, start(worker_release, "-c", WORKER, port)


@pytest.mark.parametrize(("guard_release", "worker_release"), cases(PAIRS, in_ci=ONE_RELEASE_APART))
def test_guard_and_worker_of_different_releases_exchange_heartbeats_and_commands(
    guard_release, worker_release, start
):
    guard, worker = start_guard_and_worker(start, guard_release, worker_release)
    guard.expect("ok=True, result=42")
    guard.expect("(?s)(heartbeat from w.*){2}")
    assert "mismatch" not in guard.output + worker.output


def test_legacy_trainer_is_rejected_with_an_upgrade_hint(start, lighthouse):
    server = lighthouse("current")
    start(LEGACY, TRAINER, 1).expect("LighthouseRejected.*version mismatch: replica.*Upgrade")
    server.expect("version mismatch: replica")


@pytest.mark.release
def test_trainer_reports_a_legacy_lighthouse_with_an_upgrade_hint(start, lighthouse):
    lighthouse(LEGACY)
    trainer = start("current", TRAINER, 1)
    trainer.expect("version mismatch: the lighthouse.*Upgrade")


def test_guard_logs_a_version_mismatch_once_and_accepts_a_legacy_workers_heartbeats(start):
    guard, worker = start_guard_and_worker(start, "current", LEGACY)
    worker.expect("version mismatch: worker 'w'")
    guard.expect("(?s)(heartbeat from w.*){2}")
    assert guard.output.count("version mismatch: worker 'w'") == 1


@pytest.mark.release
def test_worker_reports_a_legacy_guard_with_an_upgrade_hint(start):
    _, worker = start_guard_and_worker(start, LEGACY, "current")
    worker.expect("version mismatch: the guard.*Upgrade")


@pytest.fixture(scope="module")
def next_release(tmp_path_factory):
    """A copy of the working tree that reports process exits with a new failure cause."""
    package = shutil.copytree(REPOSITORY / "procguard", tmp_path_factory.mktemp("next") / "procguard")
    for file, pattern, replacement in [
        ("wire/messages/fields.py", r"\nCAPABILITY_LEVEL = \d+", r"\nCAPABILITY_LEVEL = 99"),
        (
            "wire/messages/membership.py",
            r"    PROCESS_EXIT = 1",
            r"    FALLBACK = 1\n    NEW = PROCESS_EXIT = 99",
        ),
        ("wire/messages/membership.py", r"\Z", '_CAUSE_DESCRIPTIONS[CauseKind.FALLBACK] = ""'),
        ("wire/capabilities.py", r"\Z", r"from procguard.wire.messages import CauseKind\n"),
        (
            "wire/capabilities.py",
            r"\Z",
            "ADDED_VALUES.append(AddedValue(CauseKind.NEW, 99, CauseKind.FALLBACK))",
        ),
    ]:
        text, count = re.subn(pattern, replacement, (package / file).read_text())
        assert count == 1
        (package / file).write_text(text)
    return package.parent


@pytest.mark.parametrize(
    ("lighthouse_release", "survivor_release", "expected_cause"),
    [
        ("next", "next", "NEW"),
        ("next", NEWEST, "PROCESS_EXIT"),
        (NEWEST, "next", "FALLBACK"),
        pytest.param("next", PREVIOUS, "PROCESS_EXIT", marks=pytest.mark.release),
        pytest.param(PREVIOUS, "next", "FALLBACK", marks=pytest.mark.release),
    ],
)
def test_new_failure_cause_is_replaced_with_a_known_one_for_older_releases(
    lighthouse_release, survivor_release, expected_cause, next_release, start, lighthouse
):
    """A trainer from a simulated future release is killed, which reports a newly added failure cause.

    The surviving trainer receives the new cause only if both it and the lighthouse run the future release.
    Otherwise it receives a fallback cause that the older release knows.
    """
    releases = {"next": next_release, NEWEST: NEWEST, PREVIOUS: PREVIOUS}
    lighthouse(releases[lighthouse_release], "--disconnect-grace-ms=4000")
    observer = start(releases[survivor_release], TRAINER, 2, REPLICA_GROUP_ID="1")
    victim = start(next_release, TRAINER, 2, REPLICA_GROUP_ID="3")
    victim.expect("committed 20 ")
    victim.kill()
    assert observer.expect(r"cause (\w+)\n")[1] == expected_cause


@pytest.mark.parametrize(("source_release", "receiver_release"), cases(PAIRS, in_ci=[(NEWEST, "current")]))
def test_a_replica_with_some_identical_arrays_heals_from_another_release(
    source_release, receiver_release, start, lighthouse
):
    lighthouse("current")
    start(source_release, "-c", FINE_TUNER, REPLICA_GROUP_ID="0").expect("step 2 ")
    receiver = start(receiver_release, "-c", FINE_TUNER, REPLICA_GROUP_ID="1")
    step, frozen, trained = receiver.expect(r"step (\d+) (\S+) (\S+)\n").groups()
    assert int(step) > 2 and (frozen, trained) == ("[7.0]", f"[{step}.0]")
