"""``procguard drain --whole-job`` through the checkpoint directory. See ``admin.stop_requests``.

The command writes a request file that one launcher polls: the holder of the lighthouse's *lease* or, in a job
on one node, the launcher whose *stop token* is in the launch's record. That launcher accepts the request by
deleting the file. The command then follows the record and the lease until the job has exited.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress

import click

from procguard.admin.commands import sender_name
from procguard.admin.directory import TAKEOVER_S, JobExited
from procguard.admin.stop_requests import read_request, request_file
from procguard.cli.job_directory import POLL_S, JobDirectory
from procguard.client.job_key import PERMISSION_HINT
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.report.store import REPORT_DIRECTORY
from procguard.snapshots.directory import CheckpointDirectory
from procguard.wire.lease_record import LEASE_DIRECTORY
from procguard.wire.messages import clipped

ACCEPTED = "The job will save its state and stop"


def request_stop(job: JobDirectory, reason: str, timeout_s: float, *, waits: bool) -> None:
    """Request that the job in a directory saves its state and stops.

    With ``waits``, raise ``JobExited`` at the end. Otherwise return once the job has the request.
    """
    job.await_write(timeout_s)
    if not _recipient(job):
        if job.is_running:
            raise UsageError(
                f"the job in {job.name!r} accepts no stop request, because its nodes meet at a separate "
                "server or it runs an earlier release. Send SIGTERM to each procguard-run instead"
            )
        raise LighthouseUnreachable(job.why_not_running())
    text = clipped(f"{sender_name()}: {reason}" if reason else sender_name())
    try:
        with ExitStack() as cleanup:
            _Request(job, text, cleanup).follow(TAKEOVER_S + timeout_s, waits=waits)
    except OSError as error:
        raise UsageError(
            f"cannot write a stop request to {job.name!r}: {error.strerror or error}. {PERMISSION_HINT}. "
            "Send SIGTERM to its procguard-run instead"
        ) from None


def has_own_token(job: JobDirectory) -> bool:
    """Return whether a job runs that needs no lease. Any lease then remains from a killed launch."""
    return bool(job.record and job.record.facts.stop_token and job.is_unfinished and job.is_running)


def _recipient(job: JobDirectory) -> str:
    """Return the file that the job's launcher polls, or an empty string."""
    token = job.record.facts.stop_token if job.record and job.is_unfinished else ""
    if job.held_lease and not has_own_token(job):
        return request_file(LEASE_DIRECTORY, job.held_lease.holder)
    return request_file(REPORT_DIRECTORY, token) if token else ""


class _Request:
    """A request to the launch that is the newest one now."""

    def __init__(self, job: JobDirectory, text: str, cleanup: ExitStack) -> None:
        self._job = job
        self._text = text
        self._cleanup = cleanup
        self._launch = job.launch
        self._is_accepted = False
        self._active_at = time.monotonic()
        self._staged: object = None
        self._send(_recipient(job))

    def follow(self, timeout_s: float, *, waits: bool) -> None:
        job = self._job
        while waits or not self._is_accepted:
            time.sleep(POLL_S)
            recipient = _recipient(job)
            serial = job.record and job.record.serial
            job.refresh()
            if not self._is_accepted and not read_request(job.storage, self._file):
                self._is_accepted = True
                click.echo(ACCEPTED)
            if self._has_exited():
                raise JobExited(f"the job in {job.name!r} has exited")
            if recipient == self._file == _recipient(job):
                self._launch = job.launch  # it may only now have stored its first record
            elif recipient not in ("", self._file) and job.record and job.record.serial != serial:
                self._send(recipient)  # the record continues, so this is a takeover and not a later launch
            if self._idle_s() > timeout_s:
                raise LighthouseUnreachable(self._explain_timeout(timeout_s))

    def _send(self, file: str) -> None:
        self._file = file
        self._active_at = time.monotonic()
        self._cleanup.callback(self._withdraw, file)
        self._job.storage.put(file, self._text.encode())

    def _withdraw(self, file: str) -> None:
        with suppress(OSError):
            self._job.storage.delete(file)

    def _has_exited(self) -> bool:
        job = self._job
        if job.launch != self._launch and _recipient(job) != self._file:
            if not self._is_accepted:
                raise LighthouseUnreachable(
                    f"the job in {job.name!r} ended without taking the request, and a later launch has "
                    "started. Repeat the command to stop that launch"
                )
            return True
        if self._file.startswith(LEASE_DIRECTORY):
            if job.held_lease:
                return False
            # A host that leaves on its own also releases the lease, and another node then takes over.
            return self._is_accepted or not job.is_unfinished
        # The record ends before the launcher has written its last snapshot. It clears the token after that.
        is_saving = self._is_accepted and job.record is not None and bool(job.record.facts.stop_token)
        return not (job.is_unfinished or is_saving)

    def _idle_s(self) -> float:
        """Return for how long the job has not taken the request or, after that, has not written anything."""
        if self._is_accepted:
            self._active_at = max(self._active_at, self._job.changed_at)
        if self._is_accepted and not self._job.is_unfinished:
            # The record no longer changes, so only the files of the checkpoint in progress show activity.
            staged = CheckpointDirectory(self._job.location).staging_versions()
            if staged != self._staged:
                self._staged = staged
                self._active_at = time.monotonic()
        return time.monotonic() - self._active_at

    def _explain_timeout(self, timeout_s: float) -> str:
        job = self._job
        if self._is_accepted:
            return (
                f"the job in {job.name!r} began to stop, but has written nothing for {timeout_s:g} s. Check "
                "its console, because it may have been killed"
            )
        if job.is_running:
            return (
                f"the job in {job.name!r} did not take the request within {timeout_s:g} s. It may run an "
                "earlier release. Send SIGTERM to each of its procguard-run processes instead"
            )
        return job.why_not_running()
