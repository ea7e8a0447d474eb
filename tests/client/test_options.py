"""``ManagerOptions`` resolves and validates the Manager's arguments and environment variables.

The lighthouse is the server that forms quorums. A replica group is the set of ranks that hold one model
replica. Its run ID identifies one launch of those ranks.
"""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from procguard.client.options import DEFAULT_JOB, ManagerOptions, parse_may_differ, should_heal_divergence
from procguard.env import Address
from procguard.errors import UsageError
from procguard.system.proc import process_name
from tests.keys import Keys

MINUTE = timedelta(seconds=60)


def resolve(environ: dict[str, str] | None = None, **arguments: Any) -> ManagerOptions:
    plain: dict[str, Any] = {
        "lighthouse_addr": "lighthouse:1",
        "job_id": None,
        "replica_id": None,
        "min_replica_size": 2,
        "group_rank": None,
        "group_world_size": None,
        "timeout": MINUTE,
        "quorum_timeout": MINUTE,
        "connect_timeout": MINUTE,
        "quorum_retries": 0,
        "max_retries": None,
        "progress_timeout": None,
        "proactive_recovery": None,
        "hostname": None,
    }
    return ManagerOptions.resolve(**(plain | arguments), environ=environ or {})


def test_optional_settings_use_their_defaults_if_no_argument_or_environment_variable_is_set() -> None:
    options = resolve()
    assert options.lighthouse == Address("lighthouse", 1)
    assert options.lighthouse_description == "lighthouse:1 (given as lighthouse_addr)"
    assert options.job_id == DEFAULT_JOB
    assert options.replica_id == process_name(os.getpid())
    assert options.proactive
    assert options.progress_timeout is None
    assert options.max_retries is None


@pytest.mark.parametrize(
    ("variable", "text", "argument", "field", "value"),
    [
        ("PROCGUARD_TIMEOUT_SEC", "7", "timeout", "timeout", timedelta(seconds=7)),
        ("PROCGUARD_QUORUM_TIMEOUT_SEC", "7", "quorum_timeout", "quorum_timeout", timedelta(seconds=7)),
        ("PROCGUARD_PROGRESS_TIMEOUT_SEC", "7", "progress_timeout", "progress_timeout", timedelta(seconds=7)),
        ("PROCGUARD_PROGRESS_TIMEOUT_SEC", "auto", "progress_timeout", "progress_timeout", "auto"),
    ],
)
def test_timeout_environment_variables_override_arguments(
    variable: str, text: str, argument: str, field: str, value: timedelta
) -> None:
    assert getattr(resolve({variable: text}, **{argument: MINUTE}), field) == value
    assert getattr(resolve(**{argument: MINUTE}), field) == MINUTE


def test_the_connect_timeout_environment_variable_overrides_the_argument() -> None:
    assert resolve({"TORCHFT_CONNECT_TIMEOUT_SEC": "7"}, connect_timeout=MINUTE).connect_timeout_s == 7
    assert resolve(connect_timeout=MINUTE).connect_timeout_s == 60


@pytest.mark.parametrize(("given", "limit_s"), [(None, 0), (timedelta(seconds=7), 7), ("auto", 60)])
def test_an_automatic_progress_timeout_is_bounded_by_the_collective_timeout(given: Any, limit_s: int) -> None:
    options = resolve(progress_timeout=given)
    assert (options.progress_timeout_s, options.has_auto_timeout) == (limit_s, given == "auto")


def test_the_quorum_retries_environment_variable_overrides_the_argument_even_if_it_is_0() -> None:
    assert resolve({"PROCGUARD_QUORUM_RETRIES": "0"}, quorum_retries=3).quorum_retries == 0
    assert resolve(quorum_retries=3).quorum_retries == 3


def test_the_check_state_every_environment_variable_overrides_the_argument() -> None:
    """``check_state_every`` is the number of steps between comparisons of the replicas' states."""
    assert resolve({"PROCGUARD_CHECK_STATE_EVERY": "0"}, check_state_every=100).check_state_every == 0
    assert resolve(check_state_every=100).check_state_every == 100
    with pytest.raises(UsageError, match="check_state_every is -1"):
        resolve(check_state_every=-1)


def test_invalid_values_of_the_on_divergence_and_may_differ_arguments_are_rejected() -> None:
    """``on_divergence`` selects the action to take when the states of the replicas differ.

    ``may_differ`` lists the state dict keys that are excluded from the comparison.
    """
    assert (should_heal_divergence("heal"), should_heal_divergence("report")) == (True, False)
    with pytest.raises(UsageError, match=r"manager\.on_divergence"):
        should_heal_divergence(print)
    assert parse_may_differ(["rng"]) == ("rng",)
    with pytest.raises(UsageError, match=r"may_differ is 'rng';"):
        parse_may_differ("rng")


@pytest.mark.parametrize(
    ("variable", "text", "argument", "given", "field", "expected"),
    [
        ("PROCGUARD_LIGHTHOUSE", "other:2", "lighthouse_addr", "mine:3", "lighthouse", Address("mine", 3)),
        ("PROCGUARD_JOB_ID", "theirs", "job_id", "mine", "job_id", "mine"),
        ("REPLICA_ID", "theirs", "replica_id", "mine", "replica_id", "mine"),
        ("PROCGUARD_PROACTIVE_RECOVERY", "1", "proactive_recovery", False, "proactive", False),
    ],
)
def test_lighthouse_job_replica_and_recovery_arguments_override_their_environment_variables(
    variable: str, text: str, argument: str, given: Any, field: str, expected: Any
) -> None:
    assert getattr(resolve({variable: text}, **{argument: given}), field) == expected


def test_environment_variables_are_used_for_arguments_that_are_not_given() -> None:
    options = resolve(
        {
            "PROCGUARD_LIGHTHOUSE": "tcp://other:2",
            "PROCGUARD_JOB_ID": "job",
            "REPLICA_GROUP_ID": "3",
            "PROCGUARD_PROACTIVE_RECOVERY": "off",
        },
        lighthouse_addr=None,
    )
    assert options.lighthouse == Address("other", 2)
    assert "PROCGUARD_LIGHTHOUSE" in options.lighthouse_description
    assert options.job_id == "job"
    assert options.replica_id == "3"
    assert not options.proactive


def test_the_lighthouse_address_is_described_with_the_environment_variable_that_set_it() -> None:
    options = resolve({"TORCHFT_LIGHTHOUSE": "other:2"}, lighthouse_addr=None)
    assert options.lighthouse_description == "other:2 (from TORCHFT_LIGHTHOUSE)"


@pytest.mark.parametrize("hostname", ["node-1.cluster", "10.0.0.1", "::1", "[::1]"])
def test_hostname_accepts_host_names_and_ip_addresses(hostname: str) -> None:
    assert resolve(hostname=hostname).hostname == hostname


def test_the_replica_id_environment_variable_takes_precedence_over_replica_group_id() -> None:
    assert resolve({"REPLICA_ID": "r", "REPLICA_GROUP_ID": "3"}).replica_id == "r"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"lighthouse_addr": None}, "start one with `procguard-lighthouse --port 29510`"),
        ({"lighthouse_addr": "lighthouse:http"}, "lighthouse_addr: 'lighthouse:http' is not an address"),
        ({"job_id": ""}, "job_id: '' is not a valid name"),
        ({"replica_id": "a\0b"}, "replica_id: "),
        ({"min_replica_size": 0}, "min_replica_size is 0"),
        ({"timeout": timedelta(0)}, "timeout is datetime.timedelta(0);"),
        ({"timeout": 60}, "timeout is 60;"),
        ({"quorum_timeout": timedelta(seconds=-1)}, "quorum_timeout is"),
        ({"connect_timeout": timedelta(0)}, "connect_timeout is"),
        ({"progress_timeout": timedelta(0)}, "progress_timeout is"),
        ({"min_replica_size": 2.0}, "min_replica_size is 2.0;"),
        ({"min_replica_size": "2"}, "min_replica_size is '2';"),
        ({"proactive_recovery": "off"}, "proactive_recovery is 'off';"),
        ({"replica_id": 3}, "replica_id is 3;"),
        ({"lighthouse_addr": 29510}, "lighthouse_addr is 29510;"),
        ({"hostname": 5}, "hostname is 5;"),
        ({"hostname": "no such host"}, "hostname is 'no such host';"),
        ({"group_rank": "0"}, "rank is '0';"),
        ({"quorum_retries": -1}, "quorum_retries is -1;"),
        ({"max_retries": -2}, "max_retries is -2"),
        ({"max_retries": 1.5}, "max_retries is 1.5"),
        ({"group_rank": 2, "group_world_size": 2}, "rank 2 of world_size 2"),
        ({"group_world_size": 2, "replica_id": "a"}, "MASTER_ADDR"),
    ],
)
def test_an_invalid_argument_is_named_in_the_error(arguments: dict[str, Any], text: str) -> None:
    with pytest.raises(UsageError) as caught:
        resolve(**arguments)
    assert text in str(caught.value)


TORCHRUN = {
    "RANK": "1",
    "WORLD_SIZE": "4",
    "MASTER_ADDR": "node1",
    "MASTER_PORT": "29600",
    "TORCHELASTIC_RUN_ID": "none",
    "TORCHELASTIC_RESTART_COUNT": "2",
}


def test_torchruns_environment_sets_the_rank_and_the_run_id() -> None:
    """The run ID (``group_run``) changes each time that torchrun restarts its workers."""
    found = resolve(TORCHRUN, replica_id="a")
    assert (found.group_rank, found.group_world_size) == (1, 4)
    assert found.group_run == "none#2 node1:29600"
    again = resolve(TORCHRUN | {"TORCHELASTIC_RESTART_COUNT": "3"}, replica_id="a")
    assert again.group_run != found.group_run


def test_rank_arguments_override_torchruns_environment_variables() -> None:
    alone = resolve(TORCHRUN, group_rank=0, group_world_size=1)
    assert (alone.group_rank, alone.group_world_size, alone.group_run) == (0, 1, "")


def test_without_torchrun_the_run_id_is_derived_from_the_master_address() -> None:
    without_torchrun = {name: value for name, value in TORCHRUN.items() if "ELASTIC" not in name}
    assert resolve(without_torchrun, replica_id="a").group_run == "node1:29600"


def test_a_replica_group_with_several_ranks_requires_an_explicit_replica_id() -> None:
    with pytest.raises(
        UsageError, match="one of 4 ranks of a replica group without a name; set REPLICA_GROUP"
    ):
        resolve(TORCHRUN, replica_id=None)


def test_an_invalid_environment_variable_is_named_in_the_error() -> None:
    with pytest.raises(UsageError, match="PROCGUARD_PROACTIVE_RECOVERY: 'maybe'"):
        resolve({"PROCGUARD_PROACTIVE_RECOVERY": "maybe"})


def test_the_replicas_authentication_key_is_loaded_from_a_file_or_by_name_from_a_directory(
    tmp_path: Path,
) -> None:
    keys = Keys(tmp_path / "keys")
    assert resolve().keys is None
    for path, name in ((keys.path("b"), "a"), (keys.directory, "b")):
        options = resolve({"PROCGUARD_KEYS": str(path), "REPLICA_ID": name})
        assert options.keys is not None
        assert options.keys.name == "b"
        assert not [secret for secret in keys.secrets() if secret in repr(options)]
    with pytest.raises(UsageError, match=r"PROCGUARD_KEYS: .*no key for replica_id 'zz'.*a, b"):
        resolve({"PROCGUARD_KEYS": str(keys.directory)}, replica_id="zz")
    with pytest.raises(UsageError, match=r"PROCGUARD_KEYS: .*cannot be read"):
        resolve({"PROCGUARD_KEYS": str(tmp_path / "nothing")})
