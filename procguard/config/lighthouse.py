"""Loads and validates the configuration of the lighthouse, the server that forms quorums.

Command-line options override ``PROCGUARD_LIGHTHOUSE_<KEY>`` environment variables, which override the YAML
file. Error messages say where the offending value was set. Validation is strict: unknown keys are rejected,
and the string ``"5"`` is not coerced to a number. This module opens no sockets and resolves no host names.
"""

from __future__ import annotations

import ipaddress
import logging
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)
from pydantic_core import PydanticCustomError

from procguard.config.expansion import expand_path
from procguard.config.problems import KeyPath, from_pydantic_error, short_repr
from procguard.config.yaml_file import read_yaml
from procguard.env import LIGHTHOUSE_PORT, PORT_MAX, find_lighthouse_variables, parse_flag
from procguard.errors import ConfigError
from procguard.system.text import is_http_url

_log = logging.getLogger(__name__)

DURATION_MS_MAX = 24 * 60 * 60 * 1000
PROBLEMS_MAX = 25
REPLICAS_MAX = 100_000
INTERVALS_PER_TIMEOUT_MIN = 3  # so that two lost heartbeats do not look like a failure


def _bind_address(text: str) -> str:
    if text == "localhost":
        return "127.0.0.1"
    try:
        ipaddress.ip_address(text)
    except ValueError:
        raise ValueError(
            "must be an IP address of this machine; use 127.0.0.1 or ::1 for loopback, or 0.0.0.0 or :: "
            "for all interfaces, optionally with a port as in [::]:29510"
        ) from None
    return text


def _directory(path: object) -> object:
    if path is None or isinstance(path, Path):
        return path
    if isinstance(path, str) and path and "\0" not in path:
        return Path(os.path.expanduser(path))
    raise ValueError("must be the path of a directory")


def _lowercase(value: object) -> object:
    return value.lower() if isinstance(value, str) else value


def _http_url(text: str | None) -> str | None:
    if text is None or is_http_url(text):
        return text
    raise ValueError("must be an http:// or https:// URL, such as https://alerts.example.com/procguard")


Milliseconds = Annotated[int, Field(ge=1, le=DURATION_MS_MAX)]


class LighthouseConfig(BaseModel):
    """Lighthouse settings, created by ``load_lighthouse_config``. See ``configs/lighthouse.yaml``."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, title="the lighthouse")

    bind: Annotated[str, AfterValidator(_bind_address)] = "127.0.0.1"
    # The lighthouse also listens on port + 1, where it publishes failure notifications.
    port: Annotated[int, Field(ge=0, lt=PORT_MAX)] = LIGHTHOUSE_PORT
    keys: Annotated[Path | None, BeforeValidator(_directory)] = None
    insecure: bool = False
    min_replicas: Annotated[int, Field(ge=1, le=REPLICAS_MAX)] = 1
    heartbeat_interval_ms: Milliseconds = 100
    heartbeat_timeout_ms: Milliseconds = 1000
    thread_heartbeat_timeout_ms: Milliseconds = 5000
    disconnect_grace_ms: Milliseconds = 300
    join_timeout_ms: Milliseconds = 60_000
    standing_lease_ms: Annotated[int, Field(ge=0, le=DURATION_MS_MAX)] = 45_000
    """The lease on a standing (cached) quorum: how long replicas may reuse it if the lighthouse is silent."""
    # If stall_timeout_ms is 0, the timeout is derived from the job's step times.
    stall_timeout_ms: Annotated[int, Field(ge=0, le=DURATION_MS_MAX)] = 0
    quarantine_after: Annotated[int, Field(ge=0, le=1000)] = 3  # 0 disables quarantine
    quarantine_backoff_ms: Milliseconds = 2000
    quarantine_probes: Annotated[int, Field(ge=1, le=1000)] = 5
    evict_stragglers: bool = False
    webhook_url: Annotated[str | None, AfterValidator(_http_url)] = None
    state_dir: Annotated[Path | None, BeforeValidator(_directory)] = None
    http_port: Annotated[int, Field(ge=0, le=PORT_MAX)] = 0  # 0 disables the dashboard
    http_host: Annotated[str, AfterValidator(_bind_address)] = "127.0.0.1"
    log_format: Literal["text", "json"] = "text"
    log_level: Annotated[Literal["debug", "info", "warning", "error"], BeforeValidator(_lowercase)] = "info"

    @model_validator(mode="after")
    def _check_conflicts(self) -> LighthouseConfig:
        if broken := list(_conflicts(self)):
            raise PydanticCustomError("relations", "conflicting settings", {"broken": broken})
        return self


class _Conflict(NamedTuple):
    keys: tuple[str, str]
    rule: str


def _conflicts(config: LighthouseConfig) -> Iterator[_Conflict]:
    timeout = config.heartbeat_timeout_ms
    least = INTERVALS_PER_TIMEOUT_MIN * config.heartbeat_interval_ms
    if timeout < least:
        yield _Conflict(
            ("heartbeat_timeout_ms", "heartbeat_interval_ms"),
            f"the timeout must be at least {INTERVALS_PER_TIMEOUT_MIN} intervals to tolerate late "
            f"heartbeats; raise the timeout to {least}",
        )
    if config.thread_heartbeat_timeout_ms < timeout:
        yield _Conflict(
            ("thread_heartbeat_timeout_ms", "heartbeat_timeout_ms"),
            "the thread timeout cannot be shorter, because the GIL can delay a heartbeat thread; raise it "
            f"to {timeout}",
        )
    if config.disconnect_grace_ms >= timeout:
        yield _Conflict(
            ("disconnect_grace_ms", "heartbeat_timeout_ms"),
            "the disconnect grace period must be shorter than the heartbeat timeout; lower it below "
            f"{timeout}",
        )
    if config.keys is None and not config.insecure and not ipaddress.ip_address(config.bind).is_loopback:
        yield _Conflict(
            ("bind", "insecure"),
            "a non-loopback address requires authentication; create keys with `procguard keys new DIR "
            "--members a b c` and pass --keys DIR, or bind 127.0.0.1. On a trusted network, pass "
            "--insecure (insecure: true in YAML, or PROCGUARD_LIGHTHOUSE_INSECURE=1)",
        )


class _Setting(NamedTuple):
    value: object
    origin: str


def load_lighthouse_config(
    path: Path | None = None,
    overrides: Mapping[str, object] | None = None,
    environ: Mapping[str, str] = os.environ,
) -> LighthouseConfig:
    """Load the lighthouse configuration from a file, environment variables, and overrides.

    Args:
        path: Optional YAML file, which has the lowest precedence.
        overrides: Values by configuration key, which have the highest precedence. None values are ignored.
        environ: Source of the ``PROCGUARD_LIGHTHOUSE_<KEY>`` environment variables.

    Raises:
        ConfigError: A setting is invalid. The message has one line per error.
    """
    settings: dict[str, _Setting] = {}
    file = _from_file(path)
    problems = list(_resolve_paths(file, path.absolute().parent, environ)) if path else []
    for source in (file, _from_variables(environ), _from_flags(overrides or {})):
        problems += _move_port_out_of_bind(source)
        problems += _value_errors(source)  # validate each source, even if a later one overrides it
        settings.update(source)
    if problems:
        shown = problems[:PROBLEMS_MAX]
        if len(problems) > PROBLEMS_MAX:
            shown.append(f"and {len(problems) - PROBLEMS_MAX} more errors")
        raise ConfigError("\n".join(shown))
    try:
        return LighthouseConfig.model_validate(_values(settings))
    except ValidationError as error:
        raise ConfigError("\n".join(_describe_conflicts(error, settings))) from None


_BIND_WITH_PORT = re.compile(
    r"(?:\[(?P<v6>[^\]]*:[^\]]*)\]|(?P<host>[^:\[\]]+))(?::(?P<port>[0-9]{1,5}))?", re.ASCII
)


def _move_port_out_of_bind(source: dict[str, _Setting]) -> Iterator[str]:
    """Split a value such as ``bind = "[::]:29510"`` into ``bind`` and ``port``, in place.

    Yields an error if ``source`` also sets a different port.
    """
    bind = source.get("bind")
    found = _BIND_WITH_PORT.fullmatch(bind.value) if bind and isinstance(bind.value, str) else None
    if bind is None or found is None:
        return  # a malformed address is reported later, by pydantic
    source["bind"] = bind._replace(value=found["v6"] or found["host"])
    if found["port"] is None:
        return
    port = _Setting(int(found["port"]), bind.origin)
    other = source.setdefault("port", port)
    if other.value != port.value:
        yield (
            f"bind = {bind.value!r} ({bind.origin}) and port = {short_repr(other.value)} ({other.origin}): "
            "two different ports; specify the port only once"
        )


def _from_file(path: Path | None) -> dict[str, _Setting]:
    if path is None:
        return {}
    file = read_yaml(path, hint="check the --config path")
    return {key: _Setting(value, file.locate((key,))) for key, value in file.content.items()}


def _resolve_paths(file: dict[str, _Setting], directory: Path, environ: Mapping[str, str]) -> Iterator[str]:
    """Expand the path settings in place, resolving relative paths against ``directory``. Yield any errors."""
    for key in ("keys", "state_dir"):
        setting = file.get(key)
        if setting is None or not isinstance(setting.value, str) or not setting.value:
            continue  # an invalid path is reported later, by pydantic
        try:
            path = expand_path(setting.value, directory, environ)
        except ValueError as error:
            yield f"{setting.origin}: {key} = {short_repr(setting.value)} {error}"
            del file[key]
            continue
        # For backward compatibility, look in the working directory if the path does not exist relative to the
        # configuration file.
        if not os.path.exists(path) and os.path.isdir(setting.value):
            expected, path = path, os.path.abspath(setting.value)
            _log.warning(
                "%s: %s not found at %s; using %s instead. Move the directory or set an absolute path",
                setting.origin,
                key,
                expected,
                path,
            )
        file[key] = setting._replace(value=path)


def _from_variables(environ: Mapping[str, str]) -> dict[str, _Setting]:
    found = find_lighthouse_variables(LighthouseConfig.model_fields, environ)
    return {
        key: _Setting(_parse_env_value(key, variable.text), variable.name) for key, variable in found.items()
    }


def _parse_env_value(key: str, text: str) -> object:
    """Convert ``text`` to the key's type. Invalid text is returned as is, for pydantic to reject."""
    kind = LighthouseConfig.model_fields[key].annotation
    try:
        if kind is int:
            return int(text)
        return parse_flag(text) if kind is bool else text
    except ValueError:
        return text


def _from_flags(overrides: Mapping[str, object]) -> dict[str, _Setting]:
    given = {key: value for key, value in overrides.items() if value is not None}
    return {key: _Setting(value, "--" + key.replace("_", "-")) for key, value in given.items()}


def _value_errors(source: Mapping[str, _Setting]) -> Iterator[str]:
    """Validate each value in ``source`` individually. Conflicts between keys are checked after merging."""

    def locate(path: KeyPath) -> str:
        return source[str(path[0])].origin

    try:
        LighthouseConfig.model_validate(_values(source))
    except ValidationError as error:
        for details in error.errors(include_url=False):
            if details["loc"] == ("webhook_url",):  # even an invalid URL can contain a secret
                details["input"] = "..."
            # "relations" is the error of `_check_conflicts`. Another source may still resolve a conflict.
            if details["type"] != "relations":
                yield str(from_pydantic_error(details, LighthouseConfig, locate))


def _values(settings: Mapping[str, _Setting]) -> dict[str, object]:
    return {key: setting.value for key, setting in settings.items()}


def _describe_conflicts(error: ValidationError, settings: Mapping[str, _Setting]) -> Iterator[str]:
    for details in error.errors(include_url=False):
        for conflict in details["ctx"]["broken"]:
            yield _describe_conflict(conflict, settings)


def _describe_conflict(conflict: _Conflict, settings: Mapping[str, _Setting]) -> str:
    defaults = {
        key: _Setting(field.default, "default") for key, field in LighthouseConfig.model_fields.items()
    }
    shown = [(key, settings.get(key, defaults[key])) for key in conflict.keys]
    return (
        " and ".join(f"{key} = {setting.value!r} ({setting.origin})" for key, setting in shown)
        + f": {conflict.rule}"
    )
