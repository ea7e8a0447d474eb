"""How the guard (ProcGuard's process supervisor) answers queries about its status and past failures.

Scripts parse the output of ``procguard status --json``, so its format must stay stable.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from procguard.config.worker import WorkerConfig
from procguard.errors import UsageError
from procguard.guard.control.api import dispatch_request
from procguard.guard.control.client import ControlClient
from procguard.guard.control.commands import GuardCommands
from procguard.guard.control.protocol import Request, result_line
from procguard.guard.control.snapshot import GuardState, GuardStatus, LastExit
from procguard.guard.event_log import EventLog
from procguard.guard.monitoring.reports import FailureReports
from procguard.guard.monitoring.watched_worker import WorkerUsage
from procguard.guard.recovery.plan import Recovery, Step
from procguard.guard.recovery.state_file import LEFT_OUT_FINISHED, Document, WorkerRecord
from procguard.guard.recovery.tasks import Task
from procguard.process.events import WorkerStatus
from procguard.process.exits import Exit, ExitKind, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.restart_policy import RestartHistory
from tests.guard.test_guard_parts import guard_with

STATUSES = {
    "a": WorkerStatus(
        "a", WorkerState.RUNNING, 7, 5.5, last_exit=Exit(ExitKind.ERROR, 3, text="exit code 3")
    ),
    "b": WorkerStatus("b", WorkerState.FAILED, last_exit=Exit(ExitKind.OOM, signal="SIGKILL", text="oom")),
    "c": WorkerStatus("c", WorkerState.WAITING, next_start_at=9.5, adopted=True),
}
DOCUMENT = Document(
    workers={
        "a": WorkerRecord(restarts=RestartHistory((1.0, 2.0))),
        "b": WorkerRecord(left_out="failed too often", exhausted=True),
    },
    tasks={"t1": Task(None, "a"), "t2": Task(None, "a"), "t3": Task()},
    recovery=Recovery(
        1, ("b",), ("a", "b"), (Step.STOP, Step.RESTART, Step.READY), 1, 2, 4.5, trouble="slow"
    ),
)


def commands(
    get_guard_status: Any, document: Document = DOCUMENT, reports: FailureReports | None = None
) -> GuardCommands:
    """Return GuardCommands backed by the fake workers in ``STATUSES`` and the state in ``document``."""
    configs = {"a": WorkerConfig(worker_id="a", command="x", max_restarts=9, restart_window=60)}
    workers = dict.fromkeys([*STATUSES, *document.workers])
    parts: dict[str, Any] = {
        "workers": SimpleNamespace(
            statuses=lambda: {w: STATUSES.get(w, WorkerStatus(w, WorkerState.STOPPED)) for w in workers},
            config_of=configs.get,
            get_usage=lambda worker_id: WorkerUsage(97.5, 1 << 20) if worker_id == "a" else None,
            get_status=lambda worker_id: HealthStatus.HEALTHY if worker_id == "a" else HealthStatus.DEAD,
            get_reasons=lambda worker_id: ["says: step 7"] if worker_id == "a" else [],
        ),
        "recovery": SimpleNamespace(settings=SimpleNamespace(max_recovery_attempts=3)),
        "state": SimpleNamespace(document=document),
    }
    parts |= {"event_log": EventLog(), "reports": reports or FailureReports(None)}
    return GuardCommands(get_guard_status=get_guard_status, ended_at={"a": 4.0}, reload=dict, **parts)


def test_requesting_a_failure_report_with_an_unknown_id_raises_a_usage_error() -> None:
    guard = commands(None)
    assert guard.failures(9) == []
    with pytest.raises(UsageError, match="no failure 'x'"):
        guard.failure("x")


def test_status_json_exactly_matches_the_expected_field_names_order_and_values() -> None:
    guard_status = GuardStatus(1, 2.5, "g.yaml", GuardState.RUNNING)
    line = result_line(dispatch_request(commands(lambda: guard_status), Request("status", {})))
    assert line == result_line(SNAPSHOT)


@pytest.mark.parametrize(
    ("record", "recovery_step_index", "recovering"),
    [
        (WorkerRecord(wanted=True), 0, True),
        (WorkerRecord(wanted=False), 0, False),
        (WorkerRecord(wanted=True, start_due=1.0), 1, True),
        (WorkerRecord(wanted=True, left_out="configured with restart: never"), 1, False),
    ],
)
def test_status_shows_a_failed_worker_as_recovering_only_if_it_is_going_to_be_restarted(
    record: WorkerRecord, recovery_step_index: int, recovering: bool
) -> None:
    recovery = Recovery(1, ("b",), ("b",), (Step.STOP, Step.RESTART), recovery_step_index)
    guard_status = GuardStatus(1, 2.5, "g.yaml", GuardState.RECOVERING)
    document = Document(workers={"b": record}, recovery=recovery)
    shown = {worker.worker_id: worker for worker in commands(lambda: guard_status, document).status().workers}
    assert shown["b"].recovering is recovering
    assert not shown["a"].recovering


@pytest.mark.parametrize(
    ("report", "kind", "text"),
    [
        (
            {"exit": {"kind": "error", "text": "exit code 1: KeyError: x"}},
            "error",
            "exit code 1: KeyError: x",
        ),
        ({"exit": None, "text": "no heartbeat for 10 s"}, "watchdog", "hung: no heartbeat for 10 s"),
        ({"exit": {"kind": "of a later version", "text": "?"}}, "unknown", "?"),
    ],
)
def test_status_shows_the_cause_of_a_worker_failure_from_before_the_guard_restarted(
    report: dict[str, Any], kind: str, text: str
) -> None:
    """For a permanently failed worker, the ``last_exit`` field is filled from its stored failure report.

    An old report is ignored if the worker has since finished successfully.
    """
    reports = FailureReports(None)
    reports.add("d", 5.0, report)
    exhausted = WorkerRecord(left_out="failed again", exhausted=True)
    guard_status = GuardStatus(1, 2.5, "g.yaml", GuardState.RUNNING)

    def last_exit(record: WorkerRecord) -> LastExit | None:
        guard = commands(lambda: guard_status, Document(workers={"d": record}), reports)
        return next(worker.last_exit for worker in guard.status().workers if worker.worker_id == "d")

    assert last_exit(exhausted) == LastExit(ExitKind(kind), text, 5.0)
    assert last_exit(WorkerRecord(left_out=LEFT_OUT_FINISHED)) is None, "that failure was an earlier one"


def test_status_reports_the_pid_config_path_state_and_host_of_the_guard(tmp_path: Path) -> None:
    guard = guard_with(tmp_path)
    try:
        guard.start_workers()
        client = ControlClient(tmp_path / "state.json.sock")
        status = client.ask("status")["guard"]
        client.close()
    finally:
        guard.close()
    assert list(status.items()) == [
        ("pid", os.getpid()),
        ("started_at", status["started_at"]),
        ("config", str(tmp_path / "guard.yaml")),
        ("state", "running"),
        ("reason", ""),
        ("exit_code", 0),
        ("host", socket.gethostname()),
        ("warnings", []),
    ]


SNAPSHOT = {
    "guard": {
        "pid": 1,
        "started_at": 2.5,
        "config": "g.yaml",
        "state": "running",
        "reason": "",
        "exit_code": 0,
        "host": "",
        "warnings": [],
    },
    "workers": [
        {
            "worker_id": "a",
            "state": "running",
            "health": "healthy",
            "reasons": ["says: step 7"],
            "pid": 7,
            "started_at": 5.5,
            "restarts": 2,
            "max_restarts": 9,
            "restart_window_s": 60.0,
            "next_start_at": None,
            "last_exit": {"kind": "error", "text": "exit code 3", "at": 4.0},
            "tasks": ["t1", "t2"],
            "rss_bytes": 1048576,
            "cpu_percent": 97.5,
            "adopted": False,
            "host": "",
            "recovering": False,
        },
        {
            "worker_id": "b",
            "state": "exhausted",
            "health": "dead",
            "reasons": ["gave up: failed too often"],
            "pid": None,
            "started_at": None,
            "restarts": 0,
            "max_restarts": 5,
            "restart_window_s": 300.0,
            "next_start_at": None,
            "last_exit": {"kind": "oom", "text": "oom", "at": None},
            "tasks": [],
            "rss_bytes": None,
            "cpu_percent": None,
            "adopted": False,
            "host": "",
            "recovering": False,
        },
        {
            "worker_id": "c",
            "state": "waiting",
            "health": "dead",
            "reasons": [],
            "pid": None,
            "started_at": None,
            "restarts": 0,
            "max_restarts": 5,
            "restart_window_s": 300.0,
            "next_start_at": 9.5,
            "last_exit": None,
            "tasks": [],
            "rss_bytes": None,
            "cpu_percent": None,
            "adopted": True,
            "host": "",
            "recovering": False,
        },
    ],
    "recovery": {
        "failed": ["b"],
        "attempt": 2,
        "max_attempts": 3,
        "started_at": 4.5,
        "steps": [
            {"step": "stop", "state": "done"},
            {"step": "restart", "state": "doing"},
            {"step": "wait until ready", "state": "to_do"},
        ],
        "text": "slow",
    },
}
