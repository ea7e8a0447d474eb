"""The configuration schema of one supervised process: an entry in the YAML ``workers`` list.

Field names match the YAML keys, and durations are in seconds. Checks that need the file system belong in
``worker_requirements``.
"""

from __future__ import annotations

import difflib
import logging
import re
import shlex
import signal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from procguard.config.env_file import env_file_paths, read_env_file, with_variables
from procguard.config.problems import validated
from procguard.config.shell_syntax import (
    join_continuation_lines,
    leading_assignment_problem,
    shell_syntax_problem,
)
from procguard.errors import UsageError
from procguard.system.text import is_http_url

_log = logging.getLogger(__name__)

DAY_S = 24 * 60 * 60.0
WORDS_COUNT_MAX = 4096
NAMES_COUNT_MAX = 10_000
VARIABLES_COUNT_MAX = 1000
ENV_FILES_COUNT_MAX = 100
TASK_BYTES_MAX = 1024

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,127}")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_.]*")
STOP_SIGNALS = {number.name for number in signal.Signals} - {"SIGCHLD", "SIGCONT", "SIGSTOP", "SIGTSTP"}
"""Valid ``stop_signal`` names. The excluded signals cannot terminate a process."""


def _list_to_tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def _str_or_list_to_tuple(value: Any) -> Any:
    return (value,) if isinstance(value, str) else _list_to_tuple(value)


def _split_command(command: Any) -> Any:
    """Split a command string into words by shell rules, without any expansion."""
    if not isinstance(command, str):
        return _list_to_tuple(command)
    command = join_continuation_lines(command)
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ValueError(
            f"cannot be parsed ({str(error).lower()}); check its quotes and backslashes"
        ) from None
    if not words:
        raise ValueError("is empty; specify a command such as python train.py")
    if problem := leading_assignment_problem(command):
        raise ValueError(problem)
    return tuple(words)


def _check_executable(command: tuple[str, ...]) -> tuple[str, ...]:
    if not command or not command[0]:
        raise ValueError("has no executable; specify a command such as [python, train.py]")
    if any("\0" in word for word in command):
        raise ValueError("contains a NUL character; remove it")
    return command


def _name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError(
            "is not a valid name; use 1 to 128 letters, digits, or _ . : - (not starting with . : -), such "
            "as trainer-0"
        )
    return text


def _task(text: str) -> str:
    if not text or "\0" in text or len(text.encode(errors="replace")) > TASK_BYTES_MAX:
        raise ValueError(
            f"is not a valid task ID; use 1 to {TASK_BYTES_MAX} bytes without NUL, such as shard-0"
        )
    return text


def _path(text: str) -> str:
    if not text or "\0" in text:
        raise ValueError("must be a path; omit the key or use null for the default")
    return text


def _check_env(env: dict[str, str]) -> dict[str, str]:
    for name, value in env.items():
        if not _VARIABLE.fullmatch(name):
            raise ValueError(f"has an invalid variable name {name!r}; use letters, digits, and _")
        if "\0" in value:
            raise ValueError(f"has a NUL character in {name}; remove it")
    return env


def _url(text: str) -> str:
    if not is_http_url(text):
        raise ValueError("must be an http or https URL, such as http://127.0.0.1:8000/health")
    return text


def _signal_name(text: str) -> str:
    """Normalize names such as ``TERM`` and ``sigterm`` to ``SIGTERM``, as ``kill`` does."""
    name = text.upper() if text.upper().startswith("SIG") else f"SIG{text.upper()}"
    if name not in STOP_SIGNALS:
        near = difflib.get_close_matches(name, sorted(STOP_SIGNALS), n=1)
        hint = f"did you mean {near[0]}?" if near else "use SIGTERM, SIGINT, SIGQUIT, SIGUSR1, or SIGKILL"
        raise ValueError(f"is not a valid stop signal; {hint}")
    return name


Seconds = Annotated[float, Field(ge=0.0, le=DAY_S, allow_inf_nan=False)]
PositiveSeconds = Annotated[float, Field(gt=0.0, le=DAY_S, allow_inf_nan=False)]
Name = Annotated[str, AfterValidator(_name)]
PathText = Annotated[str, AfterValidator(_path)]
Names = Annotated[tuple[Name, ...], BeforeValidator(_list_to_tuple), Field(max_length=NAMES_COUNT_MAX)]


class LogRotation(BaseModel):
    """The size at which a worker's log is rotated, and the number of backups to keep."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, title="log_rotation")

    max_bytes: Annotated[int, Field(ge=4096)] = 64 << 20
    backups: Annotated[int, Field(ge=0, le=1000)] = 3


class WorkerConfig(BaseModel):
    """The settings of one worker. See ``configs/procguard_config.yaml`` for every key."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, title="a worker")

    worker_id: Annotated[Name, Field(examples=["trainer-0"])]
    command: Annotated[
        tuple[str, ...],
        BeforeValidator(_split_command),
        AfterValidator(_check_executable),
        Field(max_length=WORDS_COUNT_MAX, examples=["python train.py"]),
    ]
    working_dir: PathText | None = None
    env: Annotated[dict[str, str], AfterValidator(_check_env), Field(max_length=VARIABLES_COUNT_MAX)] = {}
    env_file: Annotated[
        tuple[PathText, ...], BeforeValidator(_str_or_list_to_tuple), Field(max_length=ENV_FILES_COUNT_MAX)
    ] = ()
    """Paths of ``.env`` files. ``ConfigLoader`` merges their variables into ``env``."""
    pid_file: PathText | None = None
    worker_type: str = "process"
    """A free-form label. If it is ``notify``, the worker must send READY=1 via systemd's sd_notify."""
    max_restarts: Annotated[int, Field(ge=0)] = 5
    restart_window: PositiveSeconds = 300.0
    restart_delay: Seconds = 1.0
    restart_delay_max: Seconds = 60.0
    restart: Literal["on_failure", "always", "never"] = "on_failure"
    health_check_url: Annotated[str, AfterValidator(_url)] | None = None
    health_check_interval: PositiveSeconds = 5.0
    health_check_timeout: PositiveSeconds = 2.0
    health_check_failures: Annotated[int, Field(ge=1)] = 3
    stop_signal: Annotated[str, AfterValidator(_signal_name)] = "SIGTERM"
    stop_timeout: Seconds = 10.0
    start_period: Seconds = 30.0
    depends_on: Names = ()
    takes_tasks: bool = True
    """Whether the tasks of a failed worker may be reassigned to this one."""
    tasks: Annotated[
        tuple[Annotated[str, AfterValidator(_task)], ...],
        BeforeValidator(_list_to_tuple),
        Field(max_length=NAMES_COUNT_MAX),
    ] = ()
    log_file: PathText | None = None
    log_rotation: LogRotation = LogRotation()
    on_supervisor_death: Literal["keep", "kill"] = "keep"


def worker_warnings(entry: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the key and an explanation for each setting that is valid but probably unintended."""
    command = entry.get("command")
    kind = entry.get("worker_type")
    if isinstance(command, str) and (problem := shell_syntax_problem(join_continuation_lines(command))):
        yield "command", problem
    if (
        isinstance(kind, str)
        and kind != "notify"
        and difflib.get_close_matches(kind.lower(), ["notify"], 1, 0.8)
    ):
        yield "worker_type", "is only a label; set it to 'notify' to wait for READY=1"


def error_file_of(log_file: Path) -> Path:
    """Return the stderr file that goes with ``log_file``: ``x.err`` for ``x.log``."""
    error_file = log_file.with_suffix(".err")
    return error_file if error_file != log_file else log_file.with_name(log_file.name + ".err")


def parse_worker(worker_id: str, config: WorkerConfig | Mapping[str, Any]) -> WorkerConfig:
    """Validate worker settings that were passed from Python.

    Args:
        config: The same keys as in YAML. ``worker_id`` is optional.

    Raises:
        UsageError: A setting is invalid. The message has one line per error.
    """
    if isinstance(config, WorkerConfig):
        if config.worker_id != worker_id:
            raise UsageError(
                f"{worker_id}: the configuration has worker_id = {config.worker_id!r}; the two IDs must match"
            )
        return config
    if not isinstance(config, Mapping):
        raise UsageError(f"{worker_id}: expected a mapping or WorkerConfig, got {type(config).__name__}")
    variables: dict[str, str] = {}
    for path in env_file_paths(config):
        more, errors = read_env_file(Path(path))
        if errors:
            raise UsageError("\n".join(f"{worker_id}: env_file = {path!r} {phrase}" for phrase in errors))
        variables |= more
    entry = with_variables({"worker_id": worker_id, **config}, variables)
    found, problems = validated(WorkerConfig, entry, lambda path: "")
    if found is None:
        raise UsageError("\n".join(f"{worker_id}: {problem}" for problem in problems))
    for key, phrase in worker_warnings(entry):
        _log.warning("%s: %s %s", worker_id, key, phrase)
    # The second call checks that a worker_id in the mapping matches the argument.
    return parse_worker(worker_id, found)
