"""Combines a Manager's arguments and environment variables into validated options.

For the timeouts, ``quorum_retries``, ``check_state_every`` and ``on_nonfinite``, environment variables take
precedence, so that operators can tune them without changing code. For the lighthouse address, the job ID, the
replica ID, the rank and the world size, arguments take precedence, because the script knows its own identity.
They also do for ``proactive_recovery``.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from procguard.client.membership.membership import MemberOptions
from procguard.client.step.work import require_positive_timedelta
from procguard.env import (
    Address,
    OnNonfinite,
    TrainerSettings,
    found_in,
    parse_address,
    parse_argument,
    parse_name,
    parse_on_nonfinite,
)
from procguard.errors import UsageError
from procguard.system.proc import process_name
from procguard.transport.address_file import current_address
from procguard.transport.zmq.key_files import member_keys
from procguard.wire.messages import Provenance, clipped

RUN_JOB_ID = "PROCGUARD_RUN_JOB_ID"
"""Repeats ``PROCGUARD_JOB_ID`` if that job has only the workers of one ``procguard-run`` rendezvous."""
DEFAULT_JOB = "default"
QUORUM_TIMEOUT = timedelta(minutes=10)
"""The default ``quorum_timeout``.

It is longer than torchft's, because a quorum may have to wait for an evaluation, a checkpoint or a restart of
the lighthouse.
"""


@dataclass(frozen=True, kw_only=True)
class ManagerOptions(MemberOptions):
    timeout: timedelta
    quorum_timeout: timedelta
    quorum_retries: int
    max_retries: int | None
    progress_timeout: timedelta | Literal["auto"] | None
    hostname: str | None
    check_state_every: int
    """Compare the replicas' training states every N steps. 0 disables the check."""
    stop_at: int | None
    """The Unix time at which to request a graceful stop, if any."""
    on_nonfinite: OnNonfinite

    @classmethod
    def resolve(
        cls,
        *,
        lighthouse_addr: str | None,
        job_id: str | None,
        replica_id: str | None,
        min_replica_size: int,
        group_rank: int | None,
        group_world_size: int | None,
        timeout: timedelta,
        quorum_timeout: timedelta,
        connect_timeout: timedelta,
        quorum_retries: int,
        max_retries: int | None,
        progress_timeout: timedelta | Literal["auto"] | None,
        proactive_recovery: bool | None,
        hostname: str | None,
        check_state_every: int = 0,
        on_nonfinite: str | None = None,
        environ: Mapping[str, str] = os.environ,
    ) -> ManagerOptions:
        """Combine the arguments with the environment. Raises ``UsageError`` for an invalid value."""
        settings = TrainerSettings.read(environ)
        lighthouse, where = _resolve_lighthouse(lighthouse_addr, settings, environ)
        rank, world_size = _resolve_rank_and_world_size(group_rank, group_world_size, settings)
        proactive = proactive_recovery if proactive_recovery is not None else settings.proactive_recovery
        if proactive not in (True, False, None):
            raise UsageError(f"proactive_recovery is {proactive!r}; use True, False or None")
        progress = settings.progress_timeout if settings.progress_timeout is not None else progress_timeout
        if progress is None or progress == "off":
            progress = None
        elif progress != "auto":
            progress = require_positive_timedelta("progress_timeout", progress)
        name = _validate_name("replica_id", replica_id) or _default_replica_id(settings, world_size)
        retries = settings.quorum_retries if settings.quorum_retries is not None else quorum_retries
        every = settings.check_state_every if settings.check_state_every is not None else check_state_every
        policy = parse_argument(
            "on_nonfinite", parse_on_nonfinite, "ignore" if on_nonfinite is None else on_nonfinite
        )
        timeout = require_positive_timedelta("timeout", settings.timeout or timeout)
        # With "auto", the lighthouse derives the limit from step times, and the collective timeout is its
        # fallback.
        progress_limit = timeout if progress == "auto" else progress
        return cls(
            lighthouse=lighthouse,
            lighthouse_description=where,
            job_id=_validate_name("job_id", job_id) or settings.job_id or DEFAULT_JOB,
            replica_id=name,
            group_rank=rank,
            group_world_size=world_size,
            group_run=_group_run_id(settings) if world_size > 1 else "",
            min_replica_size=_validate_int("min_replica_size", min_replica_size, minimum=1),
            timeout=timeout,
            quorum_timeout=require_positive_timedelta(
                "quorum_timeout", settings.quorum_timeout or quorum_timeout
            ),
            connect_timeout_s=require_positive_timedelta(
                "connect_timeout", settings.connect_timeout or connect_timeout
            ).total_seconds(),
            quorum_retries=_validate_int("quorum_retries", retries),
            max_retries=None if max_retries is None else _validate_int("max_retries", max_retries),
            progress_timeout=progress,
            progress_timeout_s=0.0 if progress_limit is None else progress_limit.total_seconds(),
            has_auto_timeout=progress == "auto",
            check_state_every=_validate_int("check_state_every", every),
            stop_at=settings.stop_at,
            on_nonfinite=settings.on_nonfinite or policy,
            proactive=True if proactive is None else proactive,
            hostname=None if hostname is None else _validate_host(hostname),
            keys=member_keys(settings.keys, name),
            provenance=provenance_of(settings),
            departure_file=settings.departure_file,
        )


def provenance_of(settings: TrainerSettings) -> Provenance:
    """Return the launch, replica group and restart attempt to which this trainer belongs."""
    attempt = (
        f"{settings.run_id}#{settings.restart_count or 0} {settings.master_port}" if settings.run_id else ""
    )
    return Provenance(
        settings.launch_id or "",
        settings.group,
        clipped(attempt),
        bool(settings.restart_count),
        replicas=settings.num_replica_groups or 0,
    )


def _resolve_lighthouse(
    argument: str | None, settings: TrainerSettings, environ: Mapping[str, str]
) -> tuple[Address, str]:
    if argument is not None:
        address = parse_argument("lighthouse_addr", parse_address, _validate_str("lighthouse_addr", argument))
        return address, f"{address} (given as lighthouse_addr)"
    if settings.lighthouse is not None:
        address = Address(*current_address(settings.lighthouse.host, settings.lighthouse.port, environ))
        return address, f"{address} (from {found_in('PROCGUARD_LIGHTHOUSE', environ)})"
    raise UsageError(
        "no lighthouse address: start one with `procguard-lighthouse --port 29510` and set "
        "PROCGUARD_LIGHTHOUSE=localhost:29510, or pass lighthouse_addr"
    )


def _resolve_rank_and_world_size(
    rank: int | None, world_size: int | None, settings: TrainerSettings
) -> tuple[int, int]:
    rank = rank if rank is not None else settings.group_rank or 0
    world_size = world_size if world_size is not None else settings.group_world_size or 1
    if _validate_int("rank", rank) >= _validate_int("world_size", world_size, minimum=1):
        raise UsageError(
            f"rank {rank} of world_size {world_size}: the ranks of a replica group count from 0 and are less "
            "than its world_size; see RANK and WORLD_SIZE, which torchrun sets"
        )
    return rank, world_size


def _group_run_id(settings: TrainerSettings) -> str:
    """Build an ID that all ranks of the replica group share. Under torchrun, it changes on each restart."""
    parts = []
    if settings.run_id is not None:
        parts.append(f"{settings.run_id}#{settings.restart_count or 0}")
    if settings.master_addr is not None and settings.master_port is not None:
        parts.append(f"{settings.master_addr}:{settings.master_port}")
    if not parts:
        raise UsageError(
            "a replica group of several ranks needs a run ID that all ranks share; launch it with "
            "torchrun, or set MASTER_ADDR and MASTER_PORT"
        )
    return " ".join(parts)


def _default_replica_id(settings: TrainerSettings, world_size: int) -> str:
    if settings.replica_id is not None:
        return settings.replica_id
    if settings.replica_group_id is not None:
        return str(settings.replica_group_id)
    if world_size > 1:
        raise UsageError(
            f"this process is one of {world_size} ranks of a replica group without a name; set "
            "REPLICA_GROUP_ID (or REPLICA_ID) to the same value on all its ranks, or pass "
            "replica_id"
        )
    return process_name(os.getpid())


def _validate_name(option: str, value: str | None) -> str | None:
    return None if value is None else parse_argument(option, parse_name, _validate_str(option, value))


def should_heal_divergence(value: object) -> bool:
    if value not in ("report", "heal"):
        raise UsageError(
            f'on_divergence is {value!r}; use "report" or "heal" (register callbacks with '
            "manager.on_divergence(...))"
        )
    return value == "heal"


def parse_may_differ(value: Collection[str]) -> tuple[str, ...]:
    if isinstance(value, str) or not all(isinstance(name, str) and name for name in value):
        raise UsageError(
            f'may_differ is {value!r}; use a list of keys of the state, such as ["rng", "loader"]'
        )
    return tuple(value)


def _validate_host(value: str) -> str:
    """Validate a host name or address. An IPv6 address may omit its brackets."""
    text = _validate_str("hostname", value)
    try:
        parse_address(f"[{text}]" if ":" in text and not text.startswith("[") else text)
    except UsageError:
        raise UsageError(f"hostname is {text!r}; use a name or an address of this machine") from None
    return text


def _validate_str(option: str, value: object) -> str:
    if not isinstance(value, str):
        raise UsageError(f"{option} is {value!r}; use a string, such as {str(value)!r}")
    return value


def _validate_int(option: str, value: object, minimum: int = 0) -> int:
    if type(value) is not int or value < minimum:
        raise UsageError(f"{option} is {value!r}; use an integer, {minimum} or more")
    return value
