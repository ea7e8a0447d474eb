"""How ``procguard kill`` finds a replica by name and asks the lighthouse to evict it from its job.

The lighthouse is the server that forms quorums, and it can serve several jobs. ``test_job_with_keys.py``
tests an eviction in a real job.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from procguard.admin import commands
from procguard.admin.commands import find_live_replica, send_command
from procguard.admin.query import Target
from procguard.env import Address
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.main import main
from procguard.wire.messages import Incarnation, Kill
from procguard.wire.snapshot_messages import MemberState, Snapshot
from tests.keys import Keys
from tests.lighthouse.scenario import KILLED, SETTINGS, Scenario


def snapshot(*names: str, dead: str = "") -> Snapshot:
    scenario = Scenario(settings=SETTINGS)
    scenario.join(*names)
    if dead:
        scenario.kill(dead, cause=KILLED)
    return scenario.core.snapshot("", scenario.now)


def test_a_replica_is_found_without_the_job_option_if_its_name_is_unique_across_jobs() -> None:
    job_id, member = find_live_replica(snapshot("a", "b", "other:c"), "c", "")
    assert (job_id, member.replica_id, member.state) == ("other", "c", MemberState.ALIVE)


def test_the_lookup_of_an_unknown_replica_is_retried_only_if_the_lighthouse_has_just_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    whole = snapshot("a")
    empty = whole._replace(jobs=(), uptime_s=0.1)
    answers = [empty, empty, whole, empty, empty._replace(uptime_s=60.0)]
    monkeypatch.setattr(commands, "ask", lambda *asked: answers.pop(0))
    nowhere = Target(Address("localhost", 1), "")
    assert commands.fetch_replica(nowhere, "a", "", 1.0, lambda seconds: None)[2].replica_id == "a"
    with pytest.raises(UsageError, match="no replica a"):
        commands.fetch_replica(nowhere, "a", "", 1.0, lambda seconds: None)
    assert answers == []


def test_a_replica_name_that_occurs_in_several_jobs_requires_the_job_option() -> None:
    both = snapshot("a", "other:a")
    with pytest.raises(UsageError, match=r"replica a .*other, train.*--job"):
        find_live_replica(both, "a", "")
    assert find_live_replica(both, "a", "other")[0] == "other"


def test_a_live_replica_is_selected_over_a_failed_one_with_the_same_name_in_another_job() -> None:
    assert find_live_replica(snapshot("a", "other:a", dead="a"), "a", "")[0] == "other"


@pytest.mark.parametrize(
    ("name", "job_id", "expected"),
    [
        ("zz", "", r"no replica zz in any job; known replicas: b \(job other\)"),
        ("b", "train", "no replica b in job train; known replicas: none"),
        ("a", "", "replica a of job train .*failed.* killed by SIGKILL"),
    ],
)
def test_an_unknown_or_failed_replica_is_a_usage_error(name: str, job_id: str, expected: str) -> None:
    with pytest.raises(UsageError, match=expected):
        find_live_replica(snapshot("a", "other:b", dead="a"), name, job_id)


def test_the_error_states_that_the_evictions_outcome_is_unknown_if_the_lighthouse_is_unreachable(
    tmp_path: Path, default_port: int
) -> None:
    kill = Kill("train", "a", Incarnation(1, 1))
    with pytest.raises(LighthouseUnreachable, match="outcome is unknown"):
        send_command(
            Target(Address("127.0.0.1", default_port), "the default", Keys(tmp_path / "keys").operator),
            kill,
            0.05,
        )


def test_kill_without_an_operator_key_is_a_usage_error_that_shows_how_to_create_one(
    short_dir: Path, default_port: int
) -> None:
    """An operator key is the credential that authorizes administrative commands."""
    shown = CliRunner().invoke(main, ["kill", "a"])
    assert shown.exit_code == 2
    assert "procguard keys add DIR NAME --operator" in shown.stderr
