"""Parsing of ProcGuard's environment variables into settings objects, and the errors for invalid values.

For compatibility with torchft, a trainer's ``PROCGUARD_X`` variable can also be set as ``TORCHFT_X``, its
alias.
"""

from __future__ import annotations

from dataclasses import fields, replace
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.env import (
    Address,
    Found,
    TrainerSettings,
    WorkerSettings,
    find_lighthouse_variables,
    parse_address,
    parse_flag,
    parse_name,
    parse_steps_or_duration,
)
from procguard.errors import ConfigError, UsageError


def error_for(**environ: str) -> str:
    """Return the error message from reading the trainer settings from ``environ``."""
    with pytest.raises(ConfigError) as caught:
        TrainerSettings.read(environ)
    return str(caught.value)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("lighthouse:29510", "lighthouse", 29510),
        ("tcp://lighthouse:4000", "lighthouse", 4000),
        ("http://lighthouse.example.org:29510", "lighthouse.example.org", 29510),
        ("HTTP://lighthouse:29510/", "lighthouse", 29510),
        ("[::1]:29510", "::1", 29510),
        ("tcp://[fe80::1%eth0]:4000", "fe80::1%eth0", 4000),
        ("[::1]", "::1", 29510),
        ("lighthouse", "lighthouse", 29510),
        ("10.0.0.7", "10.0.0.7", 29510),
        ("compose_service-1:1", "compose_service-1", 1),
        ("host.:65535", "host.", 65535),
    ],
)
def test_each_supported_address_format_is_parsed_into_host_and_port(text: str, host: str, port: int) -> None:
    assert parse_address(text) == Address(host, port)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host:",
        "host:0",
        "host:65536",
        "host:295100",
        "host:²",
        "host:port",
        "host:29510/path",
        "https://host:29510",
        "user@host:29510",
        "ho st:29510",
        "host:29510\n",
        "-host:1",
        "a..b:1",
        "a" * 64,
        "29510",
        ":29510",
        "10.0.0:29510",
        "::1",
        "::1:29510",
        "[]:29510",
        "[host]:29510",
        "[::g]:29510",
        "tcp://",
        "höst:29510",
    ],
)
def test_an_invalid_address_raises_an_error_that_lists_the_accepted_formats(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_address(text)
    assert repr(text) in str(caught.value)
    for form in ("host:29510", "tcp://host:29510", "http://host:29510", "[v6-address]:29510"):
        assert form in str(caught.value)


def test_a_hostname_over_the_dns_length_limit_is_rejected() -> None:
    with pytest.raises(UsageError, match="is not an address"):
        parse_address(".".join(["a" * 60] * 5))


@given(st.text())
def test_formatting_a_parsed_address_and_parsing_it_again_gives_the_same_address(text: str) -> None:
    try:
        address = parse_address(text)
    except UsageError:
        return
    assert parse_address(str(address)) == address


@given(st.from_regex(r"[a-z0-9]{1,8}(\.[a-z]{1,8})?", fullmatch=True).filter(lambda host: not host.isdigit()))
def test_a_host_name_with_a_port_is_accepted(host: str) -> None:
    assert str(parse_address(f"{host}:4000")) == f"{host}:4000"


@pytest.mark.parametrize("text", ["1", "true", "YES", "On"])
def test_1_true_yes_and_on_are_parsed_as_true_in_any_letter_case(text: str) -> None:
    assert parse_flag(text) is True


@pytest.mark.parametrize("text", ["0", "False", "no", "OFF"])
def test_0_false_no_and_off_are_parsed_as_false_in_any_letter_case(text: str) -> None:
    assert parse_flag(text) is False


def test_an_invalid_boolean_is_rejected() -> None:
    assert error_for(PROCGUARD_PROACTIVE_RECOVERY="maybe") == (
        "PROCGUARD_PROACTIVE_RECOVERY: 'maybe' is not a boolean; "
        "expected 1, true, yes, on, 0, false, no, or off"
    )


def test_every_trainer_environment_variable_is_parsed_into_its_settings_field() -> None:
    environ = {
        "PROCGUARD_LIGHTHOUSE": "tcp://lighthouse:4000",
        "PROCGUARD_JOB_ID": "träin",
        "PROCGUARD_PROACTIVE_RECOVERY": "off",
        "PROCGUARD_TIMEOUT_SEC": "60",
        "PROCGUARD_QUORUM_TIMEOUT_SEC": "0.5",
        "PROCGUARD_CONNECT_TIMEOUT_SEC": "1e1",
        "PROCGUARD_PROGRESS_TIMEOUT_SEC": "0.001",
        "PROCGUARD_QUORUM_RETRIES": "0",
        "PROCGUARD_MANAGER_PORT": "65535",
        "PROCGUARD_CHECK_STATE_EVERY": "100",
        "PROCGUARD_ON_NONFINITE": "exclude",
        "PROCGUARD_STOP_AT": "1800000000",
        "PROCGUARD_KEYS": "/keys/a.key",
        "PROCGUARD_LAUNCH_ID": "monday",
        "PROCGUARD_DEPARTURE_FILE": "/run/departure",
        "PROCGUARD_CHECKPOINT_DIR": "/shared/run",
        "PROCGUARD_LIGHTHOUSE_FILE": "/run/lighthouse",
        "PROCGUARD_JOB_KEY": "key",
        "PROCGUARD_ELASTIC": "1",
        "PROCGUARD_SEED_MICRO_BATCHES": "1",
        "PROCGUARD_CHECKPOINT_EVERY": "90s",
        "PROCGUARD_KEEP_CHECKPOINTS": "2",
        "PROCGUARD_KEEP_EVERY": "500",
        "REPLICA_ID": "replica-3",
        "REPLICA_GROUP_ID": "3",
        "NUM_REPLICA_GROUPS": "4",
        "RANK": "1",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "node-0",
        "MASTER_PORT": "29500",
        "TORCHELASTIC_RUN_ID": "none",
        "TORCHELASTIC_RESTART_COUNT": "2",
    }
    assert TrainerSettings.read(environ) == TrainerSettings(
        lighthouse=Address("lighthouse", 4000),
        job_id="träin",
        proactive_recovery=False,
        timeout=timedelta(seconds=60),
        quorum_timeout=timedelta(milliseconds=500),
        connect_timeout=timedelta(seconds=10),
        progress_timeout=timedelta(milliseconds=1),
        quorum_retries=0,
        manager_port=65535,
        check_state_every=100,
        on_nonfinite="exclude",
        stop_at=1_800_000_000,
        keys=Path("/keys/a.key"),
        launch_id="monday",
        departure_file=Path("/run/departure"),
        checkpoint_dir="/shared/run",
        lighthouse_file=Path("/run/lighthouse"),
        job_key="key",
        is_elastic=True,
        seed_micro_batches=True,
        checkpoint_every=timedelta(seconds=90),
        keep_checkpoints=2,
        keep_every=500,
        replica_id="replica-3",
        replica_group_id=3,
        num_replica_groups=4,
        group_rank=1,
        group_world_size=2,
        master_addr="node-0",
        master_port=29500,
        run_id="none",
        restart_count=2,
    )
    assert {entry.metadata["variable"].name for entry in fields(TrainerSettings)} == set(environ)


def test_worker_settings_read_and_validate_the_supervisor_address_and_worker_id() -> None:
    environ = {"PROCGUARD_GUARD": "127.0.0.1:29520", "PROCGUARD_WORKER_ID": "trainer-0"}
    assert WorkerSettings.read(environ) == WorkerSettings(Address("127.0.0.1", 29520), "trainer-0")
    assert WorkerSettings.read({}) == WorkerSettings(None, None)
    with pytest.raises(ConfigError) as caught:
        WorkerSettings.read({"PROCGUARD_GUARD": "h:x", "PROCGUARD_WORKER_ID": "a\0b"})
    assert len(str(caught.value).splitlines()) == 2


def test_unset_or_blank_variables_leave_settings_unset() -> None:
    assert TrainerSettings.read({}) == TrainerSettings()
    assert TrainerSettings.read({"PROCGUARD_LIGHTHOUSE": "", "RANK": " \n"}) == TrainerSettings()


def test_settings_are_read_from_os_environ_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PROCGUARD_JOB_ID", "train")
    assert TrainerSettings.read().job_id == "train"


def test_whitespace_around_a_value_is_stripped() -> None:
    assert TrainerSettings.read({"PROCGUARD_LIGHTHOUSE": " host:29510\n"}).lighthouse == Address(
        "host", 29510
    )


@pytest.mark.parametrize(
    "procguard_variables", [{}, {"PROCGUARD_LIGHTHOUSE": ""}, {"PROCGUARD_LIGHTHOUSE": "  "}]
)
def test_the_torchft_alias_is_used_when_the_procguard_variable_is_unset_or_blank(
    procguard_variables: dict[str, str],
) -> None:
    settings = TrainerSettings.read({**procguard_variables, "TORCHFT_LIGHTHOUSE": "http://old:29510"})
    assert settings.lighthouse == Address("old", 29510)


@pytest.mark.parametrize(
    ("alias", "text", "setting", "value"),
    [
        ("TORCHFT_LIGHTHOUSE", "http://lighthouse:29510", "lighthouse", Address("lighthouse", 29510)),
        ("TORCHFT_JOB_ID", "train", "job_id", "train"),
        ("TORCHFT_PROACTIVE_RECOVERY", "0", "proactive_recovery", False),
        ("TORCHFT_TIMEOUT_SEC", "1", "timeout", timedelta(seconds=1)),
        ("TORCHFT_QUORUM_TIMEOUT_SEC", "2", "quorum_timeout", timedelta(seconds=2)),
        ("TORCHFT_CONNECT_TIMEOUT_SEC", "3", "connect_timeout", timedelta(seconds=3)),
        ("PROCGUARD_PROGRESS_TIMEOUT_SEC", "auto", "progress_timeout", "auto"),
        ("TORCHFT_PROGRESS_TIMEOUT_SEC", "4", "progress_timeout", timedelta(seconds=4)),
        ("TORCHFT_QUORUM_RETRIES", "5", "quorum_retries", 5),
        ("TORCHFT_MANAGER_PORT", "6", "manager_port", 6),
        ("TORCHFT_KEYS", "keys", "keys", Path("keys")),
    ],
)
def test_a_torchft_alias_sets_the_corresponding_setting_and_no_other(
    alias: str, text: str, setting: str, value: object
) -> None:
    settings = TrainerSettings.read({alias: text})
    assert getattr(settings, setting) == value
    assert settings == replace(TrainerSettings(), **{setting: value})  # type: ignore[arg-type]


def test_every_procguard_variable_has_a_torchft_alias() -> None:
    """Set every alias to "?", and expect an error for each one except those that accept any string."""
    procguard_variables = [entry.metadata["variable"].name for entry in fields(TrainerSettings)]
    aliases = {
        name.replace("PROCGUARD_", "TORCHFT_"): "?"
        for name in procguard_variables
        if name.startswith("PROCGUARD_")
    }
    assert {line.split(":")[0] for line in error_for(**aliases).splitlines()} == set(aliases) - {
        "TORCHFT_JOB_ID",
        "TORCHFT_KEYS",
        "TORCHFT_LAUNCH_ID",
        "TORCHFT_DEPARTURE_FILE",
        "TORCHFT_CHECKPOINT_DIR",
        "TORCHFT_LIGHTHOUSE_FILE",
        "TORCHFT_JOB_KEY",
    }


def test_a_procguard_variable_overrides_its_torchft_alias() -> None:
    environ = {"PROCGUARD_QUORUM_RETRIES": "2", "TORCHFT_QUORUM_RETRIES": "not even read"}
    assert TrainerSettings.read(environ).quorum_retries == 2


def test_the_error_for_an_invalid_value_in_a_torchft_alias_names_that_alias() -> None:
    assert error_for(TORCHFT_TIMEOUT_SEC="soon").startswith("TORCHFT_TIMEOUT_SEC: 'soon' ")


def test_all_invalid_variables_are_reported_together() -> None:
    problem = error_for(PROCGUARD_LIGHTHOUSE="host:0", RANK="-1", PROCGUARD_TIMEOUT_SEC="60")
    assert [line.split(":")[0] for line in problem.splitlines()] == ["PROCGUARD_LIGHTHOUSE", "RANK"]


@pytest.mark.parametrize("text", ["0", "-1", "0.0001", "nan", "inf", "-inf", "1e10", "1e999", "60s", "1 2"])
def test_an_invalid_duration_is_rejected(text: str) -> None:
    assert f"PROCGUARD_TIMEOUT_SEC: {text!r} is not a valid duration" in error_for(PROCGUARD_TIMEOUT_SEC=text)


@pytest.mark.parametrize(
    ("name", "text", "accepted_range"),
    [
        ("PROCGUARD_QUORUM_RETRIES", "-1", "of 0 or more"),
        ("PROCGUARD_QUORUM_RETRIES", "1.5", "of 0 or more"),
        ("PROCGUARD_QUORUM_RETRIES", "1_000e", "of 0 or more"),
        ("PROCGUARD_MANAGER_PORT", "65536", "from 0 to 65535"),
        ("NUM_REPLICA_GROUPS", "0", "of 1 or more"),
        ("WORLD_SIZE", "many", "of 1 or more"),
    ],
)
def test_an_invalid_integer_is_rejected(name: str, text: str, accepted_range: str) -> None:
    assert error_for(**{name: text}) == f"{name}: {text!r} is not an integer {accepted_range}"


def test_a_very_long_invalid_value_is_truncated_in_the_error_message() -> None:
    problem = error_for(PROCGUARD_QUORUM_RETRIES="9" * 5000)  # 5000 digits exceed the length limit of int()
    assert problem == f"PROCGUARD_QUORUM_RETRIES: '{'9' * 80}...' is not an integer of 0 or more"


@pytest.mark.parametrize("text", ["", "a\0b", "é" * 128, "\udcff"])
def test_a_job_or_replica_id_is_rejected_if_empty_too_long_not_utf8_or_containing_nul(text: str) -> None:
    with pytest.raises(UsageError, match="UTF-8"):
        parse_name(text)


def test_a_job_or_replica_id_of_the_maximum_length_of_255_bytes_is_accepted() -> None:
    assert len(parse_name("é" * 127 + "e").encode()) == 255


def test_lighthouse_options_are_read_from_prefixed_environment_variables() -> None:
    """For example, the option ``min_replicas`` is read from ``PROCGUARD_LIGHTHOUSE_MIN_REPLICAS``."""
    environ = {
        "PROCGUARD_LIGHTHOUSE": "host:29510",
        "PROCGUARD_LIGHTHOUSE_MIN_REPLICAS": "2",
        "TORCHFT_LIGHTHOUSE_BIND": "::1",
        "PROCGUARD_LIGHTHOUSE_PORT": "",
    }
    assert find_lighthouse_variables(["bind", "port", "min_replicas"], environ) == {
        "bind": Found("TORCHFT_LIGHTHOUSE_BIND", "::1"),
        "min_replicas": Found("PROCGUARD_LIGHTHOUSE_MIN_REPLICAS", "2"),
    }


def test_variables_that_kubernetes_injects_for_services_are_not_mistaken_for_settings() -> None:
    """Kubernetes sets ``PROCGUARD_LIGHTHOUSE_PORT=tcp://...`` for a service named procguard-lighthouse."""
    environ = {
        "PROCGUARD_LIGHTHOUSE_PORT": "tcp://10.0.0.11:29510",
        "PROCGUARD_LIGHTHOUSE_PORT_29510_TCP_ADDR": "10.0.0.11",
        "PROCGUARD_LIGHTHOUSE_SERVICE_HOST": "10.0.0.11",
    }
    assert find_lighthouse_variables(["port", "bind"], environ) == {}
    ports = {"PROCGUARD_MANAGER_PORT": "tcp://10.0.0.12:5000", "MASTER_PORT": "tcp://10.0.0.13:29500"}
    assert TrainerSettings.read(ports) == TrainerSettings()


def test_a_tilde_in_a_path_is_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    assert TrainerSettings.read({"PROCGUARD_KEYS": "~/keys/a.key"}).keys == Path("/home/ann/keys/a.key")


@pytest.mark.parametrize(
    ("text", "seconds"), [("1d", 86400), ("1h30m", 5400), ("1H 30MIN", 5400), ("1.5h", 5400), ("90 S", 90)]
)
def test_a_duration_may_combine_units_in_either_case(text, seconds):
    assert parse_steps_or_duration(text) == timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["1h30", "1m1h", "1h1h", "0h0m", "500ms", "999999999d99h"])
def test_an_ambiguous_or_impossible_duration_is_rejected(text):
    with pytest.raises(UsageError, match="not a valid interval"):
        parse_steps_or_duration(text)
