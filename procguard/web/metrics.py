"""Exports the status of the guard (process supervisor) and lighthouse (quorum server) to Prometheus.

A *snapshot* of either server is its status. A job's *account* is its launcher's summary, which adds what the
lighthouse does not see.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from procguard.guard.control.snapshot import GuardSnapshot, GuardState, WorkerSnapshot
from procguard.process.exits import WorkerState
from procguard.wire.outcome_messages import JobOutcome
from procguard.wire.snapshot_messages import HealthState, JobView, MemberState, Snapshot


def render_metrics(
    guard: GuardSnapshot | None,
    lighthouse: Snapshot | None,
    *,
    has_lighthouse: bool,
    job: JobView | None = None,
) -> bytes:
    """Return the metrics in the Prometheus text format.

    Args:
        guard: The guard's status, or None if this server has no guard.
        lighthouse: The lighthouse's status, or None if it is unreachable or not configured.
        has_lighthouse: Whether a lighthouse is configured.
        job: A launcher's job that the lighthouse does not show. ``lighthouse`` then has no jobs.
    """
    registry = CollectorRegistry()
    metrics = [*_guard_metrics(guard), *_lighthouse_metrics(lighthouse, has_lighthouse)]
    if job is not None:
        metrics += _job_metrics((job,))
    elif lighthouse is not None:
        metrics += _job_metrics(lighthouse.jobs)
    registry.register(_Metrics(metrics))
    return generate_latest(registry)


class _Metrics:
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics


def _gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"procguard_{name}", text, labels=labels)


def _counter(name: str, text: str, *labels: str) -> CounterMetricFamily:
    return CounterMetricFamily(f"procguard_{name}", text, labels=labels)


def _single(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"procguard_{name}", text, value)


def _from_fields(
    views: Mapping[str, object], **metrics: GaugeMetricFamily | CounterMetricFamily
) -> Iterator[Metric]:
    """Fill each metric from the field that its keyword names. ``views`` holds each job's view, or None."""
    for field, metric in metrics.items():
        for job_id, view in views.items():
            if view is not None and (value := getattr(view, field)) is not None:
                metric.add_metric([job_id], value)
        yield metric


def _guard_metrics(snapshot: GuardSnapshot | None) -> Iterator[Metric]:
    if snapshot is None:
        return
    guard = snapshot.guard
    workers = snapshot.workers
    yield _single("guard_start_time_seconds", "Guard start time in Unix seconds.", guard.started_at)
    state = _gauge("guard_state", "1 for the current state of the guard.", "state")
    for candidate in GuardState:
        state.add_metric([candidate.value], float(candidate == guard.state))
    yield state
    yield _single(
        "guard_warnings", "Number of active guard warnings, such as a full disk.", len(guard.warnings)
    )
    by_state = _gauge("workers", "Workers by state.", "state")
    counts = Counter(WorkerState(worker.state) for worker in workers)
    for kind in WorkerState:
        by_state.add_metric([kind.value], counts[kind])
    yield by_state
    yield from _worker_metrics(workers)


def _worker_metrics(workers: tuple[WorkerSnapshot, ...]) -> Iterator[Metric]:
    up = _gauge("worker_up", "1 if the worker process is running.", "worker_id")
    restarts = _gauge("worker_recent_restarts", "Restarts that count toward max_restarts.", "worker_id")
    started = _gauge("worker_start_time_seconds", "Worker process start time in Unix seconds.", "worker_id")
    cpu = _gauge("worker_cpu_usage_ratio", "Worker CPU usage, where 1 is one core.", "worker_id")
    memory = _gauge("worker_resident_memory_bytes", "Worker resident memory in bytes.", "worker_id")
    for worker in workers:
        labels = [worker.worker_id]
        up.add_metric(labels, float(worker.pid is not None))
        restarts.add_metric(labels, worker.restarts)
        if worker.started_at is not None and worker.pid is not None:
            started.add_metric(labels, worker.started_at)
        if worker.cpu_percent is not None:
            cpu.add_metric(labels, worker.cpu_percent / 100)
        if worker.rss_bytes is not None:
            memory.add_metric(labels, worker.rss_bytes)
    yield from (up, restarts, started, cpu, memory)


def _lighthouse_metrics(snapshot: Snapshot | None, has_lighthouse: bool) -> Iterator[Metric]:
    if not has_lighthouse:
        return
    yield _single("lighthouse_up", "1 if the lighthouse is reachable.", float(snapshot is not None))
    if snapshot is None:
        return
    yield _single("lighthouse_uptime_seconds", "Seconds since the lighthouse started.", snapshot.uptime_s)
    members = _gauge("lighthouse_members", "Replicas by state.", "job_id", "state")
    size = _gauge(
        "lighthouse_quorum_members", "Replicas in the last quorum, or 0 if none has formed.", "job_id"
    )
    age = _gauge("lighthouse_quorum_age_seconds", "Time since the last quorum formed.", "job_id")
    notices = _counter("lighthouse_notices", "Failure and departure notifications sent.", "job_id")
    for job in snapshot.jobs:
        states = Counter(member.state for member in job.members)
        for state in MemberState:
            members.add_metric([job.job_id, state.name.lower()], states[state])
        size.add_metric([job.job_id], len(job.quorum.replica_ids) if job.quorum else 0)
        if job.quorum:
            age.add_metric([job.job_id], job.quorum.age_s)
        notices.add_metric([job.job_id], job.seq)
    yield from (members, size, age, notices)
    yield from _replica_metrics(snapshot.jobs)


def _job_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    yield from _cost_metrics(jobs)
    yield from _health_metrics(jobs)
    yield from _outcome_metrics(jobs)
    yield from _checkpoint_metrics(jobs)
    yield from _account_metrics(jobs)


def _account_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    accounts = {job.job_id: job.account for job in jobs if job.account}
    failures = _counter("job_host_failures", "Failures by the host at fault.", "job_id", "host")
    nodes = _gauge("job_nodes", "Nodes that have a rank.", "job_id")
    spares = _gauge("job_spares", "Nodes that wait as spares.", "job_id")
    for job_id, account in accounts.items():
        nodes.add_metric([job_id], len(account.nodes))
        spares.add_metric([job_id], len(account.spares))
        for host, count in dict(account.host_failures).items():
            failures.add_metric([job_id, host], count)
    yield from (failures, nodes, spares)
    yield from _from_fields(
        accounts, steps_at_risk=_gauge("job_steps_at_risk", "Steps since the newest checkpoint.", "job_id")
    )


def _cost_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    return _from_fields(
        {job.job_id: job.cost for job in jobs},
        failures=_counter("job_failures", "Failures of workers, nodes or replicas.", "job_id"),
        departures=_counter("job_departures", "Nodes or replicas that left.", "job_id"),
        steps_lost=_counter("job_lost_steps", "Steps that were discarded.", "job_id"),
        seconds_settled=_counter(
            "job_lost_seconds", "Seconds of training lost to failures and departures.", "job_id"
        ),
        training_ratio=_gauge("job_training_time_ratio", "Effective training time ratio.", "job_id"),
    )


def _health_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    states = _gauge("job_health", "1 for the current health state of the job.", "job_id", "state")
    views = {job.job_id: job.health for job in jobs if job.health is not None}
    for job_id, health in views.items():
        for state in HealthState:
            states.add_metric([job_id, state.name.lower()], float(state is health.state))
    yield states
    yield from _from_fields(
        views,
        step=_gauge("job_step", "Number of committed steps.", "job_id"),
        commit_age_s=_gauge("job_last_commit_age_seconds", "Time since the last commit.", "job_id"),
        step_s=_gauge("job_step_seconds", "Typical time per step.", "job_id"),
        expected_replicas=_gauge("job_expected_replicas", "Replicas of the full job.", "job_id"),
        goodput=_gauge("job_goodput_ratio", "Productive share of the full job's replica time.", "job_id"),
        failed_steps=_counter("job_failed_steps", "Attempted steps that did not commit.", "job_id"),
        quarantines=_counter("job_quarantines", "Times that a replica was quarantined.", "job_id"),
    )


def _outcome_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    outcomes = _gauge("job_outcome", "1 for the outcome of the job's latest launch.", "job_id", "outcome")
    lost = _counter("job_rolled_back_steps", "Committed steps that the job had to repeat.", "job_id")
    for job in jobs:
        if job.outcome is not None:
            lost.add_metric([job.job_id], job.outcome.lost_steps)
            for outcome in JobOutcome:
                outcomes.add_metric([job.job_id, outcome.name.lower()], float(outcome is job.outcome.outcome))
    yield from (outcomes, lost)


def _checkpoint_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    return _from_fields(
        {job.job_id: job.saved for job in jobs},
        snapshot_age_s=_gauge("job_snapshot_age_seconds", "Age of the newest snapshot.", "job_id"),
        mirror_age_s=_gauge("job_mirror_age_seconds", "Age of the newest mirrored snapshot.", "job_id"),
        checkpoint_age_s=_gauge("job_checkpoint_age_seconds", "Age of the newest checkpoint.", "job_id"),
        checkpoint_step=_gauge("job_checkpoint_step", "Step of the newest checkpoint.", "job_id"),
        is_failing=_gauge("job_checkpoint_failing", "1 if the last write failed or is stalled.", "job_id"),
    )


def _replica_metrics(jobs: tuple[JobView, ...]) -> Iterator[Metric]:
    names = "job_id", "replica_id"
    compute = _gauge("replica_compute_seconds", "Typical time per step, without waiting.", *names)
    quarantined = _gauge("replica_quarantined", "1 if the replica is quarantined.", *names)
    cost = _gauge("replica_straggler_cost_ratio", "Share of each step spent waiting for a straggler.", *names)
    for job in jobs:
        for member in job.members:
            # The members of a ``run`` are launchers, not replicas. Those beyond ``SUSPECT`` have failed or
            # left.
            if job.health is None or job.run or member.state > MemberState.SUSPECT:
                continue
            labels = [job.job_id, member.replica_id]
            quarantined.add_metric(labels, float(member.quarantine is not None))
            if member.compute_s is not None:
                compute.add_metric(labels, member.compute_s)
            if member.straggler is not None:
                cost.add_metric(labels, member.straggler.cost)
    yield from (compute, quarantined, cost)
