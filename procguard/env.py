"""Declares and parses most of ProcGuard's ``PROCGUARD_*`` and ``TORCHFT_*`` environment variables.

Whitespace is stripped, an empty value counts as unset, and ``TORCHFT_X`` is the fallback for ``PROCGUARD_X``.
An unset variable reads as None, because defaults are up to the caller. The ``parse_*`` functions are public
so that function arguments can be validated by the same rules.

Trainers import this module at startup, so it may import only ``procguard.errors`` and the standard library.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar, cast

from procguard.errors import ConfigError, UsageError

T = TypeVar("T")

LIGHTHOUSE_PORT = 29510
PORT_MAX = 65_535
K8S_SERVICE_URL_PREFIX = "tcp://"  # Kubernetes sets values such as PROCGUARD_MANAGER_PORT=tcp://10.0.0.1:5000
HOST_CHARS_MAX = 253  # RFC 1035
NAME_BYTES_MAX = 255
REPR_CHARS_MAX = 80
TIMEOUT_S_MIN = 0.001  # poll() has millisecond resolution
TIMEOUT_S_MAX = 1_000_000_000  # about 30 years, which still fits in a timedelta

ADDRESS_FORMS = (
    "host:29510, tcp://host:29510, http://host:29510, [v6-address]:29510, or a host name (default port 29510)"
)

_LABEL = r"[a-z0-9_][a-z0-9_-]{0,62}"
_ADDRESS = re.compile(
    r"(?:(?:tcp|http)://)?"
    rf"(?:\[(?P<v6>[^\]]*:[^\]]*)\]|(?P<host>{_LABEL}(?:\.{_LABEL})*\.?))"
    r"(?::(?P<port>[0-9]{1,5}))?/?",
    re.IGNORECASE | re.ASCII,
)
_SECONDS_BY_UNIT = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_DURATION_PART = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,6})?) ?(s|min|m|h|d) ?")
_FLAGS = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}


@dataclass(frozen=True, slots=True)
class Address:
    """A host (a name, or an IP address without brackets) and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def _repr(text: str) -> str:
    return repr(text if len(text) <= REPR_CHARS_MAX else text[:REPR_CHARS_MAX] + "...")


def parse_address(text: str) -> Address:
    """Parse an address in any of ``ADDRESS_FORMS``. Raises ``UsageError``."""
    if match := _ADDRESS.fullmatch(text):
        address = Address(match["v6"] or match["host"], int(match["port"] or LIGHTHOUSE_PORT))
        if 1 <= address.port <= PORT_MAX and _is_host(address.host):
            return address
    raise UsageError(f"{_repr(text)} is not an address; expected {ADDRESS_FORMS}")


def _is_host(host: str) -> bool:
    """Return whether ``host`` is a host name or an IP address. A bare number, such as a port, is neither."""
    if ":" not in host and host.strip("0123456789."):
        return len(host) <= HOST_CHARS_MAX
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def parse_flag(text: str) -> bool:
    """Parse a boolean. Raises ``UsageError``."""
    try:
        return _FLAGS[text.lower()]
    except KeyError:
        raise UsageError(
            f"{_repr(text)} is not a boolean; expected 1, true, yes, on, 0, false, no, or off"
        ) from None


def parse_name(text: str) -> str:
    """Validate a job or replica ID. NUL is rejected because the wire protocol uses it as a delimiter."""
    try:
        bytes_count = len(text.encode())
    except UnicodeEncodeError:
        raise UsageError(f"{_repr(text)} is not UTF-8 text; encode the name as UTF-8") from None
    if "\0" in text or not 1 <= bytes_count <= NAME_BYTES_MAX:
        raise UsageError(
            f"{_repr(text)} is not a valid name; expected 1 to {NAME_BYTES_MAX} bytes of UTF-8 without NUL "
            "characters"
        )
    return text


def parse_path(text: str) -> Path:
    """Parse a path, expanding a leading ``~``."""
    if "\0" in text:
        raise UsageError(f"{_repr(text)} is not a path")
    return Path(os.path.expanduser(text))


def parse_seconds(text: str) -> timedelta:
    """Parse a duration in seconds, such as ``60`` or ``0.5``."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not TIMEOUT_S_MIN <= seconds <= TIMEOUT_S_MAX:  # also rejects NaN
        raise UsageError(
            f"{_repr(text)} is not a valid duration; expected seconds, such as 60 or 0.5, from "
            f"{TIMEOUT_S_MIN} to {TIMEOUT_S_MAX}"
        )
    return timedelta(seconds=seconds)


def parse_seconds_or_auto(text: str) -> timedelta | Literal["auto", "off"]:
    """Parse a duration in seconds, ``auto`` (learn the timeout from step times), or ``off``."""
    return cast(Literal["auto", "off"], text) if text in ("auto", "off") else parse_seconds(text)


def parse_steps_or_duration(text: str) -> int | timedelta:
    """Parse a number of steps, such as ``500``, or a duration with a unit, such as ``1.5h`` or ``1h30m``."""
    words = text.strip().lower()
    if re.fullmatch("[0-9]{1,9}", words) and int(words):
        return int(words)
    if re.fullmatch(f"(?:{_DURATION_PART.pattern})+", words):
        parts = [(float(number), _SECONDS_BY_UNIT[unit]) for number, unit in _DURATION_PART.findall(words)]
        seconds = sum(number * unit_s for number, unit_s in parts)
        is_descending = all(larger > smaller for (_, larger), (_, smaller) in pairwise(parts))
        if is_descending and 0 < seconds < timedelta.max.total_seconds():
            return timedelta(seconds=seconds)
    raise UsageError(
        f"{_repr(text)} is not a valid interval; expected a number of steps, such as 500, or a duration, "
        "such as 90s, 10m, 1h30m or 1d"
    )


OnNonfinite = Literal["ignore", "warn", "exclude"]


def parse_on_nonfinite(text: str) -> OnNonfinite:
    """Parse the policy for non-finite gradients."""
    if text not in ("ignore", "warn", "exclude"):
        raise UsageError(f"{_repr(str(text))} is not a valid policy; expected ignore, warn, or exclude")
    return cast(OnNonfinite, text)


def integer_parser(minimum: int, maximum: int | None = None) -> Callable[[str], int]:
    """Return a parser for integers from ``minimum`` to ``maximum``, which may be None for no limit."""

    def parse(text: str) -> int:
        try:
            number = int(text)
        except ValueError:
            number = minimum - 1
        if number < minimum or (maximum is not None and number > maximum):
            span = f"of {minimum} or more" if maximum is None else f"from {minimum} to {maximum}"
            raise UsageError(f"{_repr(text)} is not an integer {span}")
        return number

    return parse


def parse_port(text: str) -> int | None:
    """Parse a TCP port. Return None for the ``tcp://`` URL that Kubernetes puts in ``<SERVICE>_PORT``."""
    return None if text.startswith(K8S_SERVICE_URL_PREFIX) else integer_parser(0, PORT_MAX)(text)


def parse_argument(name: str, parse: Callable[[str], T], text: str) -> T:
    """Call ``parse``, and prefix any ``UsageError`` with the name of the argument."""
    try:
        return parse(text)
    except UsageError as error:
        raise UsageError(f"{name}: {error}") from None


class Found(NamedTuple):
    """The name and value of an environment variable that is set."""

    name: str
    text: str


def _find(name: str, environ: Mapping[str, str] = os.environ) -> Found | None:
    for candidate in (name, name.replace("PROCGUARD_", "TORCHFT_", 1)):
        if text := environ.get(candidate, "").strip():
            return Found(candidate, text)
    return None


def found_in(name: str, environ: Mapping[str, str] = os.environ) -> str:
    """Return the name of the variable that the value is found in: ``name`` or its ``TORCHFT_`` fallback."""
    found = _find(name, environ)
    return found.name if found else name


@dataclass(frozen=True, slots=True)
class Variable:
    """An environment variable and its parser, which raises ``UsageError`` for an invalid value."""

    name: str
    parse: Callable[[str], object]

    def read(self, environ: Mapping[str, str]) -> object | None:
        found = _find(self.name, environ)
        if found is None:
            return None
        try:
            return self.parse(found.text)
        except UsageError as error:
            raise ConfigError(f"{found.name}: {error}") from None


def _variable(name: str, parse: Callable[[str], T]) -> T | None:
    """Declare a dataclass field that is read from the environment variable ``name``."""
    return cast("T | None", field(default=None, metadata={"variable": Variable(name, parse)}))


GUARD_SOCKET = Variable("PROCGUARD_GUARD_SOCKET", parse_path)
"""The socket through which ``procguard`` subcommands reach the guard (the process supervisor)."""
HEAL_IFNAME = Variable("PROCGUARD_HEAL_IFNAME", str)
"""The network interfaces for state transfer between replicas, in ``NCCL_SOCKET_IFNAME`` syntax."""
LOCAL_WORLD_SIZE = Variable("LOCAL_WORLD_SIZE", integer_parser(1))
"""The number of this replica's ranks on this node."""
RUNTIME_DIR = Variable("PROCGUARD_RUNTIME_DIR", parse_path)
"""Overrides the directory in which running guards register themselves."""
MIRRORS = Variable("PROCGUARD_MIRRORS", parse_flag)
"""Whether a job without replicas copies each node's snapshots to another node."""
DIRECTORY_REPORT = Variable("PROCGUARD_DIRECTORY_REPORT", parse_path)
"""The file to which a launcher writes the checkpoint directory that its trainers use."""
PREPARED_SUFFIX = ".prepared"
"""The departure file with this suffix tells the launcher that ``auto_prepare`` has found a trainer."""
CHECKPOINT_DIR = Variable("PROCGUARD_CHECKPOINT_DIR", str)
LAUNCH_DIRECTORY = Variable("PROCGUARD_LAUNCH_DIRECTORY", str)
"""The temporary directory of the ``procguard-run`` command that started this process."""
HAS_STATE = Variable("PROCGUARD_HAS_STATE", parse_flag)
"""Whether an earlier attempt of this launch has saved or loaded a state, so that its directory is valid."""
ON_SUCCESS_FILE = Variable("PROCGUARD_ON_SUCCESS_FILE", str)
"""The file of ``client.on_success``."""
REHEARSAL = Variable("PROCGUARD_REHEARSAL", parse_path)
"""The directory of the run of ``procguard-run --rehearse`` that this process belongs to."""
NARRATED = Variable("PROCGUARD_NARRATED", parse_flag)
"""Whether the launcher prints the failures and recoveries of all replicas."""


def guard_folders(environ: Mapping[str, str] = os.environ, uid: int | None = None) -> tuple[Path, ...]:
    """Return the directories in which this user's running guards register, in order of preference.

    A guard registers in the first usable directory. Clients must search all of them, because a guard that
    runs as a system service has no ``XDG_RUNTIME_DIR``, while its clients often do.
    """
    named = RUNTIME_DIR.read(environ)
    if isinstance(named, Path):
        return (named,)
    uid = os.geteuid() if uid is None else uid
    session = environ.get("XDG_RUNTIME_DIR", "").strip()
    folders = [Path(session) / "procguard"] if session.startswith("/") else []
    if os.path.isdir(f"/run/user/{uid}"):
        folders.append(Path(f"/run/user/{uid}/procguard"))
    return tuple(dict.fromkeys([*folders, Path(f"/tmp/procguard-{uid}")]))


@dataclass(frozen=True, slots=True)
class TrainerSettings:
    """A trainer's settings from the environment. Unset values are None."""

    lighthouse: Address | None = _variable("PROCGUARD_LIGHTHOUSE", parse_address)
    job_id: str | None = _variable("PROCGUARD_JOB_ID", parse_name)
    proactive_recovery: bool | None = _variable("PROCGUARD_PROACTIVE_RECOVERY", parse_flag)
    timeout: timedelta | None = _variable("PROCGUARD_TIMEOUT_SEC", parse_seconds)
    quorum_timeout: timedelta | None = _variable("PROCGUARD_QUORUM_TIMEOUT_SEC", parse_seconds)
    connect_timeout: timedelta | None = _variable("PROCGUARD_CONNECT_TIMEOUT_SEC", parse_seconds)
    progress_timeout: timedelta | Literal["auto", "off"] | None = _variable(
        "PROCGUARD_PROGRESS_TIMEOUT_SEC", parse_seconds_or_auto
    )
    quorum_retries: int | None = _variable("PROCGUARD_QUORUM_RETRIES", integer_parser(0))
    check_state_every: int | None = _variable("PROCGUARD_CHECK_STATE_EVERY", integer_parser(0))
    stop_at: int | None = _variable("PROCGUARD_STOP_AT", integer_parser(0))
    """The time at which to stop training, in Unix seconds."""
    keys: Path | None = _variable("PROCGUARD_KEYS", parse_path)
    """The key file or key directory for authenticating to the lighthouse."""
    manager_port: int | None = _variable("PROCGUARD_MANAGER_PORT", parse_port)

    replica_id: str | None = _variable("REPLICA_ID", parse_name)
    replica_group_id: int | None = _variable("REPLICA_GROUP_ID", integer_parser(0))
    num_replica_groups: int | None = _variable("NUM_REPLICA_GROUPS", integer_parser(1))

    # torchrun sets the following variables. Each torchrun job is one replica group, so RANK is the rank
    # within the group.
    group_rank: int | None = _variable("RANK", integer_parser(0))
    group_world_size: int | None = _variable("WORLD_SIZE", integer_parser(1))
    master_addr: str | None = _variable("MASTER_ADDR", str)
    master_port: int | None = _variable("MASTER_PORT", parse_port)
    run_id: str | None = _variable("TORCHELASTIC_RUN_ID", str)
    restart_count: int | None = _variable("TORCHELASTIC_RESTART_COUNT", integer_parser(0))

    on_nonfinite: OnNonfinite | None = _variable("PROCGUARD_ON_NONFINITE", parse_on_nonfinite)
    launch_id: str | None = _variable("PROCGUARD_LAUNCH_ID", parse_name)
    """Identifies one run of the job. It stays the same when replicas restart after a failure."""
    departure_file: Path | None = _variable("PROCGUARD_DEPARTURE_FILE", parse_path)
    """The file through which the trainer tells its launcher why it left the job."""
    checkpoint_dir: str | None = _variable(CHECKPOINT_DIR.name, str)
    """The default of the ``checkpoint_dir`` argument."""
    lighthouse_file: Path | None = _variable("PROCGUARD_LIGHTHOUSE_FILE", parse_path)
    """A node-local file with the current address of a lighthouse that can move to another node."""
    job_key: str | None = _variable("PROCGUARD_JOB_KEY", str)
    """An opaque string that is identical on all nodes of one job, and differs between jobs."""
    is_elastic: bool | None = _variable("PROCGUARD_ELASTIC", parse_flag)
    """Whether the number of nodes may change while the job runs."""
    seed_micro_batches: bool | None = _variable("PROCGUARD_SEED_MICRO_BATCHES", parse_flag)
    """The default of the ``seed_micro_batches`` argument of ``auto_prepare``."""
    checkpoint_every: int | timedelta | None = _variable(
        "PROCGUARD_CHECKPOINT_EVERY", parse_steps_or_duration
    )
    """The default of the ``checkpoint_every`` argument."""
    keep_checkpoints: int | None = _variable("PROCGUARD_KEEP_CHECKPOINTS", integer_parser(1))
    """The default of the ``keep_checkpoints`` argument."""
    keep_every: int | timedelta | None = _variable("PROCGUARD_KEEP_EVERY", parse_steps_or_duration)
    """The default of the ``keep_every`` argument."""

    @property
    def group(self) -> str:
        """``REPLICA_ID`` if it is set, otherwise ``REPLICA_GROUP_ID``, otherwise an empty string."""
        return self.replica_id or ("" if self.replica_group_id is None else str(self.replica_group_id))

    @classmethod
    def read(cls, environ: Mapping[str, str] = os.environ) -> TrainerSettings:
        """Read the settings. Raises one ``ConfigError`` with a line per invalid value."""
        return cls(**_read_fields(cls, environ))


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The settings that a guard passes to its workers. All are None if no guard started this process."""

    guard: Address | None = _variable("PROCGUARD_GUARD", parse_address)
    worker_id: str | None = _variable("PROCGUARD_WORKER_ID", parse_name)

    @classmethod
    def read(cls, environ: Mapping[str, str] = os.environ) -> WorkerSettings:
        """Read the settings. Raises one ``ConfigError`` with a line per invalid value."""
        return cls(**_read_fields(cls, environ))


def _read_fields(settings: type, environ: Mapping[str, str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    problems: list[str] = []
    for entry in fields(settings):
        variable: Variable = entry.metadata["variable"]
        try:
            values[entry.name] = variable.read(environ)
        except ConfigError as error:
            problems.append(str(error))
    if problems:
        raise ConfigError("\n".join(problems))
    return values


def find_lighthouse_variables(
    keys: Iterable[str], environ: Mapping[str, str] = os.environ
) -> dict[str, Found]:
    """Return ``PROCGUARD_LIGHTHOUSE_<KEY>`` for each of ``keys`` whose variable is set.

    Values that start with ``tcp://`` are ignored, because Kubernetes injects them for a service named
    procguard-lighthouse, as in ``PROCGUARD_LIGHTHOUSE_PORT=tcp://10.0.0.1:29510``.
    """
    found = {key: _find(f"PROCGUARD_LIGHTHOUSE_{key.upper()}", environ) for key in keys}
    return {
        key: entry
        for key, entry in found.items()
        if entry and not entry.text.startswith(K8S_SERVICE_URL_PREFIX)
    }
