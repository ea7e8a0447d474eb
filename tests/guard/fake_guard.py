"""A fake guard that records the commands that it receives on a real control socket."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from procguard.errors import UsageError
from procguard.guard.control.server import ControlServer
from procguard.guard.control.snapshot import GuardSnapshot, GuardStatus, RecoverySnapshot, WorkerSnapshot
from tests.harness.waiting import DEADLINE_S

STARTED_AT = 1_700_000_000.0


def worker(worker_id: str, state: str = "running", **fields: Any) -> dict[str, Any]:
    """Return a worker entry for a guard snapshot."""
    return {
        "worker_id": worker_id,
        "state": state,
        "health": "healthy",
        "reasons": [],
        "pid": 4000,
        "started_at": STARTED_AT,
        "restarts": 0,
        "max_restarts": 5,
        "restart_window_s": 300.0,
        "next_start_at": None,
        "last_exit": None,
        "tasks": [],
        "rss_bytes": 1 << 30,
        "cpu_percent": 97.4,
        "adopted": False,
        **fields,
    }


class FakeCommands:
    """Records guard commands. Commands in ``slow`` block until ``release`` is set.

    If ``refusal`` is set, start, stop, restart, kill and reload raise it.
    """

    def __init__(self, *workers: Mapping[str, Any]) -> None:
        self.workers = list(workers) or [worker("w0"), worker("w1")]
        self.calls: list[tuple[Any, ...]] = []
        self.outcome = True
        self.refusal: Exception | None = None
        self.slow: set[str] = set()
        self.busy = threading.Event()
        self.release = threading.Event()
        self.paths: dict[str, str] = {}
        self.reloaded: dict[str, Any] = {"workers": {"w0": "unchanged"}, "troubles": {}, "needs_restart": []}
        self.happened: list[dict[str, Any]] = []
        self.failed: list[dict[str, Any]] = []
        """Full failure reports, oldest first."""
        self.guard: dict[str, Any] = {
            "pid": 4242,
            "started_at": STARTED_AT,
            "config": "/etc/guard.yaml",
            "state": "running",
        }
        self.recovery: RecoverySnapshot | None = None

    def status(self) -> GuardSnapshot:
        workers = [WorkerSnapshot(**one) for one in self.workers]
        return GuardSnapshot(GuardStatus(**self.guard), tuple(workers), self.recovery)

    def worker_ids(self) -> Sequence[str]:
        return [one["worker_id"] for one in self.workers]

    def start(self, ids: Sequence[str]) -> Mapping[str, bool]:
        return self._done("start", ids)

    def stop(self, ids: Sequence[str], force: bool) -> Mapping[str, bool]:
        return self._done("stop", ids, force)

    def restart(self, ids: Sequence[str]) -> Mapping[str, bool]:
        return self._done("restart", ids)

    def kill(self, ids: Sequence[str], signal: int) -> Mapping[str, bool]:
        return self._done("kill", ids, signal)

    def reload(self) -> Mapping[str, Any]:
        self._done("reload", [])
        return self.reloaded

    def log_paths(self, id: str) -> Mapping[str, str]:
        return self.paths

    def tasks(self) -> Mapping[str, Any]:
        return {"workers": {"w0": ["t1", "t2"], "w1": []}, "queue": ["t3"]}

    def events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        if after_seq is None:
            return self.happened[-count:] if count else []
        return [event for event in self.happened if event["seq"] > after_seq][:count]

    def failures(self, count: int) -> Sequence[Mapping[str, Any]]:
        shown = ("id", "worker_id", "at", "status", "cause", "text", "pid", "exit_kind")
        return [{name: report.get(name) for name in shown} for report in reversed(self.failed)][:count]

    def failure(self, failure_id: str) -> Mapping[str, Any]:
        for report in self.failed:
            if report["id"] == failure_id:
                return report
        raise UsageError(f"no failure {failure_id[:80]!r}")

    def fails(self, worker_id: str, text: str, at: float = STARTED_AT, **more: Any) -> None:
        """Add a failure report for a worker."""
        failure = {"id": f"{worker_id}-{len(self.failed) + 1}", "worker_id": worker_id, "at": at, "pid": 4000}
        report = {"stderr": "Traceback (most recent call last):\nRuntimeError: out of luck\n", **more}
        how = {"status": "dead", "cause": "died", "text": text, "exit_kind": "signal"}
        self.failed.append({**failure, **how, **report})

    def _done(self, verb: str, ids: Sequence[str], *more: Any) -> Mapping[str, bool]:
        if self.refusal:
            raise self.refusal
        self.calls.append((verb, list(ids), *more))
        if verb in self.slow:
            self.busy.set()
            assert self.release.wait(DEADLINE_S)
        return dict.fromkeys(ids, self.outcome)


@contextmanager
def fake_guard(
    directory: Path,
    commands: FakeCommands | None = None,
    *,
    config: Path | None = None,
    folders: Sequence[Path] = (),
) -> Iterator[tuple[ControlServer, FakeCommands]]:
    """Serve a fake guard whose state file is in ``directory``."""
    commands = commands or FakeCommands()
    server = ControlServer(commands, directory / "s.json", config=config, directories=folders)
    server.start()
    with closing(server):
        try:
            yield server, commands
        finally:
            commands.release.set()
