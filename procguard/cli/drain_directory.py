"""``procguard drain --whole-job`` through the checkpoint directory. See ``admin.stop_requests``.

A running job keeps rewriting a *record* of its launch in the directory. On several nodes, the launcher that
hosts the lighthouse also renews a *lease* there. ``JobDirectory`` reads both. To stop the job:

1. The command writes a request file that is named after one launcher: the lease's holder or, on a single
   node, the launcher whose ``stop_token`` is in the record.
2. That launcher polls the file, and accepts the request by deleting it.
3. The job saves its state, writes its outcome into the record, and releases the lease or clears the token.
4. The command sees that, and raises ``JobExited``.

Another launcher may appear in between. If it has taken over the same launch from a lost node, it gets the
request too. If it belongs to a later launch, it must not, because the user did not ask to stop that one.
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
    job.await_sign_of_life(timeout_s)
    if not _polled_file(job):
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
    # A killed launch also leaves a token and an unfinished record, so require a recent write too.
    return bool(job.record and job.record.facts.stop_token and job.is_unfinished and job.is_running)


def _polled_file(job: JobDirectory) -> str:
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
        self._send(_polled_file(job))

    def follow(self, timeout_s: float, *, waits: bool) -> None:
        """Poll until the job has accepted the request or, with ``waits``, until it has exited."""
        job = self._job
        while waits or not self._is_accepted:
            time.sleep(POLL_S)
            previous_file = _polled_file(job)
            previous_serial = job.record.serial if job.record else None  # increases with each write
            job.refresh()
            if not self._is_accepted and not read_request(job.storage, self._file):
                self._is_accepted = True
                click.echo(ACCEPTED)
            if self._has_exited():
                raise JobExited(f"the job in {job.name!r} has exited")
            is_same_launcher = previous_file == self._file == _polled_file(job)
            if is_same_launcher:
                self._launch = job.launch  # a launcher that was starting may only now have written its record
            else:
                self._resend_after_takeover(previous_file, previous_serial)
            if self._idle_s() > timeout_s:
                raise LighthouseUnreachable(self._explain_timeout(timeout_s))

    def _resend_after_takeover(self, previous_file: str, previous_serial: int | None) -> None:
        """Send the request to a new launcher, once it is known to continue the same launch.

        The request went to A, and a poll shows that B holds the lease. B may have taken over, or may be
        starting a later launch that has no record yet. Only a write to this launch's record *after* B has
        appeared proves a takeover. Both arguments are therefore from the poll before the latest one.
        """
        record = self._job.record
        had_new_launcher = previous_file not in ("", self._file)
        was_written_since = record is not None and record.serial != previous_serial
        if had_new_launcher and was_written_since:
            self._send(previous_file)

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
        has_later_launch = job.launch != self._launch and _polled_file(job) != self._file
        if has_later_launch:
            if not self._is_accepted:
                raise LighthouseUnreachable(
                    f"the job in {job.name!r} ended without taking the request, and a later launch has "
                    "started. Repeat the command to stop that launch"
                )
            return True
        if self._file.startswith(LEASE_DIRECTORY):
            return self._has_job_with_lease_exited()
        return self._has_single_node_exited()

    def _has_job_with_lease_exited(self) -> bool:
        if self._job.held_lease:
            return False
        if self._is_accepted:
            return True  # the holder has stopped as requested
        # The holder has left for a reason of its own. Unless the launch has ended, another node takes over.
        return not self._job.is_unfinished

    def _has_single_node_exited(self) -> bool:
        job = self._job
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
