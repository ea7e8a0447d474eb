"""Decides when to submit each replica's Slurm job, and which nodes to exclude.

This is the I/O-free state machine of the *runner*, the process that submits and polls the jobs. Each replica
has one job at a time. What happens next depends on how that job ends:

- Success: training is complete, and no more jobs are submitted.
- Exit code 2 (usage error) or 93 (do not retry), or cancellation: the replica is never restarted.
- Time limit, graceful stop (exit code 143), preemption or node loss: the replica restarts without counting
  against the restart limit.
- Anything else: the replica restarts with backoff, up to the limit. Nodes that fail repeatedly are excluded.

Nothing is persisted. A restarted runner finds the jobs by name.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from procguard.exit_codes import DO_NOT_RETRY, DONE, FAILED, LOST_PEERS, SIGNAL_BASE, UNFIT_NODE, USAGE
from procguard.process.restart_policy import RestartHistory, RestartPolicy, decide_restart

SUBMIT_RETRY_S = 60.0
"""Retry delay after ``sbatch`` fails, for example because the Slurm controller is unreachable."""
INTERRUPTED_STATES = frozenset({"TIMEOUT", "PREEMPTED", "NODE_FAIL"})
STOPPED = SIGNAL_BASE + 15
"""The exit code of a graceful stop before training is complete, on SIGTERM or near the job's time limit."""
GRACEFUL_STOP_POLICY = RestartPolicy(max_restarts=100, window_s=300.0, delay_s=10.0, delay_max_s=600.0)
"""Throttles a replica that exits with ``STOPPED`` more than once in five minutes.

Only the delays matter. ``max_restarts`` is too high to be reached.
"""
UNKNOWN = "UNKNOWN"
"""The state of a job that Slurm no longer has a record of."""
ENDED = INTERRUPTED_STATES | {
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "OUT_OF_MEMORY",
    "REVOKED",
}


class Options(NamedTuple):
    """The settings of ``procguard slurm run``.

    A node is excluded after ``quarantine_after`` failures within ``policy.window_s``. 0 means never.
    """

    replicas: int
    policy: RestartPolicy
    quarantine_after: int = 3


@dataclass(frozen=True, slots=True)
class Job:
    """A Slurm job. ``exit_code`` is 128 + N if signal N killed it."""

    id: int
    replica: int
    state: str
    exit_code: int = 0
    nodes: tuple[str, ...] = ()

    @property
    def has_ended(self) -> bool:
        """Whether the job is in a final state. This excludes COMPLETING, in which it still holds nodes."""
        return self.state in ENDED or self.state == UNKNOWN


# --- events ---


@dataclass(frozen=True, slots=True)
class Polled:
    """The current state of the replicas' jobs. ``jitter`` is a random number in [0, 1) for the backoff."""

    jobs: Sequence[Job]
    jitter: float = 0.0


@dataclass(frozen=True, slots=True)
class Submitted:
    replica: int
    job: int


@dataclass(frozen=True, slots=True)
class SubmitFailed:
    replica: int
    error: str


@dataclass(frozen=True, slots=True)
class Signaled:
    """The runner received a stop signal, such as SIGTERM."""

    number: int
    cancel_jobs: bool


Event = Polled | Submitted | SubmitFailed | Signaled


# --- effects ---


@dataclass(frozen=True, slots=True)
class Submit:
    """Submit a job that avoids the nodes in ``exclude``. Answered by ``Submitted`` or ``SubmitFailed``."""

    replica: int
    exclude: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Cancel:
    jobs: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Log:
    text: str


@dataclass(frozen=True, slots=True)
class Exit:
    status: int


Effect = Submit | Cancel | Log | Exit


@dataclass(slots=True)
class _Replica:
    index: int
    submit_at: float | None = 0.0
    """When to submit the next job. None if the replica has a job or will not be restarted."""
    job: Job | None = None
    last_ended_job: Job | None = None
    restarts: RestartHistory = field(default_factory=RestartHistory)
    graceful_restarts: RestartHistory = field(default_factory=RestartHistory)


class RunnerCore:
    """Tracks each replica's Slurm job, and turns events into the effects that the runner performs."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._replicas = [_Replica(index) for index in range(options.replicas)]
        self._failures: dict[str, list[float]] = {}
        """Failure times by node."""
        self._quarantined: set[str] = set()
        self._has_polled = self._has_submitted = self._has_finished = False
        self._previous_run_job_ids: frozenset[int] = frozenset()

    @property
    def running_jobs(self) -> dict[int, int]:
        """Maps the ID of each pending or running job to its replica index."""
        return {replica.job.id: replica.index for replica in self._replicas if replica.job}

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event, and return the effects to perform in order."""
        return tuple(self._step(event, now))

    def _step(self, event: Event, now: float) -> Iterator[Effect]:
        match event:
            case Polled():
                yield from self._on_poll(event, now)
            case Submitted():
                self._has_submitted = True
                self._replicas[event.replica].job = Job(event.job, event.replica, "PENDING")
                yield Log(f"Replica {event.replica} was submitted as job {event.job}")
            case SubmitFailed():
                yield Log(f"Replica {event.replica} could not be submitted: {event.error}")
                if self._has_submitted:
                    self._replicas[event.replica].submit_at = now + SUBMIT_RETRY_S
                else:  # the very first sbatch failed, which suggests a bad script or option
                    yield Exit(USAGE)
            case Signaled():
                if event.cancel_jobs and self.running_jobs:
                    yield Cancel(tuple(sorted(self.running_jobs)))
                elif self.running_jobs:
                    yield Log("The jobs are still running. Rerun this command to resume monitoring")
                yield Exit(SIGNAL_BASE + event.number)

    def _on_poll(self, event: Polled, now: float) -> Iterator[Effect]:
        if not self._has_polled:
            self._has_polled = True
            # If no job is active at the start, the listed ones belong to an earlier run with this name.
            if all(job.has_ended for job in event.jobs):
                self._previous_run_job_ids = frozenset(job.id for job in event.jobs)
        newest = {
            job.replica: job
            for job in sorted(event.jobs, key=lambda job: job.id)
            if job.id not in self._previous_run_job_ids
        }
        ended = []
        for replica in self._replicas:
            job = newest.get(replica.index)
            if job is None or (replica.last_ended_job and job.id == replica.last_ended_job.id):
                continue
            if job.has_ended:
                replica.job = None
                replica.last_ended_job = job
                replica.submit_at = None
                ended.append((replica, job))
            else:
                if replica.submit_at is not None:
                    yield Log(f"Replica {replica.index} is already running as job {job.id}")
                replica.job = job
                replica.submit_at = None
                self._has_submitted = True
        # Update all replicas first, because ``_on_job_ended`` needs to know which ones are still running.
        for replica, job in ended:
            yield from self._on_job_ended(replica, job, now, event.jitter)
        yield from self._submit_or_exit(now)

    def _submit_or_exit(self, now: float) -> Iterator[Effect]:
        """Submit the jobs whose ``submit_at`` has passed. Exit if no job is active or scheduled."""
        if self._has_finished:
            for replica in self._replicas:
                replica.submit_at = None
        due = [
            replica
            for replica in self._replicas
            if replica.submit_at is not None and replica.submit_at <= now
        ]
        for replica in due:
            replica.submit_at = None
            yield Submit(replica.index, tuple(sorted(self._quarantined)))
        if not due and all(replica.job is None and replica.submit_at is None for replica in self._replicas):
            yield Exit(self._status)

    # --- a job has ended ---

    def _on_job_ended(self, replica: _Replica, job: Job, now: float, jitter: float) -> Iterator[Effect]:
        label = f"Replica {replica.index} (job {job.id}, on {', '.join(job.nodes) or 'no node'})"
        if job.state == "COMPLETED":
            self._has_finished = True
            yield Log(f"{label} succeeded: training is complete")
        elif job.state == "CANCELLED":
            yield Log(f"{label} was canceled and will not be restarted")
        elif job.exit_code in (USAGE, DO_NOT_RETRY):
            yield Log(f"{label} will not be restarted: exit code {job.exit_code} is not retryable")
        elif job.state in INTERRUPTED_STATES:
            replica.submit_at = now
            yield Log(f"{label} will restart: {job.state}")
        elif job.exit_code == STOPPED:
            replica.graceful_restarts, delay_s = decide_restart(
                replica.graceful_restarts, GRACEFUL_STOP_POLICY, now, jitter
            )
            replica.submit_at = now + (delay_s or 0.0)
            yield Log(f"{label} will restart in {delay_s or 0:.0f} s: it stopped early")
        else:
            yield from self._on_job_failed(replica, job, label, now, jitter)

    def _on_job_failed(
        self, replica: _Replica, job: Job, label: str, now: float, jitter: float
    ) -> Iterator[Effect]:
        yield from self._count_node_failure(job, now)
        policy = self._options.policy
        replica.restarts, delay_s = decide_restart(replica.restarts, policy, now, jitter)
        how = f"{job.state}, exit code {job.exit_code}"
        if delay_s is None:
            yield Log(f"{label} will not be restarted: {how}; it {policy.limit_text}")
        else:
            replica.submit_at = now + delay_s
            yield Log(f"{label} will restart in {delay_s:.0f} s: {how}")

    def _count_node_failure(self, job: Job, now: float) -> Iterator[Effect]:
        """Count a job's failure against its nodes, but only if another replica is running.

        If all replicas fail, the nodes are unlikely to be the cause.
        """
        threshold = self._options.quarantine_after
        others_run = any(replica.job and replica.job.state == "RUNNING" for replica in self._replicas)
        # A job that has only lost its peers says nothing about its own nodes.
        if not threshold or not others_run or job.exit_code == LOST_PEERS:
            return
        # A failed node check excludes the node immediately, but the exit code does not name one of several.
        is_unfit = job.exit_code == UNFIT_NODE and len(job.nodes) == 1
        for node in job.nodes:
            recent = [at for at in self._failures.get(node, []) if at > now - self._options.policy.window_s]
            self._failures[node] = [*recent, now]
            if node not in self._quarantined and (is_unfit or len(recent) + 1 >= threshold):
                self._quarantined.add(node)
                yield Log(f"Node {node} is excluded after {len(recent) + 1} failures")

    # --- exit status ---

    @property
    def _status(self) -> int:
        if self._has_finished:
            return DONE
        codes = {replica.last_ended_job.exit_code for replica in self._replicas if replica.last_ended_job}
        return max(codes) if codes and codes <= {USAGE, DO_NOT_RETRY} else FAILED
