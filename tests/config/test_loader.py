"""Loading and validating the YAML configuration of the guard, the supervisor of worker processes.

The file has a list of workers and several sections of guard settings. A worker's ``env`` key sets its
environment variables. An adapter is the plugin through which the guard receives worker heartbeats.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.errors import ConfigError
from procguard.guard.config.loader import ConfigLoader, GuardConfig

WriteYaml = Callable[[str], Path]


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Leave the test's name out of the path, because error messages abbreviate long values."""
    return tmp_path_factory.mktemp("c")


@pytest.fixture
def write_yaml(tmp_path: Path) -> WriteYaml:
    def write(text: str) -> Path:
        path = tmp_path / "g.yaml"
        path.write_text(text, encoding="utf-8")
        return path

    return write


def problems_of(path: Path, environ: dict[str, str] | None = None) -> list[str]:
    """Return the error messages for a configuration file, without the file name."""
    _, problems = ConfigLoader(path, environ if environ is not None else {"HOME": "/home/ada"}).check()
    return [str(problem).removeprefix(f"{path}, ") for problem in problems]


WORKER = "workers:\n- worker_id: a\n  command: sleep 1\n"


# --- valid configurations ---


@pytest.mark.parametrize("text", ["", "workers:\n", "workers: []\n", "recovery:\n", "web: {}\n"])
def test_a_file_without_workers_is_valid(write_yaml: WriteYaml, text: str) -> None:
    path = write_yaml(text)
    config = ConfigLoader(path).load()
    assert config.workers == ()
    state_file = str(path.parent / "procguard_state.json")
    assert config == GuardConfig(state=config.state.model_copy(update={"state_file": state_file}))
    assert config.state.state_file == state_file


def test_a_worker_with_only_an_id_and_a_command_loads_with_default_settings(write_yaml: WriteYaml) -> None:
    [worker] = ConfigLoader(str(write_yaml(WORKER))).load().workers
    assert (worker.worker_id, worker.command) == ("a", ("sleep", "1"))
    assert (worker.max_restarts, worker.restart_delay, worker.stop_signal) == (5, 1.0, "SIGTERM")


def test_a_command_string_and_the_equivalent_list_yield_the_same_unexpanded_arguments(
    write_yaml: WriteYaml,
) -> None:
    text = """workers:
- {worker_id: line, command: "sh -c 'echo ${RANK} ~'"}
- {worker_id: list, command: [sh, -c, "echo ${RANK} ~"]}
"""
    line, listed = ConfigLoader(write_yaml(text)).load().workers
    assert line.command == listed.command == ("sh", "-c", "echo ${RANK} ~")


def test_every_section_is_loaded(write_yaml: WriteYaml) -> None:
    text = """
monitoring: {interval: 2, heartbeat_timeout: 6, zombie_detection: false, cpu_threshold: 0.5,
             memory_threshold: 3}
recovery: {enable_auto_recovery: false, stop_all_on_failure: false, task_reassignment: false,
           recovery_timeout: 60, max_recovery_attempts: 1}
communication: {adapter_type: zmq, adapter_config: {host: "::1", port_base: 0, timeout: 100}}
state: {state_file: run/s.json, auto_save: false}
logging: {level: warning, file: guard.log, format: '%(message)s'}
web: {enabled: true, host: localhost, port: 1}
"""
    path = write_yaml(text)
    config = ConfigLoader(path).load()
    assert config.monitoring.heartbeat_timeout == 6.0
    assert config.recovery.max_recovery_attempts == 1
    assert config.communication.adapter_config.port_base == 0
    assert config.state.state_file == str(path.parent / "run/s.json")
    assert (config.logging.level, config.logging.file) == ("WARNING", str(path.parent / "guard.log"))
    assert (config.web.enabled, config.web.port) == (True, 1)


def test_a_user_defined_adapter_accepts_arbitrary_keys_in_adapter_config(write_yaml: WriteYaml) -> None:
    text = "communication: {adapter_type: 'my.place:Adapter', adapter_config: {colour: red, depth: [1]}}\n"
    config = ConfigLoader(write_yaml(text)).load().communication
    assert config.adapter_config.model_extra == {"colour": "red", "depth": [1]}


@pytest.mark.parametrize(
    ("configured_name", "normalized_name"), [("TERM", "SIGTERM"), ("sigint", "SIGINT"), ("SIGUSR1",) * 2]
)
def test_stop_signal_names_are_normalized_to_uppercase_with_the_sig_prefix(
    write_yaml: WriteYaml, configured_name: str, normalized_name: str
) -> None:
    [worker] = ConfigLoader(write_yaml(WORKER + f"  stop_signal: {configured_name}\n")).load().workers
    assert worker.stop_signal == normalized_name


def test_assigning_to_a_field_of_a_loaded_configuration_raises(write_yaml: WriteYaml) -> None:
    config = ConfigLoader(write_yaml(WORKER)).load()
    with pytest.raises(ValueError, match="frozen"):
        config.workers[0].max_restarts = 1  # type: ignore[misc]


# --- paths and variables ---


def test_relative_paths_resolve_against_the_directory_of_the_config_file(
    write_yaml: WriteYaml, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_yaml(WORKER + "  pid_file: a.pid\n  log_file: ../a.log\n  working_dir: .\n")
    monkeypatch.chdir("/")
    for named in (path, Path(os.path.relpath(path))):
        [worker] = ConfigLoader(named).load().workers
        assert worker.pid_file == str(path.parent / "a.pid")
        assert worker.log_file == str(path.parent.parent / "a.log")
        assert worker.working_dir == str(path.parent)


def test_workers_can_inherit_and_override_shared_settings_with_yaml_merge_keys(write_yaml: WriteYaml) -> None:
    text = """
x-trainer: &trainer
  command: sleep 60
  stop_timeout: 5
  env: &env {NCCL_DEBUG: WARN}
workers:
  - <<: *trainer
    worker_id: trainer-0
    env: {<<: *env, CUDA_VISIBLE_DEVICES: "0"}
  - <<: *trainer
    worker_id: trainer-1
    stop_timeout: 30
"""
    first, second = ConfigLoader(write_yaml(text), {}, look_at_machine=False).load().workers
    assert first.env == {"NCCL_DEBUG": "WARN", "CUDA_VISIBLE_DEVICES": "0"} and first.stop_timeout == 5
    assert second.env == {"NCCL_DEBUG": "WARN"} and second.stop_timeout == 30


def test_numeric_env_values_become_strings_that_keep_their_original_spelling(write_yaml: WriteYaml) -> None:
    env = {"DEVICE": "0", "LR": "1e-3", "MOMENTUM": "0.10", "MODE": "0123", "PORT": "29500", "MASK": "0x1F"}
    written = ", ".join(f"{name}: {value}" for name, value in env.items())
    text = f"workers: [{{worker_id: a, command: sleep 1, env: {{{written}}}}}]"
    (worker,) = ConfigLoader(write_yaml(text), {}, look_at_machine=False).load().workers
    assert worker.env == env


def test_paths_expand_variables_and_tilde_but_env_expands_only_variables(write_yaml: WriteYaml) -> None:
    text = WORKER + (
        "  pid_file: ~/${RUN}/a.pid\n"
        "  log_file: ${LOGS:-/var/log}/a.log\n"
        "  env: {X: '~/${RUN}', Y: '$RUN $${RUN}', Z: '${EMPTY:-z}', E: '${EMPTY}', '${RUN}': x}\n"
    ).replace(", '${RUN}': x", "")
    environ = {"HOME": "/home/ada", "RUN": "run", "EMPTY": ""}
    [worker] = ConfigLoader(write_yaml(text), environ, look_at_machine=False).load().workers
    assert worker.pid_file == "/home/ada/run/a.pid"
    assert worker.log_file == "/var/log/a.log"
    assert worker.env == {"X": "~/run", "Y": "$RUN ${RUN}", "Z": "z", "E": ""}


def test_an_escaped_variable_in_a_path_is_kept_literally_and_not_expanded_again(
    write_yaml: WriteYaml,
) -> None:
    path = write_yaml("state: {state_file: 'a$${HOME}/s.json'}\n" + WORKER + "  log_file: 'a$${HOME}/l'\n")
    config = ConfigLoader(path, {"HOME": "/x"}).load()
    assert config.state.state_file == str(path.parent / "a${HOME}/s.json")
    assert config.workers[0].log_file == str(path.parent / "a${HOME}/l")


def test_state_file_path_can_be_resolved_even_if_other_keys_are_invalid(write_yaml: WriteYaml) -> None:
    """An invalid ``state_file`` value falls back to the default path.

    An unset variable in the path, or an unreadable config file, raises ``ConfigError``.
    """
    for text, file in [
        ("state: {state_file: ~/s.json}\nworkers: 5\n", Path("/home/ada/s.json")),
        ("state: {state_file: a/s.json, auto_save: 7}\n", None),
        ("stat: {}\n", None),
        ("state: 5\n", None),
        ("state: {state_file: 5}\n", None),
    ]:
        path = write_yaml(text)
        near = path.parent / ("a/s.json" if "a/s" in text else "procguard_state.json")
        assert ConfigLoader(path, {"HOME": "/home/ada"}).state_file() == (file or near)
    with pytest.raises(ConfigError, match="variable NOPE"):
        ConfigLoader(write_yaml("state: {state_file: '${NOPE}'}\n"), {}).state_file()
    with pytest.raises(ConfigError, match="cannot be read"):
        ConfigLoader(path.parent / "no.yaml").state_file()


def test_env_shared_by_two_workers_through_a_yaml_alias_is_not_expanded_twice(write_yaml: WriteYaml) -> None:
    text = """workers:
- {worker_id: a, command: sleep 1, env: &env {X: "${HOME}"}}
- {worker_id: b, command: sleep 1, env: *env}
"""
    first, second = ConfigLoader(write_yaml(text), {"HOME": "/${HOME}"}).load().workers
    assert first.env == second.env == {"X": "/${HOME}"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (
            "env: {X: '${NOPE}'}",
            "env.X = '${NOPE}' uses the environment variable NOPE, which is not set; set it",
        ),
        ("pid_file: ${NOPE}/a", "pid_file = '${NOPE}/a' uses the environment variable NOPE"),
        ("env: {X: '${1}'}", "env.X = '${1}'"),
        ("pid_file: '${EMPTY:-}'", "pid_file = '${EMPTY:-}' is empty"),
    ],
)
def test_variable_expansion_errors_are_reported_with_the_line_and_key(
    write_yaml: WriteYaml, line: str, message: str
) -> None:
    [problem] = problems_of(write_yaml(WORKER + f"  {line}\n"))
    assert problem.startswith(f"line 4: workers[0].{message}")


# --- invalid configurations ---


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("comand: x", "comand = 'x' is not a key of a worker; did you mean command?"),
        ("max_restarts: '5'", "max_restarts = '5' must be an integer"),
        ("max_restarts: -1", "max_restarts = -1 must be greater than or equal to 0"),
        ("stop_timeout: '5'", "stop_timeout = '5' must be a number"),
        ("stop_timeout: true", "stop_timeout = True must be a number"),
        ("stop_timeout: .inf", "stop_timeout = inf must be"),
        ("stop_timeout: .nan", "stop_timeout = nan must be"),
        ("restart: sometimes", "restart = 'sometimes' must be 'on_failure', 'always' or 'never'"),
        ("env: [a]", "env = ['a'] must be a mapping (key: value)"),
        ("env: {A: yes}", "env.A = True must be a string; put it in quotes"),
        ("env: {A: 2026-01-01}", "env.A = datetime.date(2026, 1, 1) must be a string; put it in quotes"),
        ("env: {A-B: x}", "env = {'A-B': 'x'}"),
        ("tasks: t1", "tasks = 't1' must be a list"),
        ("tasks: [t1, '']", "tasks[1] = ''"),
        ("tasks: [t1, t1]", "tasks[1] = 't1'"),
        ("stop_signal: SIGTEM", "stop_signal = 'SIGTEM' is not a valid stop signal; did you mean"),
        ("stop_signal: SIGSTOP", "stop_signal = 'SIGSTOP'"),
        ("stop_signal: 15", "stop_signal = 15 must be a string"),
        ("health_check_url: ftp://h", "health_check_url = 'ftp://h' must be an http or https URL"),
        ("health_check_url: 'http://'", "health_check_url = 'http://' must be an http or https URL"),
        ("health_check_url: 'http://h:x/'", "health_check_url = 'http://h:x/' must be an http or https"),
        ("log_rotation: {max_byte: 1}", "log_rotation.max_byte = 1 is not a key of log_rotation; did you"),
        ("log_rotation: {max_bytes: 1}", "log_rotation.max_bytes = 1 must be greater than or equal"),
        ("restart_delay_max: 0.5", "restart_delay_max = 0.5 is less than restart_delay = 1"),
        ("depends_on: [b]", "depends_on[0] = 'b'"),
        ("depends_on: [a]", "depends_on = ['a'] creates a dependency cycle: a -> a;"),
        ("working_dir: /no/such", "working_dir = '/no/such' does not exist"),
        ("working_dir: g.yaml", "working_dir = '"),
        ("pid_file: g.yaml/a", "pid_file = '"),
        ("pid_file: .", "pid_file = '"),
        ("log_file: ''", "log_file = '' must be a path"),
        ("on_supervisor_death: die", "on_supervisor_death = 'die' must be 'keep' or 'kill'"),
    ],
)
def test_invalid_worker_setting_is_reported(write_yaml: WriteYaml, line: str, message: str) -> None:
    [problem] = problems_of(write_yaml(WORKER + f"  {line}\n"))
    assert problem.startswith(f"line 4: workers[0].{message}")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("''", "'' is empty"),
        ("[]", "[] has no executable"),
        ('"sh -c \'x"', '"sh -c \'x" cannot be parsed (no closing quotation)'),
        ("no-such-program 1", "'no-such-program 1' starts with no-such-program, which is not found in PATH"),
        ("./g.yaml", "'./g.yaml' starts with ./g.yaml, "),
        ("~/train", "'~/train' starts with ~/train"),
        (
            "/etc/passwd",
            "'/etc/passwd' starts with /etc/passwd, which is not executable; run chmod +x /etc/pa",
        ),
    ],
)
def test_a_command_that_cannot_run_is_reported(write_yaml: WriteYaml, command: str, message: str) -> None:
    path = write_yaml(f"workers:\n- worker_id: a\n  command: {command}\n")
    [problem] = problems_of(path)
    assert problem.startswith(f"line 3: workers[0].command = {message}")


def test_command_arguments_must_be_strings(write_yaml: WriteYaml) -> None:
    path = write_yaml("workers: [{worker_id: a, command: [sleep, 1]}]\n")
    assert problems_of(path) == ["line 1: workers[0].command[1] = 1 must be a string; put it in quotes"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("monitor: {}", "monitor = {} is not a key of the guard; did you mean monitoring?"),
        ("workers: 5", "workers = 5 must be a list; write each worker as - worker_id: NAME"),
        ("workers: {a: 1}", "workers = {'a': 1} must be a list"),
        ("workers: [a]", "workers[0] = 'a' must be a mapping (key: value)"),
        ("recovery: yes", "recovery = True must be a mapping (key: value)"),
        ("monitoring: {intervall: 1}", "monitoring.intervall = 1 is not a key of monitoring; did you mean i"),
        ("monitoring: {cpu_threshold: -1}", "monitoring.cpu_threshold = -1 must be greater than or equal"),
        ("recovery: {recovery_timeout: 0}", "recovery.recovery_timeout = 0 must be greater than 0"),
        ("communication: {adapter_type: redis}", "communication.adapter_type = 'redis' must be mock, zmq, l"),
        ("communication: {adapter_type: 'a:'}", "communication.adapter_type = 'a:' must be mock, zmq, ligh"),
        ("communication: {adapter_config: {timeout: 0.5}}", "communication.adapter_config.timeout = 0.5 m"),
        ("communication: {adapter_config: {port: 1}}", "communication.adapter_config.port = 1 is not a key"),
        ("communication: {adapter_config: {host: 'h:5'}}", "communication.adapter_config.host = 'h:5' must"),
        ("communication: {adapter_config: {host: '1.2'}}", "communication.adapter_config.host = '1.2' must"),
        ("logging: {level: loud}", "logging.level = 'loud' must be one of DEBUG, INFO, WARNING, ERROR"),
        ("logging: {format: '%(x'}", "logging.format = '%(x' must be text, json"),
        ("web: {port: 70000}", "web.port = 70000 must be less than or equal to 65535"),
        ("state: {state_file: ''}", "state.state_file = '' must be a path"),
        ("state: {state_file: /etc/passwd/s.json}", "state.state_file = '/etc/passwd/s.json'"),
        ("logging: {file: /}", "logging.file = '/' is a directory; specify a file"),
    ],
)
def test_invalid_guard_setting_is_reported(write_yaml: WriteYaml, text: str, message: str) -> None:
    [problem] = problems_of(write_yaml(text + "\n"))
    assert problem.startswith(f"line 1: {message}")


def test_a_heartbeat_timeout_below_three_monitoring_intervals_is_rejected(write_yaml: WriteYaml) -> None:
    """The error names both ``heartbeat_timeout`` and ``interval``, and gives the minimum timeout."""
    [problem] = problems_of(write_yaml("monitoring: {interval: 4}\n"))
    assert re.match(r"line 1: monitoring.heartbeat_timeout = 10.0 .*monitoring.interval = 4 .* 12$", problem)


def test_enabling_task_reassignment_while_state_auto_save_is_off_is_rejected(write_yaml: WriteYaml) -> None:
    text = "recovery: {task_reassignment: true}\nstate: {auto_save: false}\n"
    [problem] = problems_of(write_yaml(text))
    assert re.match(r"line 2: state.auto_save = False .*recovery.task_reassignment", problem)


def test_invalid_values_and_unknown_keys_in_the_lighthouse_adapter_config_are_reported(
    write_yaml: WriteYaml,
) -> None:
    """The lighthouse adapter connects the guard to the server that coordinates the replicas."""
    text = "communication: {adapter_type: lighthouse, adapter_config: {job_id: 7, keys: '', jobs: x}}\n"
    assert [problem.split(";")[0] for problem in problems_of(write_yaml(text))] == [
        "line 1: communication.adapter_config.job_id = 7 must be a job name of 1 to 255 bytes",
        "line 1: communication.adapter_config.keys = '' must be the path of a key file",
        "line 1: communication.adapter_config.jobs = 'x' is not a key of the lighthouse adapter",
    ]


def test_workers_that_share_an_id_a_task_a_pid_file_or_a_log_file_are_rejected(write_yaml: WriteYaml) -> None:
    text = """workers:
- {worker_id: a, command: sleep 1, tasks: [t], pid_file: p, log_file: l}
- {worker_id: b, command: sleep 1, tasks: [u, t], pid_file: p, log_file: l}
- {worker_id: a, command: sleep 1}
"""
    path = write_yaml(text)
    assert [re.sub(r" is .* (\S+);.*", r" (\1)", problem) for problem in problems_of(path)] == [
        "line 3: workers[1].tasks[1] = 't' (a)",
        f"line 3: workers[1].pid_file = '{path.parent}/p' (a)",
        f"line 3: workers[1].log_file = '{path.parent}/l' (a)",
        "line 4: workers[2].worker_id = 'a' (workers[0])",
    ]


@pytest.mark.parametrize(
    ("first_log_file", "second_log_file", "expected_error"),
    [
        ("w.log", "w.out", "sends stderr to '{directory}/w.err', which is also the stderr file of a"),
        ("w.log", "w.err", "is also the stderr file of a"),
        ("w.err", "w.log", "sends stderr to '{directory}/w.err', which is also the log_file of a"),
        ("w", "w.log", "sends stderr to '{directory}/w.err', which is also the stderr file of a"),
    ],
)
def test_a_stderr_file_that_collides_with_another_workers_log_or_stderr_file_is_rejected(
    write_yaml: WriteYaml, first_log_file: str, second_log_file: str, expected_error: str
) -> None:
    """A worker's stderr file is derived from its ``log_file``: ``w.log`` yields ``w.err``."""
    text = f"""workers:
- {{worker_id: a, command: sleep 1, log_file: {first_log_file}}}
- {{worker_id: b, command: sleep 1, log_file: {second_log_file}}}
- {{worker_id: c, command: sleep 1, log_file: v.log}}
"""
    path = write_yaml(text)
    [problem] = problems_of(path)
    assert problem.startswith(f"line 3: workers[1].log_file = '{path.parent}/{second_log_file}'")
    assert expected_error.format(directory=path.parent) in problem


def test_each_dependency_cycle_is_reported_once_with_only_its_members(write_yaml: WriteYaml) -> None:
    text = "workers:\n" + "".join(
        f"- {{worker_id: {name}, command: sleep 1, depends_on: [{needs}]}}\n"
        for name, needs in [("a", "b"), ("b", "c"), ("c", "a"), ("d", "e"), ("e", "d"), ("f", "a"), ("g", "")]
    )
    problems = problems_of(write_yaml(text))
    assert len(problems) == 2
    circles = sorted(problem.split("cycle: ")[1].split(";")[0] for problem in problems)
    assert circles[0] in ("a -> b -> c -> a", "b -> c -> a -> b", "c -> a -> b -> c")
    assert circles[1] in ("d -> e -> d", "e -> d -> e")


def test_depending_on_a_misconfigured_worker_adds_no_unknown_dependency_error(write_yaml: WriteYaml) -> None:
    text = "workers:\n- {worker_id: a, command: sleep 1, depends_on: [b]}\n- {worker_id: b}\n"
    assert problems_of(write_yaml(text)) == [
        "line 3: workers[1].command is missing; write command: python train.py"
    ]


def test_an_invalid_value_does_not_hide_other_errors_in_its_worker(write_yaml: WriteYaml) -> None:
    text = """workers:
- {worker_id: a, command: sleep 1}
- worker_id: a
  command: sleep 1
  working_dir: /no/such/directory
  stop_timeout: ten
"""
    lines = [problem.split(" = ")[0] for problem in problems_of(write_yaml(text))]
    assert lines == [
        "line 3: workers[1].worker_id",
        "line 5: workers[1].working_dir",
        "line 6: workers[1].stop_timeout",
    ]


@pytest.mark.parametrize(
    "invalid_settings", ["restart_delay: x, restart_delay_max: 0.5", "working_dir: 5, command: ./only-there"]
)
def test_an_invalid_value_causes_no_follow_on_errors_in_settings_that_depend_on_it(
    write_yaml: WriteYaml, invalid_settings: str
) -> None:
    entry = invalid_settings if "command" in invalid_settings else f"command: sleep 1, {invalid_settings}"
    assert len(problems_of(write_yaml(f"workers: [{{worker_id: a, {entry}}}]\n"))) == 1


def test_all_errors_are_reported_together_in_line_order(write_yaml: WriteYaml) -> None:
    text = """workers:
- worker_id: a
  command: no-such-program
- worker_id: b
  comand: x
- worker_id: a
  command: sleep 1
monitoring: {interval: 5}
logging: {level: loud}
"""
    lines = [problem.split(":")[0] for problem in problems_of(write_yaml(text))]
    assert lines == ["line 3", "line 4", "line 5", "line 6", "line 8", "line 9"]
    with pytest.raises(ConfigError) as caught:
        ConfigLoader(write_yaml(text)).load()
    assert len(str(caught.value).splitlines()) == 6


@pytest.mark.parametrize(
    "text",
    [
        "communication: {adapter_type: 'a:B', adapter_config: &x {y: *x}}\n",
        "communication: {adapter_type: 'a:B', adapter_config: {y: &x [*x]}}\n",
        "workers: &x [*x]\n",
        "workers: [&x {worker_id: a, command: sleep 1, env: *x}]\n",
        "workers: [{worker_id: a, command: &x [sleep, *x]}]\n",
        "state: &x {state_file: *x}\n",
    ],
)
def test_self_referencing_yaml_values_are_rejected_with_errors_of_bounded_length(
    write_yaml: WriteYaml, text: str
) -> None:
    config, problems = ConfigLoader(write_yaml(text)).check()
    assert config is None
    assert all(len(str(problem)) < 2000 for problem in problems)


def test_a_file_with_more_than_10000_workers_is_rejected(write_yaml: WriteYaml) -> None:
    [problem] = problems_of(write_yaml("workers:\n" + "- {}\n" * 10_001))
    assert "has 10001 workers, but the limit is 10000" in problem


def test_duplicate_key_is_rejected(write_yaml: WriteYaml) -> None:
    path = write_yaml(WORKER + "  command: sleep 2\n")
    with pytest.raises(ConfigError, match=r"line 4: the key command is already set"):
        ConfigLoader(path).load()


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"no\.yaml: cannot be read \(No such file"):
        ConfigLoader(tmp_path / "no.yaml").load()


def test_long_error_list_is_truncated(write_yaml: WriteYaml) -> None:
    path = write_yaml("workers:\n" + "- {}\n" * 5_000)
    with pytest.raises(ConfigError) as caught:
        ConfigLoader(path).load()
    assert str(caught.value).endswith("... and 9900 more")


WORDS = ["workers", "worker_id", "command", "env", "state", "a", "${X}", "~", "5", "1.5", "null", "true"]


@given(
    st.recursive(
        st.sampled_from(WORDS),
        lambda inner: (
            st.lists(inner, max_size=3).map(lambda items: f"[{', '.join(items)}]")
            | st.dictionaries(st.sampled_from(WORDS), inner, max_size=3).map(
                lambda pairs: "{" + ", ".join(f"{key}: {value}" for key, value in pairs.items()) + "}"
            )
        ),
    )
)
def test_any_workers_value_loads_or_yields_errors_that_name_the_file(
    tmp_path_factory: pytest.TempPathFactory, text: str
) -> None:
    path = tmp_path_factory.getbasetemp() / "any_guard.yaml"
    path.write_text(f"workers: {text}\n", encoding="utf-8")
    config, problems = ConfigLoader(path, {}).check()
    assert (config is None) == bool(problems)
    assert all(str(problem).startswith(str(path)) for problem in problems)


def alias_bomb(leaf, levels):
    """Return YAML in which the alias ``*top`` stands for ``10 ** levels`` copies of ``leaf``."""
    lines = [f"x-0: &l0 {leaf}"]
    lines += [f"x-{n}: &l{n} [{', '.join([f'*l{n - 1}'] * 10)}]" for n in range(1, levels + 1)]
    return "\n".join([*lines, f"x-top: &top [*l{levels}]", ""])


@pytest.mark.parametrize("adapter", ["mock", "'a:B'"])
@pytest.mark.parametrize(
    ("leaf", "levels"),
    [("x", 30), ("[]", 30), ("!!pairs [a: b]", 30), ("x" * 1000, 4), (f"{{{'k' * 1000}: 1}}", 4)],
    ids=["strings", "empty lists", "pairs", "long strings", "long keys"],
)
def test_an_alias_bomb_under_adapter_config_is_rejected(write_yaml, adapter, leaf, levels):
    section = f"communication: {{adapter_type: {adapter}, adapter_config: {{extra: *top}}}}"
    _, (problem,) = ConfigLoader(write_yaml(alias_bomb(leaf, levels) + section)).check()
    assert problem.key == "communication.adapter_config"


def test_a_moderate_use_of_aliases_under_adapter_config_is_accepted(write_yaml):
    section = "communication: {adapter_type: 'a:B', adapter_config: {extra: *top}}"
    config = ConfigLoader(write_yaml(alias_bomb("x", 2) + section)).load()
    assert config.communication.adapter_config.model_extra == {"extra": [[["x"] * 10] * 10]}


def test_an_alias_bomb_as_the_state_file_is_not_expanded(write_yaml):
    path = write_yaml(alias_bomb("x", 30) + "state: {state_file: *top}")
    assert not ConfigLoader(path).state_file_varies()
