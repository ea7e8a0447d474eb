"""Tracks the exits of a group's workers, and turns them into a ``RunResult`` and the final error report.

The earliest failure is the root cause, unless the job-wide ``Diagnosis`` blames another rank. Failures are
ordered by when each worker wrote its error file, or by exit time if it wrote none. Exit order alone is
unreliable, because the worker that raised first may exit last.

``GroupLoop`` applies the diagnosis: it sets ``is_secondary`` on the failures of the ranks that are not
blamed.
"""

from __future__ import annotations

import signal
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from math import inf
from pathlib import Path
from textwrap import indent

from procguard.agent.spec import Diagnosis, ProcessFailure, RunResult, Worker, WorkerGroup, WorkerState
from procguard.agent.workers.environment import assign_ranks
from procguard.agent.workers.error_files import read_error
from procguard.agent.workers.logs import WorkerFiles
from procguard.client.rendezvous.rounds import Round
from procguard.exit_codes import DO_NOT_RETRY, FAILED, SIGNAL_BASE, UNFIT_NODE
from procguard.process.exits import FAILURES, Exit, ExitKind
from procguard.system.signals import signal_number

STACKS_FILE = "stacks.txt"
_EXIT_CODE_HINTS = {
    DO_NOT_RETRY: " (not retryable)",
    UNFIT_NODE: " (cannot run on this node)",
}
_ENDED_BY_AGENT = "raised an exception and was terminated by the agent while exiting"
LISTED_FAILURES_MAX = 8
SEPARATOR = "=" * 80


@dataclass
class _ExitRecord:
    hang_reason: str = ""
    """Empty unless the worker timed out."""
    timer_expired: bool = False
    """Whether a timer that the worker set with torch's ``FileTimerClient`` has expired."""
    exit: Exit | None = None
    at: float = inf


class RoundState:
    """The state of the current round's workers. ``round.number`` is 0 before the first round."""

    def __init__(self, group: WorkerGroup) -> None:
        self.group = group
        self.hostname = socket.gethostname()
        self.round = Round(0, 0, 0, (), "", 0)
        self.was_spare = False
        """Whether the job has run without this node since the node last started its workers."""
        self.is_edited = False
        """Whether the code or the command was edited since the job last trained."""
        self.files: Sequence[WorkerFiles] = ()
        self._exits: list[_ExitRecord] = []
        self._stop_began_at = inf

    def begin(self, round_: Round, files: Sequence[WorkerFiles]) -> None:
        self.round = round_
        self.files = files
        group = self.group
        group.workers = assign_ranks(round_, group.spec.local_world_size)
        group.group_rank = round_.group_rank
        group.group_world_size = len(round_.nodes)
        group.master_addr = round_.master_addr
        group.master_port = round_.master_port
        self._exits = [_ExitRecord() for _ in files]
        self._stop_began_at = inf

    def record_exit(self, local_rank: int, exit_: Exit, at: float) -> None:
        end = self._exits[local_rank]
        end.exit = exit_
        end.at = min(end.at, at)

    def mark_hung(self, local_rank: int, why: str, *, timer_expired: bool) -> None:
        """Record that a worker timed out, so that it is reported as failed when the agent terminates it."""
        end = self._exits[local_rank]
        end.hang_reason = end.hang_reason or why
        end.timer_expired = timer_expired
        end.at = time.time()

    def save_stacks(self, local_rank: int, text: str) -> Path | None:
        """Save ``text`` as the worker's stack dump. An empty ``text`` leaves any earlier dump in place.

        Return the path of the dump file, or None if no such file exists.
        """
        path = self.files[local_rank].error_file
        if path is None:
            return None
        path = path.with_name(STACKS_FILE)
        with suppress(OSError):
            if text:
                path.write_text(text, encoding="utf-8")
            return path if path.exists() else None
        return None

    def saved_stacks(self, local_rank: int) -> Path | None:
        """Return the path of the worker's stack dump, if there is one."""
        return self.save_stacks(local_rank, "")

    def record_stop_time(self, at: float) -> None:
        """Record the Unix time at which the agent began to terminate the workers."""
        self._stop_began_at = min(self._stop_began_at, at)

    def is_writer(self) -> bool:
        """Return whether this node stores the report, because it has seen the most of the launch."""
        round_ = self.round
        return round_.number > 0 and round_.group_rank == round_.senior_rank and not self.was_spare

    @property
    def pids(self) -> dict[int, int]:
        """The PIDs of the running workers, by local rank."""
        started = zip(self.group.workers, self._exits, strict=False)
        return {worker.local_rank: worker.id for worker, end in started if worker.id and not end.exit}

    @property
    def finished(self) -> frozenset[int]:
        """The local ranks that have succeeded."""
        ended = ((rank, end.exit) for rank, end in enumerate(self._exits))
        return frozenset(rank for rank, exit_ in ended if exit_ and exit_.kind is ExitKind.CLEAN)

    def result(self, state: WorkerState) -> RunResult:
        if state is WorkerState.SUCCEEDED:
            return RunResult(
                state, {worker.global_rank: None for worker in self.group.workers[: len(self._exits)]}
            )
        return RunResult(state, failures={failure.rank: failure for failure in self.failures().values()})

    def failures(self) -> dict[int, ProcessFailure]:
        """The failures so far, by local rank."""
        found = map(self._failure, self.group.workers[: len(self._exits)])
        return {failure.local_rank: failure for failure in found if failure}

    @property
    def hung_ranks(self) -> set[int]:
        """The local ranks that timed out."""
        return {rank for rank, end in enumerate(self._exits) if end.hang_reason}

    def _failure(self, worker: Worker) -> ProcessFailure | None:
        """Return a worker's failure, or None if it has not failed.

        A healthy worker that the agent terminates has not failed. A worker that wrote an error file before
        the agent began terminating it has failed, and may be the root cause.
        """
        end = self._exits[worker.local_rank]
        files = self.files[worker.local_rank]
        error = read_error(files.error_file) if files.error_file else None
        if end.exit is None:
            return None
        # ``OPERATOR`` is an exit that was requested, here by the agent.
        by_agent = end.exit.kind is ExitKind.OPERATOR and not end.hang_reason
        if by_agent and (error is None or error.written_at > self._stop_began_at):
            return None
        if not by_agent and not end.hang_reason and end.exit.kind not in FAILURES:
            return None
        meaning = _EXIT_CODE_HINTS.get(end.exit.code or 0, "")
        return ProcessFailure(
            local_rank=worker.local_rank,
            pid=worker.id or -1,
            exitcode=exit_code_of(end.exit),
            error_file=str(files.error_file) if error else "",
            message=error.message if error else "",
            timestamp=min(error.written_at, end.at) if error else end.at,
            rank=worker.global_rank,
            text=_ENDED_BY_AGENT if by_agent else end.hang_reason or f"{end.exit.text}{meaning}",
            traceback=error.traceback if error else "",
            stderr_file=str(files.stderr) if _is_nonempty(files.stderr) else "",
            hostname=self.hostname,
            # After an expired timer, the worker gets the signal that it has chosen, so its exit code counts.
            ended_by_agent=by_agent or bool(end.hang_reason and not end.timer_expired),
            error_file_data=error.content if error else {},
        )


def _is_nonempty(path: Path | None) -> bool:
    try:
        return path is not None and path.is_file() and path.stat().st_size > 0
    except OSError:
        return False


def exit_code_of(exit_: Exit) -> int:
    """Return the exit code as ``subprocess`` does: negative for a signal."""
    if exit_.signal is not None:
        return -signal_number(exit_.signal.removeprefix("signal "), "signal")
    return FAILED if exit_.code is None else exit_.code


def root_cause(failures: Sequence[ProcessFailure]) -> ProcessFailure:
    """Return the earliest failure, preferring those that were not caused by another rank."""
    return min(failures, key=lambda failure: (failure.is_secondary, failure.timestamp))


def launcher_exit_code(failure: ProcessFailure, others: Sequence[ProcessFailure] = ()) -> int:
    """Return the exit code with which the launcher reports ``failure`` to the shell."""
    if failure.ended_by_agent and failure.message:  # a rank with the same error may have exited faster
        same = (other for other in others if other.message == failure.message and not other.ended_by_agent)
        failure = next(same, failure)
    if failure.ended_by_agent or failure.exitcode == 0:
        return FAILED
    return failure.exitcode if failure.exitcode > 0 else SIGNAL_BASE - failure.exitcode


def report(
    name: str,
    failures: Sequence[ProcessFailure],
    terminated_ranks: Sequence[int],
    restarts: int,
    job_status: str = "",
    diagnosis: Diagnosis | None = None,
) -> str:
    """Format the report that explains why the script or function ``name`` failed.

    ``failures`` covers only this node, while ``job_status`` is the failure reason of the whole job.
    """
    after = f" after {restarts} restart{'s' if restarts > 1 else ''}" if restarts else ""
    lines = [*_report_lines(f"{name} FAILED{after}.", failures, diagnosis or Diagnosis())]
    if terminated_ranks:
        lines += ["", f"Terminated by the agent: rank {', '.join(map(str, sorted(terminated_ranks)))}"]
    if job_status:
        lines += ["", f"Job status: {job_status}"]
    return "\n".join([SEPARATOR, *lines, SEPARATOR])


def _report_lines(title: str, failures: Sequence[ProcessFailure], diagnosis: Diagnosis) -> Iterator[str]:
    ordered = sorted(failures, key=lambda failure: (failure.is_secondary, failure.timestamp))
    has_culprit = bool(diagnosis.culprits)
    if ordered and (not diagnosis.summary or (has_culprit and not ordered[0].is_secondary)):
        first, *ordered = ordered
        yield f"{title} First observed failure on rank {first.rank}:"
        yield ""
        yield from _failure_details(first, diagnosis)
        heading = "Later failures, possibly caused by the first:"
    else:
        yield f"{title} {'Root cause' if has_culprit else 'No rank can be blamed'}: {diagnosis.summary}"
        yield from ["", indent(diagnosis.details, "  ")] if diagnosis.details else []
        heading = "Affected ranks on this node:"
    if ordered:
        yield ""
        yield heading
        for failure in ordered[:LISTED_FAILURES_MAX]:
            message = f": {failure.message.splitlines()[0]}" if failure.message else ""
            yield f"  rank {failure.rank} on {failure.hostname}, {_time(failure)}: {failure.text}{message}"
        if len(ordered) > LISTED_FAILURES_MAX:
            yield f"  and {len(ordered) - LISTED_FAILURES_MAX} more"


def _failure_details(failure: ProcessFailure, diagnosis: Diagnosis) -> Iterator[str]:
    yield f"  reason:     {failure.text}"
    if diagnosis.summary:
        yield f"  root cause: {diagnosis.summary}"
    yield f"  host:       {failure.hostname} (local rank {failure.local_rank}, pid {failure.pid})"
    yield f"  time:       {_time(failure)}"
    if failure.error_file:
        yield f"  error file: {failure.error_file}"
    if failure.stderr_file:
        yield f"  stderr:     {failure.stderr_file}"
    if (failure.traceback or failure.message) and (diagnosis.is_failure or not diagnosis.summary):
        yield ""
        yield from (f"  {line}" for line in (failure.traceback or failure.message).rstrip().splitlines())
    elif failure.exitcode == -signal.SIGKILL and not failure.ended_by_agent:
        yield "  cause:      SIGKILL leaves no traceback. It usually comes from the out-of-memory killer"
        yield "              (check `dmesg` on that host) or from `kill -9`"
    elif diagnosis.details:
        yield ""
        yield indent(diagnosis.details, "  ")
    elif not failure.stderr_file:
        yield "  traceback:  none was recorded; see the output above"


def _time(failure: ProcessFailure) -> str:
    return datetime.fromtimestamp(failure.timestamp).isoformat(" ", "milliseconds")
