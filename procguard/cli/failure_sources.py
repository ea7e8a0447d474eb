"""Fetches failure data from a guard (the process supervisor) and a lighthouse (the quorum server).

If the command line selects any sources, only those are queried. Otherwise, the local guard and the lighthouse
in ``PROCGUARD_LIGHTHOUSE`` are queried. If no guard is running and that environment variable is unset, the
lighthouse on localhost is tried.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from procguard.admin.query import Target, ask, find, parsed, timeout_of
from procguard.cli.status_and_kill import NO_GUARD, lighthouse_env_is_set
from procguard.env import parse_name, parse_path
from procguard.errors import GuardUnreachable, LighthouseUnreachable, ProcGuardError, UsageError
from procguard.guard.cli.find_guard import configured_state_file, find_guard, selected_guard
from procguard.guard.control.client import ControlClient
from procguard.guard.monitoring.reports import DIRECTORY_NAME, FailureReports
from procguard.guard.recovery.workers import DIRECTORY_SUFFIX
from procguard.wire.snapshot_messages import JobView

REPORTS_MAX = 100
"""The number of reports that a guard keeps."""


class FailureSource(Protocol):
    def failures(self, count: int) -> list[dict[str, Any]]:
        """Return summaries of up to ``count`` failures, newest first."""
        ...

    def failure(self, failure_id: str) -> dict[str, Any]:
        """Return the full report of one failure."""
        ...


class RunningGuard:
    def __init__(self, socket: Path, timeout_s: float) -> None:
        self._socket = socket
        self._timeout_s = timeout_s

    def failures(self, count: int) -> list[dict[str, Any]]:
        return list(self._request("failures", count=count))

    def failure(self, failure_id: str) -> dict[str, Any]:
        return dict(self._request("failure", failure_id=failure_id))

    def _request(self, verb: str, **arguments: object) -> Any:
        with ControlClient(self._socket, self._timeout_s) as client:
            return client.ask(verb, **arguments)


class ExitedGuard:
    """Reads the failure reports that a guard left in its state directory. Requires ``--config``."""

    def __init__(self, directory: Path) -> None:
        self._reports = FailureReports(directory)

    def failures(self, count: int) -> list[dict[str, Any]]:
        return self._reports.latest_summaries(count)

    def failure(self, failure_id: str) -> dict[str, Any]:
        report = self._reports.find(failure_id)
        if report is None:
            raise UsageError(f"report {failure_id} was deleted to make room for newer reports")
        return report


class Sources(NamedTuple):
    guard: FailureSource | None
    lighthouse: Target | None
    job_id: str
    """The job to query, or an empty string for all jobs."""
    timeout_s: float
    is_fallback: bool = False
    """Whether the lighthouse on localhost is tried because there is no other source."""


class FailureData(NamedTuple):
    """The query results. A field is None if its source was not queried or did not respond."""

    jobs: tuple[JobView, ...] | None
    failures: list[dict[str, Any]] | None
    """The failures of the guard's workers, newest first."""
    at: float
    """When the sources were queried, in Unix seconds."""
    errors: list[ProcGuardError]


def find_sources(flags: Mapping[str, Any]) -> Sources:
    """Select the sources from the command-line options in ``flags``.

    Raises:
        UsageError: The options conflict, or several guards are running.
        GuardUnreachable: The selected guard is not running and left no reports.
    """
    timeout_s = timeout_of(flags["timeout"])
    job_id = parsed("--job", parse_name, flags["job"]) if flags["job"] else ""
    of_guard = flags["guard"] or flags["config"] or flags["socket"]
    of_lighthouse = flags["lighthouse"] or job_id or flags["keys"]
    if of_guard or of_lighthouse:
        guard = _named_guard(flags["config"], flags["socket"], timeout_s) if of_guard else None
        target = find(flags["lighthouse"], flags["keys"]) if of_lighthouse else None
        return Sources(guard, target, job_id, timeout_s)
    is_named = lighthouse_env_is_set()
    try:
        local_guard = selected_guard()
    except UsageError:  # more than one guard is running
        if not is_named:
            raise
        local_guard = None
    target = find(None) if is_named or local_guard is None else None
    guard = RunningGuard(local_guard, timeout_s) if local_guard else None
    return Sources(guard, target, "", timeout_s, is_fallback=local_guard is None and not is_named)


def _named_guard(config: str | None, socket: str | None, timeout_s: float) -> FailureSource:
    try:
        return RunningGuard(find_guard(config, socket), timeout_s)
    except GuardUnreachable:
        if config is None:
            raise
        state_file = configured_state_file(parse_path(config))
        directory = state_file.with_name(state_file.name + DIRECTORY_SUFFIX) / DIRECTORY_NAME
        if not os.path.isdir(directory):  # unlike Path.is_dir, this does not raise if access is denied
            raise
        return ExitedGuard(directory)


def query_sources(sources: Sources) -> FailureData:
    """Query both sources. If only one fails, return the other's results along with the error.

    Raises:
        ProcGuardError: No source responded.
    """
    jobs = None
    failures = None
    errors: list[ProcGuardError] = []
    if sources.lighthouse:
        try:
            jobs = _fetch_jobs(sources.lighthouse, sources)
        except LighthouseUnreachable as error:
            errors.append(LighthouseUnreachable(f"{NO_GUARD}: {error}") if sources.is_fallback else error)
        except ProcGuardError as error:
            errors.append(error)
    if sources.guard:
        try:
            failures = sources.guard.failures(REPORTS_MAX)
        except ProcGuardError as error:
            errors.append(error)
    if jobs is None and failures is None:
        raise errors[0]
    return FailureData(jobs, failures, time.time(), errors)


def _fetch_jobs(target: Target, sources: Sources) -> tuple[JobView, ...]:
    jobs = ask(target, sources.job_id, sources.timeout_s).jobs
    if sources.job_id and not jobs:
        raise UsageError(f"no job {sources.job_id!r} at this lighthouse; run `procguard status` to list jobs")
    return jobs
