"""``procguard status --checkpoint-dir``: prints the launcher's record of the newest launch.

It needs only the directory. If the job's lighthouse responds too, its view of the members follows.

A ``Snapshot`` is the lighthouse's status here, not a copy of the training state.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from math import inf

import click
import msgspec

from procguard.admin.directory import ORIGIN
from procguard.admin.query import as_json, ask, find, parsed, timeout_of
from procguard.cli import lighthouse_status
from procguard.cli.job_directory import JobDirectory
from procguard.cli.launch_status import LaunchStatus, status_lines, status_of
from procguard.env import parse_name
from procguard.errors import CheckpointError, LighthouseError, LighthouseUnreachable, UsageError
from procguard.report.facts import Saved
from procguard.snapshots.directory import CheckpointDirectory
from procguard.wire.snapshot_messages import Snapshot

RETRY_S = 30.0
"""With ``--watch``, the pause before an unreachable lighthouse may delay a refresh again."""


def show_job(
    directory: str, job: str, keys: str | None, timeout: str, *, watch: bool, json_wanted: bool
) -> None:
    """Print the status of the job in ``directory``, once or continuously.

    The arguments are unparsed. Without ``watch``, it fails after printing if the job is not running.
    """
    job_id = parsed("--job", parse_name, job) if job else ""
    view = _View(JobDirectory(directory), job_id, keys, timeout_of(timeout))

    def render() -> str:
        return (
            json.dumps(view.as_json(), indent=None if watch else 2)
            if json_wanted
            else view.as_text(fits=watch)
        )

    def refreshed() -> str:
        try:
            view.refresh()
        except UsageError as error:  # the storage may recover
            raise LighthouseUnreachable(str(error)) from None
        return render()

    if watch:
        with suppress(KeyboardInterrupt):
            lighthouse_status.keep_printing(refreshed, redraw=not json_wanted)
        return
    view.refresh()
    click.echo(render())
    if not view.is_running:
        raise LighthouseUnreachable(view.job.why_not_running())


class _View:
    """The latest status of a job, from its directory and its lighthouse."""

    def __init__(self, job: JobDirectory, job_id: str, keys: str | None, timeout_s: float) -> None:
        self.job = job
        self._job_id = job_id
        self._keys = keys
        self._timeout_s = timeout_s
        self.is_running = False
        self._snapshot: Snapshot | None = None
        self._failed: tuple[object, float] = None, -inf
        self._decide_by = time.monotonic() + timeout_s
        """Until then, ``refresh`` may wait for a write that shows whether the job is running."""

    def refresh(self) -> None:
        job = self.job
        job.refresh()
        self._snapshot = self._ask_lighthouse()
        if self._snapshot is None:
            job.await_sign_of_life(self._decide_by - time.monotonic())
        self.is_running = self._snapshot is not None or job.is_running
        if self.is_running:
            job.await_fresh_record(self._decide_by - time.monotonic())
        if job.record is None and not self.is_running:
            raise LighthouseUnreachable(job.why_not_running())

    def as_json(self) -> dict[str, object]:
        return {**(as_json(self._snapshot) or {}), "launch": msgspec.to_builtins(self._status())}

    def as_text(self, *, fits: bool) -> str:
        lines = status_lines(self._status(), time.time())
        if self._snapshot is not None and (address := self.job.lighthouse):
            size = lighthouse_status.size_below([*lines, ""]) if fits else None
            lines += [
                "",
                lighthouse_status.as_text(self._snapshot, address, self._job_id, size, has_progress=False),
            ]
        return "\n".join(lines)

    def _status(self) -> LaunchStatus:
        status = status_of(
            self.job.record, self._newest_checkpoint(), is_running=self.is_running, is_stale=self.job.is_stale
        )
        status.is_disk_full = self.job.is_on_full_disk and status.state in ("stale", "waiting")
        return status

    def _newest_checkpoint(self) -> Saved | None:
        """Return the newest readable checkpoint in the directory.

        A record from an earlier release has none, and that of a killed job may lack the last one.
        """
        directory = CheckpointDirectory(self.job.location)
        with suppress(OSError):
            for step in directory.steps():
                with suppress(CheckpointError, UsageError):
                    return Saved(step, directory.published_at(step), directory.number_of(step))
        return None

    def _ask_lighthouse(self) -> Snapshot | None:
        job = self.job
        (failed_address, failed_at) = self._failed
        address = job.lighthouse
        if address is None or (address == failed_address and time.monotonic() < failed_at + RETRY_S):
            return None
        try:
            snapshot = ask(
                find(str(address), self._keys)._replace(origin=ORIGIN), self._job_id, self._timeout_s
            )
        except LighthouseError:
            self._failed = address, time.monotonic()
            job.refresh()
            return None
        if job.record and job.is_unfinished and not job.is_running and job.lease:
            is_newer = time.time() - snapshot.uptime_s > job.record.updated_at
            if is_newer and snapshot.epoch != job.lease.epoch:
                return None  # the job was killed, and another one has its port now
        return snapshot
