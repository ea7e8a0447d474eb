"""Loading and validating the lighthouse configuration from a YAML file, the environment, and CLI flags.

The lighthouse is the server that coordinates the replicas, and ``bind`` is the address that it listens on.
The source of a value is the file, environment variable, or flag that sets it. The shipped file is the sample
configuration ``configs/lighthouse.yaml``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.config.yaml_file import FILE_BYTES_MAX, read_yaml
from procguard.errors import ConfigError
from procguard.guard.config.loader import LighthouseConfig, load_lighthouse_config

SHIPPED = Path(__file__).parent.parent.parent / "configs" / "lighthouse.yaml"

WriteYaml = Callable[[str], Path]


@pytest.fixture
def write_yaml(tmp_path: Path) -> WriteYaml:
    def write(text: str) -> Path:
        path = tmp_path / "l.yaml"
        path.write_text(text, encoding="utf-8")
        return path

    return write


def load_error(
    path: Path | None = None,
    overrides: dict[str, object] | None = None,
    environ: dict[str, str] | None = None,
) -> str:
    """Load a configuration that must be invalid, and return the error message."""
    with pytest.raises(ConfigError) as caught:
        load_lighthouse_config(path, overrides, environ or {})
    return str(caught.value)


# --- valid configurations ---


def test_shipped_file_sets_every_key_to_its_default_value() -> None:
    content = read_yaml(SHIPPED, hint="").content
    assert sorted(content) == sorted(LighthouseConfig.model_fields)
    assert load_lighthouse_config(SHIPPED, {}, {}) == LighthouseConfig() == load_lighthouse_config(environ={})


def test_shipped_file_documents_the_default_and_unit_of_each_key() -> None:
    comments: dict[str, str] = {}
    comment = ""
    for line in SHIPPED.read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("#"):
            comments[line.split(":")[0]] = comment
        comment = comment + line if line.startswith("#") else ""
    for key, field in LighthouseConfig.model_fields.items():
        default = "null" if field.default is None else str(field.default).lower()
        assert re.search(rf"Default {re.escape(default)}\b", comments[key]), key
        assert "milliseconds" in comments[key] or not key.endswith("_ms"), key


def test_flags_override_the_environment_which_overrides_the_file(write_yaml: WriteYaml) -> None:
    path = write_yaml("port: 1\nmin_replicas: 1\nlog_format: json\n")
    environ = {"PROCGUARD_LIGHTHOUSE_MIN_REPLICAS": "2", "PROCGUARD_LIGHTHOUSE_PORT": "2"}
    config = load_lighthouse_config(path, {"port": 3, "bind": None}, environ)
    assert (config.port, config.min_replicas, config.log_format) == (3, 2, "json")
    assert config.bind == "127.0.0.1"


def test_every_config_key_can_be_set_with_an_environment_variable() -> None:
    environ = {
        "PROCGUARD_LIGHTHOUSE_BIND": "0.0.0.0",
        "PROCGUARD_LIGHTHOUSE_PORT": "0",
        "PROCGUARD_LIGHTHOUSE_KEYS": "/etc/keys",
        "PROCGUARD_LIGHTHOUSE_INSECURE": "yes",
        "PROCGUARD_LIGHTHOUSE_MIN_REPLICAS": "2",
        "PROCGUARD_LIGHTHOUSE_HEARTBEAT_INTERVAL_MS": "10",
        "PROCGUARD_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS": "30",
        "PROCGUARD_LIGHTHOUSE_THREAD_HEARTBEAT_TIMEOUT_MS": "30",
        "PROCGUARD_LIGHTHOUSE_DISCONNECT_GRACE_MS": "29",
        "PROCGUARD_LIGHTHOUSE_JOIN_TIMEOUT_MS": "1",
        "PROCGUARD_LIGHTHOUSE_STANDING_LEASE_MS": "0",
        "PROCGUARD_LIGHTHOUSE_STALL_TIMEOUT_MS": "500",
        "PROCGUARD_LIGHTHOUSE_QUARANTINE_AFTER": "0",
        "PROCGUARD_LIGHTHOUSE_QUARANTINE_BACKOFF_MS": "10",
        "PROCGUARD_LIGHTHOUSE_QUARANTINE_PROBES": "2",
        "PROCGUARD_LIGHTHOUSE_EVICT_STRAGGLERS": "on",
        "PROCGUARD_LIGHTHOUSE_WEBHOOK_URL": "http://127.0.0.1:9000/hook",
        "PROCGUARD_LIGHTHOUSE_STATE_DIR": "/var/lib/lighthouse",
        "PROCGUARD_LIGHTHOUSE_HTTP_PORT": "8080",
        "PROCGUARD_LIGHTHOUSE_HTTP_HOST": "::",
        "PROCGUARD_LIGHTHOUSE_LOG_FORMAT": "json",
        "PROCGUARD_LIGHTHOUSE_LOG_LEVEL": "debug",
    }
    assert load_lighthouse_config(environ=environ) == LighthouseConfig(
        bind="0.0.0.0",
        port=0,
        keys=Path("/etc/keys"),
        insecure=True,
        min_replicas=2,
        heartbeat_interval_ms=10,
        heartbeat_timeout_ms=30,
        thread_heartbeat_timeout_ms=30,
        disconnect_grace_ms=29,
        join_timeout_ms=1,
        standing_lease_ms=0,
        stall_timeout_ms=500,
        quarantine_after=0,
        quarantine_backoff_ms=10,
        quarantine_probes=2,
        evict_stragglers=True,
        webhook_url="http://127.0.0.1:9000/hook",
        state_dir=Path("/var/lib/lighthouse"),
        http_port=8080,
        http_host="::",
        log_format="json",
        log_level="debug",
    )
    assert len(environ) == len(LighthouseConfig.model_fields)


@pytest.mark.parametrize("text", ["", "# nothing set\n", "---\n"])
def test_an_empty_file_yields_the_defaults(write_yaml: WriteYaml, text: str) -> None:
    assert load_lighthouse_config(write_yaml(text), environ={}) == LighthouseConfig()


def test_tilde_expands_to_the_home_directory(write_yaml: WriteYaml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    assert load_lighthouse_config(write_yaml("state_dir: ~/lh"), environ={}).state_dir == Path("/home/ada/lh")


def test_relative_paths_in_the_config_file_resolve_against_the_directory_of_that_file(
    write_yaml: WriteYaml, tmp_path: Path
) -> None:
    """``${VAR}`` in such a path is expanded and must be set. A path given as a flag is left relative."""
    path = write_yaml("keys: keys\nstate_dir: ../${JOB}/state\n")
    config = load_lighthouse_config(path, environ={"JOB": "a"})
    assert (config.keys, config.state_dir) == (tmp_path / "keys", tmp_path.parent / "a" / "state")
    assert load_lighthouse_config(path, {"state_dir": "here"}, {"JOB": "a"}).state_dir == Path("here")
    assert load_error(path) == (
        f"{path}, line 2: state_dir = '../${{JOB}}/state' uses the environment variable JOB, "
        "which is not set; set it, or write ${JOB:-DEFAULT}"
    )


@pytest.mark.parametrize(("text", "address"), [("localhost", "127.0.0.1"), ("127.0.0.2",) * 2, ("::1",) * 2])
def test_loopback_bind_does_not_require_the_insecure_option(text: str, address: str) -> None:
    assert load_lighthouse_config(None, {"bind": text}, {}).bind == address


@pytest.mark.parametrize(
    ("text", "bind", "port"),
    [
        ("127.0.0.1:4000", "127.0.0.1", 4000),
        ("localhost:4000", "127.0.0.1", 4000),
        ("[::1]:0", "::1", 0),
        ("[::1]", "::1", 29510),
        ("::1", "::1", 29510),
    ],
)
def test_bind_address_with_an_optional_port_is_split_into_host_and_port(
    write_yaml: WriteYaml, text: str, bind: str, port: int
) -> None:
    for config in (
        load_lighthouse_config(None, {"bind": text}, {}),
        load_lighthouse_config(None, None, {"TORCHFT_LIGHTHOUSE_BIND": text}),
        load_lighthouse_config(write_yaml(f"bind: '{text}'\n"), environ={}),
    ):
        assert (config.bind, config.port) == (bind, port)


def test_port_flag_overrides_a_port_from_the_config_file_or_the_environment(write_yaml: WriteYaml) -> None:
    path = write_yaml("bind: 127.0.0.1:1\n")
    assert load_lighthouse_config(path, {"port": 2}, {}).port == 2
    flags = {"bind": "127.0.0.1:4", "port": 4}
    assert load_lighthouse_config(path, flags, {"PROCGUARD_LIGHTHOUSE_PORT": "3"}).port == 4


def test_assigning_to_a_configuration_field_raises() -> None:
    with pytest.raises(ValueError, match="frozen"):
        LighthouseConfig().port = 1  # type: ignore[misc]


# --- invalid values ---


def test_unknown_key_error_suggests_the_closest_key(write_yaml: WriteYaml) -> None:
    path = write_yaml("port: 1\nmin_replica: 3\n")
    assert load_error(path) == (
        f"{path}, line 2: min_replica = 3 is not a key of the lighthouse; did you mean min_replicas?"
    )


def test_unknown_key_without_a_close_match_lists_the_valid_keys(write_yaml: WriteYaml) -> None:
    problem = load_error(write_yaml("zebra: 1\n"))
    assert "bind, port, keys, insecure, min_replicas" in problem


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("port: '29510'", "port = '29510' must be an integer"),
        ("port: 29510.5", "port = 29510.5 must be an integer"),
        ("port: true", "port = True must be an integer"),
        ("port:", "port = None must be an integer"),
        ("port: 65535", "port = 65535 must be less than 65535"),
        ("port: -1", "port = -1 must be greater than or equal to 0"),
        ("port: {a: 1}", "port = {'a': 1} must be an integer"),
        ("min_replicas: 0", "min_replicas = 0 must be greater than or equal to 1"),
        ("heartbeat_interval_ms: .nan", "heartbeat_interval_ms = nan must be an integer"),
        ("join_timeout_ms: 86400001", "join_timeout_ms = 86400001 must be less than or equal to 86400000"),
        ("insecure: 1", "insecure = 1 must be true or false"),
        ("bind: 5", "bind = 5 must be a string"),
        ("bind: my-host", "bind = 'my-host' must be an IP address of this machine"),
        ("log_format: xml", "log_format = 'xml' must be 'text' or 'json'"),
        ("log_level: loud", "log_level = 'loud' must be 'debug', 'info', 'warning' or 'error'"),
        ("state_dir: ''", "state_dir = '' must be the path of a directory"),
        ('state_dir: "a\\0b"', "state_dir = 'a\\x00b' contains a NUL"),
        ("state_dir: 5", "state_dir = 5 must be the path of a directory"),
    ],
)
def test_invalid_value_in_the_file_is_reported_with_its_line_number(
    write_yaml: WriteYaml, line: str, message: str
) -> None:
    path = write_yaml(f"# a comment\n{line}\n")
    problem = load_error(path)
    assert problem.startswith(f"{path}, line 2: {message}")
    assert len(problem.splitlines()) == 1


def test_invalid_value_is_reported_with_the_environment_variable_or_flag_that_set_it() -> None:
    assert load_error(environ={"PROCGUARD_LIGHTHOUSE_PORT": "http"}) == (
        "PROCGUARD_LIGHTHOUSE_PORT: port = 'http' must be an integer"
    )
    assert load_error(environ={"TORCHFT_LIGHTHOUSE_INSECURE": "maybe"}) == (
        "TORCHFT_LIGHTHOUSE_INSECURE: insecure = 'maybe' must be true or false"
    )
    assert load_error(overrides={"min_replicas": 0}).startswith("--min-replicas: min_replicas = 0 must be")


def test_errors_from_the_file_environment_and_flags_are_reported_together(write_yaml: WriteYaml) -> None:
    path = write_yaml("min_replica: 3\nlog_format: xml\n")
    problem = load_error(path, {"bind": "nowhere"}, {"PROCGUARD_LIGHTHOUSE_PORT": "x"})
    assert sorted(line.split(":")[0] for line in problem.splitlines()) == sorted(
        ["--bind", "PROCGUARD_LIGHTHOUSE_PORT", f"{path}, line 1", f"{path}, line 2"]
    )


def test_invalid_value_is_reported_even_if_overridden(write_yaml: WriteYaml) -> None:
    path = write_yaml("port: many\n")
    assert load_error(path, {"port": 1}, {"PROCGUARD_LIGHTHOUSE_PORT": "-1"}).splitlines() == [
        f"{path}, line 1: port = 'many' must be an integer",
        "PROCGUARD_LIGHTHOUSE_PORT: port = -1 must be greater than or equal to 0",
    ]


def test_conflict_between_keys_in_the_file_is_not_an_error_if_a_flag_resolves_it(
    write_yaml: WriteYaml,
) -> None:
    path = write_yaml("heartbeat_timeout_ms: 100\ndisconnect_grace_ms: 50\n")
    assert load_lighthouse_config(path, {"heartbeat_timeout_ms": 300}, {}).heartbeat_timeout_ms == 300


def test_conflicting_heartbeat_settings_are_reported_with_their_values_and_sources(
    write_yaml: WriteYaml,
) -> None:
    path = write_yaml("heartbeat_timeout_ms: 299\ndisconnect_grace_ms: 100\n")
    assert load_error(path).endswith(" 300")
    assert load_error(path).startswith(
        f"heartbeat_timeout_ms = 299 ({path}, line 1) and heartbeat_interval_ms = 100 (default): "
    )


@pytest.mark.parametrize(
    ("key", "value", "flag", "suggestion"),
    [
        ("thread_heartbeat_timeout_ms", 999, "--thread-heartbeat-timeout-ms", "raise it to 1000"),
        ("disconnect_grace_ms", 1000, "--disconnect-grace-ms", "lower it below 1000"),
    ],
)
def test_error_for_conflicting_timeouts_suggests_a_valid_value(
    key: str, value: int, flag: str, suggestion: str
) -> None:
    problem = load_error(overrides={key: value})
    assert problem.startswith(f"{key} = {value} ({flag}) and heartbeat_timeout_ms = 1000 (default): ")
    assert problem.endswith(suggestion)


def test_multiple_conflicts_between_timeouts_are_all_reported() -> None:
    problem = load_error(overrides={"heartbeat_timeout_ms": 100, "thread_heartbeat_timeout_ms": 50})
    assert len(problem.splitlines()) == 3


@pytest.mark.parametrize("bind", ["0.0.0.0", "::", "10.0.0.7", "::ffff:10.0.0.7"])
def test_non_loopback_bind_without_auth_keys_requires_the_insecure_option(bind: str) -> None:
    problem = load_error(overrides={"bind": bind})
    assert problem.startswith(f"bind = {bind!r} (--bind) and insecure = False (default): ")
    assert "--insecure" in problem
    assert "127.0.0.1" in problem
    assert load_lighthouse_config(None, {"bind": bind, "insecure": True}, {}).bind == bind


def test_different_ports_in_the_bind_and_port_flags_are_rejected() -> None:
    assert load_error(overrides={"bind": "127.0.0.1:1", "port": 2}) == (
        "bind = '127.0.0.1:1' (--bind) and port = 2 (--port): two different ports; specify the port only once"
    )


@pytest.mark.parametrize(
    ("bind", "message"),
    [
        ("127.0.0.1:65535", "--bind: port = 65535 must be less than 65535"),
        ("127.0.0.1:", "--bind: bind = '127.0.0.1:' must be an IP address of this machine"),
        (":29510", "--bind: bind = ':29510' must be an IP address of this machine"),
        ("[127.0.0.1]:1", "--bind: bind = '[127.0.0.1]:1' must be an IP address of this machine"),
        ("::1:29510", "--bind: bind = '::1:29510' must be an IP address of this machine"),
        ("my-host:29510", "--bind: bind = 'my-host' must be an IP address of this machine"),
        ("127.0.0.1:٣", "--bind: bind = '127.0.0.1:٣' must be an IP address of this machine"),
    ],
)
def test_invalid_bind_address_is_rejected_with_a_one_line_error(bind: str, message: str) -> None:
    problem = load_error(overrides={"bind": bind})
    assert problem.startswith(message)
    assert len(problem.splitlines()) == 1


def test_non_loopback_bind_with_a_port_requires_the_insecure_option() -> None:
    assert "--insecure" in load_error(overrides={"bind": "[::]:29510"})
    config = load_lighthouse_config(None, {"bind": "[::]:29510", "insecure": True}, {})
    assert (config.bind, config.port) == ("::", 29510)


# --- invalid files ---


def test_missing_file_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "missing.yaml"
    assert load_error(path) == (
        f"{path}: cannot be read (No such file or directory); check the --config path"
    )


def test_directory_given_as_the_config_file_is_rejected(tmp_path: Path) -> None:
    assert "cannot be read (Is a directory)" in load_error(tmp_path)


@pytest.mark.parametrize(
    ("text", "value_in_message"), [("- port\n", "['port']"), ("port 29510\n", "'port 29510'"), ("5", "5")]
)
def test_file_that_is_not_a_mapping_is_rejected(
    write_yaml: WriteYaml, text: str, value_in_message: str
) -> None:
    path = write_yaml(text)
    assert load_error(path) == f"{path}: expected a mapping (key: value), got {value_in_message}"


def test_duplicate_key_is_rejected(write_yaml: WriteYaml) -> None:
    path = write_yaml("port: 1\nbind: ::1\nport: 2\n")
    assert load_error(path) == f"{path}, line 3: the key port is already set; remove the duplicate"


def test_nested_duplicate_key_is_rejected(write_yaml: WriteYaml) -> None:
    path = write_yaml("port:\n  a: [{b: 1,\n    b: 2}]\n")
    assert load_error(path).startswith(f"{path}, line 3: the key b is already set")


@pytest.mark.parametrize("key", ["on", "8080", "~", "[a]", "{a: b}"])
def test_non_string_key_is_rejected(write_yaml: WriteYaml, key: str) -> None:
    path = write_yaml(f"? {key}\n: 1\n")
    problem = load_error(path)
    assert problem.startswith(f"{path}, line 1: the key ")
    assert "Node(" not in problem


@pytest.mark.parametrize(
    "text",
    [
        "port: [1\n",
        "port: 1\n bind: 2\n",
        "\tport: 1\n",
        "port: *nowhere\n",
        "--- {}\n--- {}\n",
        "port: !!python/object:os.system {}\n",
        "port: !!int x\n",
        "port: !!bool x\n",
        "port: !!timestamp x\n",
        "port: 2026-13-45\n",
        "port: " + "9" * 5000,
        "port: \0\n",
    ],
)
def test_invalid_yaml_is_reported_in_one_line(write_yaml: WriteYaml, text: str) -> None:
    path = write_yaml(text)
    problem = load_error(path)
    assert problem.startswith(str(path))
    assert len(problem.splitlines()) == 1


def test_binary_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "l.yaml"
    path.write_bytes(b"port: \xff\xfe\x00")
    assert load_error(path).startswith(f"{path}, line 1: ")


def test_deeply_nested_file_is_rejected(write_yaml: WriteYaml) -> None:
    assert load_error(write_yaml("port: " + "[" * 5_000)).endswith("nested too deeply for a configuration")


def test_oversized_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "l.yaml"
    path.write_bytes(b"#" * (FILE_BYTES_MAX + 1))
    assert (
        load_error(path)
        == f"{path}: is larger than {FILE_BYTES_MAX} bytes; check that it is a configuration file"
    )


def test_exponentially_expanding_yaml_aliases_yield_an_error_message_of_bounded_length(
    write_yaml: WriteYaml,
) -> None:
    levels = ["l0: &l0 [x, x, x, x, x, x, x, x, x, x]"]
    levels += [f"l{n}: &l{n} [{', '.join([f'*l{n - 1}'] * 10)}]" for n in range(1, 30)]
    assert len(load_error(write_yaml("\n".join(levels)))) < 20_000


def test_self_referencing_yaml_value_is_rejected(write_yaml: WriteYaml) -> None:
    assert "port = [[" in load_error(write_yaml("port: &a [*a]\n"))


@given(st.text(alphabet=st.sampled_from("portbind:{}[]&*!<>|-?#'\"\n\t 0129.~%@`,\\"), max_size=80))
def test_any_file_loads_or_raises_a_config_error(tmp_path_factory: pytest.TempPathFactory, text: str) -> None:
    path = tmp_path_factory.getbasetemp() / "any.yaml"
    path.write_text(text, encoding="utf-8")
    try:
        load_lighthouse_config(path, environ={})
    except ConfigError as error:
        assert str(path) in str(error)


@pytest.mark.parametrize("level", ["INFO", "Debug", "WARNING", "error"])
def test_log_level_is_case_insensitive(write_yaml, level):
    assert load_lighthouse_config(write_yaml(f"log_level: {level}"), None, {}).log_level == level.lower()
