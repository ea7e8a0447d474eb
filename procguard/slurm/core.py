"""The runner's decisions: which replica gets a job, when, and on which nodes it must not run.

A replica has one job at a time. What becomes of it when that has ended:

- ended well: the training is over, and no replica is started any more;
- exit code 2 or 93: it would fail again, so it is never started again;
- cancelled: somebody wants it so;
- out of time, stopped early (exit code 143), preempted, its node lost: it is started again, and that is
  nobody's failure;
- anything else is a failure: it is started again, later each time, as often as the policy allows. The nodes
  on which replicas fail again and again get no more of them.

Pure: what Slurm shows comes in, what is to be done goes out. Nothing has to be remembered for the next
runner: it finds the jobs by their names.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from procguard.exit_codes import DO_NOT_RETRY, DONE, FAILED, LOST_PEERS, SIGNAL_BASE, UNFIT_NODE, USAGE
from procguard.process.restart_policy import RestartHistory, RestartPolicy, decide_restart

SUBMIT_AGAIN_S = 60.0
"""After ``sbatch`` was refused, say because Slurm's controller is away."""
NO_FAILURE = frozenset({"TIMEOUT", "PREEMPTED", "NODE_FAIL"})
STOPPED = SIGNAL_BASE + 15
"""A replica that was told to end, or has stopped before its time is over, and has more to do."""
STOPS = RestartPolicy(max_restarts=100, window_s=300.0, delay_s=10.0, delay_max_s=600.0)
"""At once for who has run for five minutes, and later each time for a script that only ever stops.
``max_restarts`` is never reached."""
UNKNOWN = "UNKNOWN"
"""Of a job that Slurm has forgotten."""
ENDED = NO_FAILURE | {"BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "OUT_OF_MEMORY", "REVOKED"}


class Options(NamedTuple):
    """``quarantine_after``: failures on a node within the policy's window; 0: never."""

    replicas: int
    policy: RestartPolicy
    quarantine_after: int = 3


@dataclass(frozen=True, slots=True)
class Job:
    """One of Slurm's jobs. ``exit_code``: 128 + N where signal N has ended it."""

    id: int
    replica: int
    state: str
    exit_code: int = 0
    nodes: tuple[str, ...] = ()

    @property
    def has_ended(self) -> bool:
        """For good: one that is COMPLETING may still hold its nodes."""
        return self.state in ENDED or self.state == UNKNOWN


# --- what happens ---


@dataclass(frozen=True, slots=True)
class Seen:
    """All jobs of this name that Slurm knows, and those that it has forgotten since we saw them.

    ``chance``: from 0 to below 1, at random.
    """

    jobs: Sequence[Job]
    chance: float = 0.0


@dataclass(frozen=True, slots=True)
class Submitted:
    """The answer to ``Submit``."""

    replica: int
    job: int


@dataclass(frozen=True, slots=True)
class Refused:
    """The other answer to ``Submit``."""

    replica: int
    why: str


@dataclass(frozen=True, slots=True)
class Signalled:
    """The runner was told to end. ``cancels``: its jobs end with it."""

    number: int
    cancels: bool


Event = Seen | Submitted | Refused | Signalled


# --- what is to be done ---


@dataclass(frozen=True, slots=True)
class Submit:
    """Give this replica a job; answer ``Submitted`` or ``Refused``."""

    replica: int
    exclude: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Cancel:
    """End these jobs."""

    jobs: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Say:
    """A line for the log."""

    text: str


@dataclass(frozen=True, slots=True)
class End:
    """The runner ends, with this exit status."""

    status: int


Effect = Submit | Cancel | Say | End


@dataclass(slots=True)
class _Replica:
    index: int
    due: float | None = 0.0
    """When it gets a job; None: it has one, or will never have."""
    job: Job | None = None
    last: Job | None = None
    """The one that has ended last."""
    restarts: RestartHistory = field(default_factory=RestartHistory)
    stops: RestartHistory = field(default_factory=RestartHistory)
    """Those that are no failures."""


class RunnerCore:
    """One run's."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._replicas = [_Replica(index) for index in range(options.replicas)]
        self._failures: dict[str, list[float]] = {}
        """When replicas have failed, by node."""
        self._quarantined: set[str] = set()
        self._has_looked = self._has_submitted = self._has_finished = False
        self._old: frozenset[int] = frozenset()
        """Jobs of an earlier run of this name."""

    @property
    def running_jobs(self) -> dict[int, int]:
        """Those that should be there, with their replicas."""
        return {replica.job.id: replica.index for replica in self._replicas if replica.job}

    def step(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Take in what has happened; the effects are to be performed in their order."""
        return tuple(self._step(event, now))

    def _step(self, event: Event, now: float) -> Iterator[Effect]:
        match event:
            case Seen():
                yield from self._seen(event, now)
            case Submitted():
                self._has_submitted = True
                self._replicas[event.replica].job = Job(event.job, event.replica, "PENDING")
                yield Say(f"Replica {event.replica} was submitted as job {event.job}")
            case Refused():
                yield Say(f"Replica {event.replica} could not be submitted: {event.why}")
                if self._has_submitted:
                    self._replicas[event.replica].due = now + SUBMIT_AGAIN_S
                else:  # the first one: the script or an option is wrong
                    yield End(USAGE)
            case Signalled():
                if event.cancels and self.running_jobs:
                    yield Cancel(tuple(sorted(self.running_jobs)))
                elif self.running_jobs:
                    yield Say("The jobs are still running. Rerun this command to resume monitoring")
                yield End(SIGNAL_BASE + event.number)

    def _seen(self, event: Seen, now: float) -> Iterator[Effect]:
        if not self._has_looked:
            self._has_looked = True
            if all(job.has_ended for job in event.jobs):
                self._old = frozenset(job.id for job in event.jobs)
        newest = {
            job.replica: job for job in sorted(event.jobs, key=lambda job: job.id) if job.id not in self._old
        }
        ended = []
        for replica in self._replicas:
            job = newest.get(replica.index)
            if job is None or (replica.last and job.id == replica.last.id):
                continue
            if job.has_ended:
                replica.job, replica.last, replica.due = None, job, None
                ended.append((replica, job))
            else:
                if replica.due is not None:
                    yield Say(f"Replica {replica.index} is already running as job {job.id}")
                replica.job, replica.due, self._has_submitted = job, None, True
        for replica, job in ended:  # once it is known who runs
            yield from self._ended(replica, job, now, event.chance)
        yield from self._start(now)

    def _start(self, now: float) -> Iterator[Effect]:
        """Those that are due; or end, where none ever will be."""
        if self._has_finished:
            for replica in self._replicas:
                replica.due = None
        due = [replica for replica in self._replicas if replica.due is not None and replica.due <= now]
        for replica in due:
            replica.due = None
            yield Submit(replica.index, tuple(sorted(self._quarantined)))
        if not due and all(replica.job is None and replica.due is None for replica in self._replicas):
            yield End(self._status)

    # --- a job has ended ---

    def _ended(self, replica: _Replica, job: Job, now: float, chance: float) -> Iterator[Effect]:
        what = f"Replica {replica.index} (job {job.id}, on {', '.join(job.nodes) or 'no node'})"
        if job.state == "COMPLETED":
            self._has_finished = True
            yield Say(f"{what} succeeded: training is complete")
        elif job.state == "CANCELLED":
            yield Say(f"{what} was canceled and will not be restarted")
        elif job.exit_code in (USAGE, DO_NOT_RETRY):
            yield Say(f"{what} will not be restarted: exit code {job.exit_code} is not retryable")
        elif job.state in NO_FAILURE:
            replica.due = now
            yield Say(f"{what} will restart: {job.state}")
        elif job.exit_code == STOPPED:
            replica.stops, delay_s = decide_restart(replica.stops, STOPS, now, chance)
            replica.due = now + (delay_s or 0.0)
            yield Say(f"{what} will restart in {delay_s or 0:.0f} s: it stopped early")
        else:
            yield from self._failed(replica, job, what, now, chance)

    def _failed(self, replica: _Replica, job: Job, what: str, now: float, chance: float) -> Iterator[Effect]:
        yield from self._blame(job, now)
        policy = self._options.policy
        replica.restarts, delay_s = decide_restart(replica.restarts, policy, now, chance)
        how = f"{job.state}, exit code {job.exit_code}"
        if delay_s is None:
            yield Say(f"{what} will not be restarted: {how}; it {policy.limit_text}")
        else:
            replica.due = now + delay_s
            yield Say(f"{what} will restart in {delay_s:.0f} s: {how}")

    def _blame(self, job: Job, now: float) -> Iterator[Effect]:
        """Nodes are to blame only where others run: what fails everywhere has another cause."""
        most = self._options.quarantine_after
        others_run = any(one.job and one.job.state == "RUNNING" for one in self._replicas)
        if not most or not others_run or job.exit_code == LOST_PEERS:
            return
        is_unfit = job.exit_code == UNFIT_NODE and len(job.nodes) == 1
        for node in job.nodes:
            lately = [at for at in self._failures.get(node, []) if at > now - self._options.policy.window_s]
            self._failures[node] = [*lately, now]
            if node not in self._quarantined and (is_unfit or len(lately) + 1 >= most):
                self._quarantined.add(node)
                yield Say(f"Node {node} is excluded after {len(lately) + 1} failures")

    # --- the end ---

    @property
    def _status(self) -> int:
        if self._has_finished:
            return DONE
        codes = {replica.last.exit_code for replica in self._replicas if replica.last}
        return max(codes) if codes and codes <= {USAGE, DO_NOT_RETRY} else FAILED
