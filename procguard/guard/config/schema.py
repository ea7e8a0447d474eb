"""The configuration schema of the guard, ProcGuard's process supervisor.

Each YAML section is a pydantic model. Durations are in seconds unless noted. Cross-field validation is done
in ``broken_rules``, outside the models, so that it still runs when another part of the file is invalid.
Checks that need the file system belong in ``worker_requirements``.
"""

from __future__ import annotations

import ipaddress
import logging
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, SecretStr

from procguard.config.problems import KeyPath, did_you_mean
from procguard.config.worker import PathText, PositiveSeconds, WorkerConfig, error_file_of
from procguard.env import parse_address
from procguard.errors import UsageError

ADAPTER_CONFIG_SIZE_MAX = 2 << 20
"""Values plus characters, with YAML aliases expanded. A file without aliases cannot reach this limit."""
INTERVALS_PER_TIMEOUT_MIN = 3  # so that two lost heartbeats do not look like a failure
PORT_MAX = (1 << 16) - 1
TIMEOUT_MS_MAX = 60 * 60 * 1000
WORKERS_COUNT_MAX = 10_000

LOG_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR")
BUILT_IN_ADAPTERS = ("mock", "zmq", "lighthouse")
ADAPTER_KEYS: Mapping[str, tuple[str, ...]] = {
    "mock": ("host", "port_base", "timeout"),  # ignored, but lets mock accept a zmq configuration
    "zmq": ("host", "port_base", "timeout"),
    "lighthouse": ("host", "port_base", "timeout", "job_id", "keys"),
}
_CLASS_PATH = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*", re.ASCII)
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?")
_NAME_BYTES_MAX = 255
_TOKEN = re.compile(r"[A-Za-z0-9._~-]{16,200}")


def _adapter_type(text: str) -> str:
    if text not in BUILT_IN_ADAPTERS and not _CLASS_PATH.fullmatch(text):
        raise ValueError(
            'must be mock, zmq, lighthouse, or a custom class in the form "package.module:Class"'
        )
    return text


def _host(text: str) -> str:
    bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if ":" in bare or not bare.strip("0123456789."):
        try:
            ipaddress.ip_address(bare)
        except ValueError:
            bare = ""
    elif not _HOST.fullmatch(bare):
        bare = ""
    if not bare:
        raise ValueError("must be a host name or an IP address, without a port, such as 127.0.0.1")
    return bare


def token_text(text: str) -> str:
    """Raise ``ValueError`` unless ``text`` is an API token that is safe in headers, cookies and URLs."""
    if not _TOKEN.fullmatch(text):
        raise ValueError(
            "must be 16 to 200 letters, digits, or - . _ ~; generate one with `openssl rand -hex 32`"
        )
    return text


def _token(secret: SecretStr) -> SecretStr:
    token_text(secret.get_secret_value())
    return secret


def _address(text: str) -> str:
    try:
        parse_address(text)
    except UsageError as error:
        raise ValueError(str(error).partition(" ")[2]) from None
    return text


def _level(text: str) -> str:
    if text.upper() not in LOG_LEVELS:
        raise ValueError(f"must be one of {', '.join(LOG_LEVELS)}")
    return text.upper()


def _log_format(text: str) -> str:
    if text not in ("text", "json"):
        try:
            logging.PercentStyle(text).validate()
        except ValueError:
            raise ValueError(
                "must be text, json, or a Python logging format such as '%(asctime)s %(message)s'"
            ) from None
    return text


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


Percent = Annotated[float, Field(ge=0.0, le=100.0, allow_inf_nan=False)]
Host = Annotated[str, AfterValidator(_host)]
Port = Annotated[int, Field(ge=0, le=PORT_MAX)]


class MonitoringConfig(_Section):
    """Worker health monitoring settings."""

    model_config = ConfigDict(title="monitoring")

    interval: Annotated[float, Field(ge=0.01, le=3600.0, allow_inf_nan=False)] = 1.0
    heartbeat_timeout: PositiveSeconds = 10.0
    zombie_detection: bool = True
    cpu_threshold: Percent = 1.0
    memory_threshold: Percent = 1.0


class RecoveryConfig(_Section):
    """Settings for recovery from worker failures."""

    model_config = ConfigDict(title="recovery")

    enable_auto_recovery: bool = True
    stop_all_on_failure: bool = True
    task_reassignment: bool = False
    recovery_timeout: PositiveSeconds = 300.0
    """The time limit per recovery attempt, in seconds."""
    max_recovery_attempts: Annotated[int, Field(ge=1, le=1000)] = 3


class AdapterConfig(_Section):
    """Adapter settings. A custom adapter class receives all keys as keyword arguments."""

    model_config = ConfigDict(title="adapter_config", extra="allow")

    host: Host = "127.0.0.1"
    port_base: Port | None = None
    """None selects the adapter's default."""
    timeout: Annotated[int, Field(ge=1, le=TIMEOUT_MS_MAX)] = 5000
    """Milliseconds."""


class CommunicationConfig(_Section):
    """Settings for communication between the guard and its workers."""

    model_config = ConfigDict(title="communication")

    adapter_type: Annotated[str, AfterValidator(_adapter_type)] = "mock"
    adapter_config: AdapterConfig = AdapterConfig()


class StateConfig(_Section):
    """Settings for the guard's persistent state."""

    model_config = ConfigDict(title="state")

    state_file: PathText = "procguard_state.json"
    auto_save: bool = True


class LoggingConfig(_Section):
    """Settings for the guard's own log."""

    model_config = ConfigDict(title="logging")

    level: Annotated[str, AfterValidator(_level)] = "INFO"
    file: PathText | None = None
    format: Annotated[str, AfterValidator(_log_format)] = "text"


class WebConfig(_Section):
    """HTTP server settings."""

    model_config = ConfigDict(title="web")

    enabled: bool = False
    host: Host = "127.0.0.1"
    port: Port = 5000
    token: Annotated[SecretStr, AfterValidator(_token)] | None = None
    """If None, ``PROCGUARD_TOKEN`` or a generated token is used."""
    trust_loopback: bool = True
    certfile: PathText | None = None
    keyfile: PathText | None = None
    """If None, the key is read from ``certfile``."""
    lighthouse: Annotated[str, AfterValidator(_address)] | None = None
    """If None, the lighthouse in ``communication`` or ``PROCGUARD_LIGHTHOUSE`` is used."""


class GuardConfig(_Section):
    """A complete guard configuration, created by ``ConfigLoader``."""

    model_config = ConfigDict(title="the guard")

    workers: Annotated[
        tuple[WorkerConfig, ...],
        BeforeValidator(lambda value: tuple(value) if isinstance(value, list) else value),
        Field(max_length=WORKERS_COUNT_MAX),
    ] = ()
    monitoring: MonitoringConfig = MonitoringConfig()
    recovery: RecoveryConfig = RecoveryConfig()
    communication: CommunicationConfig = CommunicationConfig()
    state: StateConfig = StateConfig()
    logging: LoggingConfig = LoggingConfig()
    web: WebConfig = WebConfig()


def replica_id_of(worker: WorkerConfig) -> str:
    """Return the replica ID that is set in the worker's ``env``, defaulting to the worker ID."""
    return worker.env.get("PROCGUARD_REPLICA_ID") or worker.env.get("REPLICA_ID") or worker.worker_id


# --- Cross-field validation ---


class Violation(NamedTuple):
    """A broken validation rule: a conflict between settings that are individually valid."""

    path: KeyPath
    """The key that the user should most likely change."""
    value: object
    phrase: str
    """The end of the error message, after ``key = value``. For example: "must be at least 3; raise it"."""


def broken_rules(
    workers: Sequence[tuple[int, WorkerConfig]],
    monitoring: MonitoringConfig | None,
    communication: CommunicationConfig | None,
    recovery: RecoveryConfig | None,
    state: StateConfig | None,
    invalid_worker_ids: Collection[str] = (),
    streams: Collection[str] = (),
) -> Iterator[Violation]:
    """Yield the conflicts between settings. Pass None for a section that failed validation.

    Args:
        workers: The valid workers, each with its index in the YAML ``workers`` list.
        invalid_worker_ids: The workers that failed validation. ``depends_on`` may still refer to them.
        streams: The ``log_file`` paths that are pipes or devices, which several workers may share.
    """
    workers = [
        (index, worker.model_copy(update={"log_file": None}) if worker.log_file in streams else worker)
        for index, worker in workers
    ]
    if monitoring is not None:
        yield from _timeout_too_short(monitoring)
    if communication is not None:
        yield from _unknown_adapter_keys(communication)
    if recovery is not None and state is not None:
        yield from _reassignment_without_auto_save(recovery, state)
    yield from _duplicates(workers)
    yield from _colliding_log_files(workers)
    index_by_id: dict[str, int] = {}
    for index, worker in workers:
        index_by_id.setdefault(worker.worker_id, index)
    yield from _unknown_dependencies(workers, list(dict.fromkeys([*index_by_id, *invalid_worker_ids])))
    yield from _dependency_cycles(workers, index_by_id)
    yield from _inconsistent_restart_delays(workers)


def _timeout_too_short(monitoring: MonitoringConfig) -> Iterator[Violation]:
    least_s = INTERVALS_PER_TIMEOUT_MIN * monitoring.interval
    if monitoring.heartbeat_timeout < least_s:
        yield Violation(
            ("monitoring", "heartbeat_timeout"),
            monitoring.heartbeat_timeout,
            f"must be at least {INTERVALS_PER_TIMEOUT_MIN} times monitoring.interval = "
            f"{monitoring.interval:g} to tolerate late heartbeats; raise it to {least_s:g}",
        )


def _reassignment_without_auto_save(recovery: RecoveryConfig, state: StateConfig) -> Iterator[Violation]:
    if recovery.task_reassignment and not state.auto_save:
        yield Violation(
            ("state", "auto_save"),
            state.auto_save,
            "must be true when recovery.task_reassignment = true, or a guard crash could assign a task "
            "twice; enable auto_save or disable task_reassignment",
        )


def _expanded_size(value: object, sizes: dict[int, int]) -> int:
    """Count values and characters as if YAML aliases were copies, but visit each shared collection once."""
    if not isinstance(value, (dict, list, tuple, set)):
        return 1 + len(value) if isinstance(value, (str, bytes)) else 1
    if id(value) not in sizes:
        sizes[id(value)] = -1  # marks a collection that is being counted
        items = [*value, *value.values()] if isinstance(value, dict) else value
        sizes[id(value)] = 1 + sum(_expanded_size(item, sizes) for item in items)
    if sizes[id(value)] < 0:
        raise ValueError("the collection contains itself")
    return sizes[id(value)]


def _unknown_adapter_keys(communication: CommunicationConfig) -> Iterator[Violation]:
    """Check that the extra keys are plain data of bounded size, and valid if the adapter is a built-in."""
    kind = communication.adapter_type
    config = communication.adapter_config
    try:
        if _expanded_size(config.model_extra, {}) > ADAPTER_CONFIG_SIZE_MAX:
            phrase = f"expands to more than {ADAPTER_CONFIG_SIZE_MAX} characters; use fewer YAML aliases"
            yield Violation(("communication", "adapter_config"), config.model_extra, phrase)
            return
        config.model_dump(mode="json")
    except (ValueError, RecursionError):
        phrase = "is recursive, nested too deeply, or not JSON-serializable; use plain values"
        yield Violation(("communication", "adapter_config"), config.model_extra, phrase)
        return
    known = ADAPTER_KEYS.get(kind)
    for key, value in (config.model_extra or {}).items():
        path = ("communication", "adapter_config", key)
        if known is not None and key not in known:
            yield Violation(
                path, value, f"is not a key of the {kind} adapter; {did_you_mean(key, list(known))}"
            )
        elif known is not None and key == "keys" and not (isinstance(value, str) and value):
            yield Violation(
                path,
                value,
                "must be the path of a key file; omit it if the lighthouse does not require authentication",
            )
        elif known is not None and key == "job_id" and not _is_name(value):
            yield Violation(path, value, f"must be a job name of 1 to {_NAME_BYTES_MAX} bytes")


def _is_name(value: object) -> bool:
    return isinstance(value, str) and "\0" not in value and 1 <= len(value.encode()) <= _NAME_BYTES_MAX


def _duplicates(workers: Sequence[tuple[int, WorkerConfig]]) -> Iterator[Violation]:
    first: dict[str, int] = {}
    owner: dict[tuple[str, str], str] = {}
    for index, worker in workers:
        earlier = first.setdefault(worker.worker_id, index)
        if earlier != index:
            yield Violation(
                ("workers", index, "worker_id"),
                worker.worker_id,
                f"is already used by workers[{earlier}]; worker IDs must be unique",
            )
        for number, task in enumerate(worker.tasks):
            holder = owner.get(("task", task))
            owner.setdefault(("task", task), worker.worker_id)
            if holder is not None:
                mine = holder == worker.worker_id
                whose = "is listed twice" if mine else f"is also assigned to {holder}"
                path = ("workers", index, "tasks", number)
                yield Violation(path, task, f"{whose}; assign each task only once")
        for key in ("pid_file", "log_file"):
            path_text = getattr(worker, key)
            holder = owner.setdefault((key, path_text), worker.worker_id) if path_text else worker.worker_id
            if holder != worker.worker_id:
                yield Violation(
                    ("workers", index, key),
                    path_text,
                    f"is also the {key} of {holder}; use a separate file per worker",
                )


def _colliding_log_files(workers: Sequence[tuple[int, WorkerConfig]]) -> Iterator[Violation]:
    """Check that no worker's stderr file (``x.err`` for ``x.log``) is also written by another worker."""
    owner: dict[Path, tuple[str, str]] = {}
    for index, worker in workers:
        if worker.log_file is None:
            continue
        log_file = Path(worker.log_file)
        error_file = error_file_of(log_file)
        for path, own_role in ((log_file, "log_file"), (error_file, "stderr file")):
            holder, holder_role = owner.setdefault(path, (worker.worker_id, own_role))
            if holder == worker.worker_id:
                continue
            if own_role != holder_role or path == error_file:
                which = f"sends stderr to {str(path)!r}, which " if path == error_file else ""
                phrase = (
                    f"{which}is also the {holder_role} of {holder}; use names that differ in more than the "
                    "extension"
                )
                yield Violation(("workers", index, "log_file"), worker.log_file, phrase)
            # Report at most one collision per worker. Identical log_file values are left to _duplicates.
            break


def _unknown_dependencies(
    workers: Sequence[tuple[int, WorkerConfig]], known: list[str]
) -> Iterator[Violation]:
    known_ids = set(known)
    for index, worker in workers:
        for number, name in enumerate(worker.depends_on):
            if name not in known_ids:
                path = ("workers", index, "depends_on", number)
                remedy = did_you_mean(name, known, "defined workers:")
                yield Violation(path, name, f"is not a defined worker; {remedy}")


def _dependency_cycles(
    workers: Sequence[tuple[int, WorkerConfig]], index_by_id: Mapping[str, int]
) -> Iterator[Violation]:
    """Report each ``depends_on`` cycle once."""
    waits_for = {worker.worker_id: set(worker.depends_on) for _, worker in workers}
    while True:
        try:
            TopologicalSorter(waits_for).prepare()
        except CycleError as error:
            cycle: list[str] = list(reversed(error.args[1]))  # graphlib lists dependencies first
            words = " -> ".join(cycle)
            index = index_by_id[cycle[0]]
            listed = next(worker.depends_on for at, worker in workers if at == index)
            phrase = f"creates a dependency cycle: {words}; remove one of these dependencies"
            yield Violation(("workers", index, "depends_on"), list(listed), phrase)
            for name in cycle:
                waits_for.pop(name, None)
        else:
            return


def _inconsistent_restart_delays(workers: Sequence[tuple[int, WorkerConfig]]) -> Iterator[Violation]:
    for index, worker in workers:
        if worker.restart_delay_max < worker.restart_delay:
            yield Violation(
                ("workers", index, "restart_delay_max"),
                worker.restart_delay_max,
                f"is less than restart_delay = {worker.restart_delay:g}; raise it to "
                f"{worker.restart_delay:g} or more",
            )
