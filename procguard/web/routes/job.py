"""The lighthouse's routes as ``procguard-run`` serves them: read-only, and for its own job.

The launcher writes its *account*, a summary of the job's progress and failures, to a file. These routes serve
that account. If the file names a lighthouse, they add the lighthouse's view of the job's replicas.
"""

from __future__ import annotations

from pathlib import Path

from procguard.admin.query import Target, ask, find
from procguard.env import parse_address
from procguard.errors import ProcGuardError
from procguard.report.live.dashboard import read_published
from procguard.web.accounts import job_of, with_account
from procguard.web.api_errors import ApiError
from procguard.web.pools import Pools
from procguard.web.routes.lighthouse import TIMEOUT_S, LighthouseRoutes, SnapshotResult

ORIGIN = "the job's lighthouse"


class JobRoutes(LighthouseRoutes):
    """Serves one launcher's job. ``file`` is where the launcher publishes its account."""

    def __init__(self, file: Path, pools: Pools) -> None:
        super().__init__(None, pools)
        self._file = file

    def _target_for_commands(self) -> Target:
        # Otherwise any user of this host could act with the job's key.
        raise ApiError(403, "a launcher's dashboard is read-only", remedy="use `procguard kill`")

    async def _fetch(self) -> SnapshotResult:
        return await self._pools.run_io(self._read)

    def _read(self) -> SnapshotResult:
        if (published := read_published(self._file)) is None:
            return SnapshotResult(None, "the launcher has not joined its job yet")
        account = published.account
        if not published.lighthouse:
            return SnapshotResult(None, "", job_of(account))
        try:
            # Only a separately started lighthouse uses the user's keys. The job's own admits read-only
            # guests.
            keys = find(published.lighthouse).keys if published.is_separate else None
            self._target = Target(parse_address(published.lighthouse), ORIGIN, keys)
            snapshot = ask(self._target, account.job_id, TIMEOUT_S)
        except ProcGuardError as error:
            return SnapshotResult(None, str(error), job_of(account))
        jobs = tuple(with_account(job._replace(account=account)) for job in snapshot.jobs)
        return SnapshotResult(snapshot._replace(jobs=jobs), "", None if jobs else job_of(account))
