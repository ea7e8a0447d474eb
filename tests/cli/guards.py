"""Start a real guard process in a test, query it over its socket, and clean up afterward.

    with Guard(tmp_path, [worker("a"), worker("b")]) as guard:
        guard.start()
        guard.until(lambda: guard.states() == {"a": "running", "b": "running"}, "both run")

Every wait has the same timeout, which is long enough for a loaded machine. On a timeout, the failure message
includes the guard's status and output. On exit, the guard and all its descendants are killed. If ``graceful``
is set and the guard is still running, it is first stopped gracefully, and leftover processes fail the test.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import yaml

from procguard.errors import ProcGuardError
from procguard.guard.cli.find_guard import find_guard
from procguard.guard.control.client import ControlClient
from tests.guard.processes import MARK, pids_with_mark
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until

TICK_S = 0.02

T = TypeVar("T")
Entry = dict[str, Any]


def worker(worker_id: str, command: str | Sequence[str] = "sleep 1000", **keys: Any) -> Entry:
    """Return a ``workers`` entry for the YAML configuration with short restart delays."""
    words = command if isinstance(command, str) else list(command)
    quick = {"restart_delay": 0.05, "restart_delay_max": 0.1, "stop_timeout": 5}
    return {"worker_id": worker_id, "command": words, **quick, **keys}


def python(code: str) -> list[str]:
    """Return a command that runs ``code`` in a bare interpreter, which starts in a few milliseconds."""
    return [sys.executable, "-I", "-S", "-c", code]


class Guard:
    """A guard process with its configuration file. It can be started, killed and restarted.

    Args:
        folder: The directory for the configuration file and all output.
        sections: Top-level YAML sections other than ``workers``.
        graceful: Whether to stop the guard gracefully on exit and assert that no process is left.
    """

    def __init__(
        self, folder: Path, workers: Sequence[Entry], *, graceful: bool = True, **sections: Any
    ) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self.config = folder / "guard.yaml"
        self.state_file = folder / "state.json"
        self.output_file = folder / "guard.stderr"
        self.process: subprocess.Popen[bytes] | None = None
        self.environ: dict[str, str] = {}
        self._orderly = graceful
        self.mark = secrets.token_hex(8)
        self._client: ControlClient | None = None
        self.write(workers, **sections)

    def write(self, workers: Sequence[Entry], **sections: Any) -> None:
        """Write the configuration file."""
        content = {"workers": list(workers), "state": {"state_file": str(self.state_file)}, **sections}
        self.config.write_text(yaml.safe_dump(content))

    # --- lifecycle

    def start(self, *words: str, at: Sequence[str] = ()) -> None:
        """Start the guard. ``at`` is a command prefix, such as ``nohup``."""
        assert self.process is None or self.process.poll() is not None, "the guard is already running"
        with self.output_file.open("ab") as printed:
            self.process = subprocess.Popen(
                [*at, sys.executable, "-m", "procguard.main", "--config", str(self.config), *words],
                cwd=REPOSITORY,
                env={**os.environ, MARK: self.mark, **self.environ},
                stdin=subprocess.DEVNULL,
                stdout=printed,
                stderr=printed,
            )

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def lives(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the guard to exit."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> int:
        """Send SIGTERM and return the exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def wait(self) -> int:
        """Wait for the guard to exit and return its exit code."""
        assert self.process is not None
        try:
            return self.process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the guard did not exit\n{self.diagnostics()}") from None

    def __enter__(self) -> Guard:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if self._client is not None:
            self._client.close()
        left = set()
        if self.process is not None:
            if self.lives and error is None and self._orderly:
                self.stop()
                left = self.processes()
            elif self.lives:
                self.process.kill()
            self.process.wait()
        for _ in range(100):  # A process may have forked just before it was killed.
            living = self.processes()
            for pid in living:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            if not living:
                break
            time.sleep(TICK_S)
        assert not left, f"processes {left} survived a graceful stop\n{self.diagnostics()}"

    # --- queries

    def ask(self, verb: str, **args: Any) -> Any:
        """Send a request over the control socket and return the response, or raise ``ProcGuardError``."""
        if self._client is None:
            self._client = ControlClient(find_guard(str(self.config)), DEADLINE_S)
        try:
            return self._client.ask(verb, **args)
        except ProcGuardError:
            self._client.close()
            self._client = None
            raise

    def cli(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run ``procguard WORDS`` against this guard."""
        return subprocess.run(
            [sys.executable, "-m", "procguard.main", *words, "--config", str(self.config)],
            cwd=REPOSITORY, env={**os.environ, **self.environ}, capture_output=True, text=True,
            timeout=DEADLINE_S, check=False,
        )  # fmt: skip

    def run_another(self) -> subprocess.CompletedProcess[str]:
        """Run a second guard with the same configuration file. It is expected to exit soon."""
        return subprocess.run(
            [sys.executable, "-m", "procguard.main", "--config", str(self.config)],
            cwd=REPOSITORY, env={**os.environ, MARK: self.mark, **self.environ}, capture_output=True,
            text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip

    def cli_json(self, *words: str) -> Any:
        """Return the parsed output of ``procguard WORDS --json``."""
        done = self.cli(*words, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def snapshot(self) -> dict[str, Any] | None:
        """Return the guard's status, or None if the guard is unreachable."""
        with suppress(ProcGuardError):
            return dict(self.ask("status"))
        return None

    def workers(self) -> dict[str, dict[str, Any]]:
        """Return each worker's status by ID, or an empty dict if the guard is unreachable."""
        return {one["worker_id"]: one for one in (self.snapshot() or {"workers": []})["workers"]}

    def states(self) -> dict[str, str]:
        return {worker_id: one["state"] for worker_id, one in self.workers().items()}

    def pids(self) -> dict[str, int]:
        """Return the PID of each worker that has one."""
        return {worker_id: one["pid"] for worker_id, one in self.workers().items() if one["pid"]}

    def log(self, worker_id: str) -> Path:
        """Return the path of a worker's stdout log."""
        return Path(self.ask("log_paths", id=worker_id)["stdout"])

    @property
    def data_directory(self) -> Path:
        """The guard's data directory, next to its state file."""
        return self.state_file.with_name(f"{self.state_file.name}.d")

    def events(self, kind: str = "", worker_id: str | None = None) -> list[dict[str, Any]]:
        """Return the guard's events, oldest first, optionally filtered by kind and worker."""
        return [
            event
            for event in self.ask("events", after_seq=None, count=1000)
            if kind in ("", event["kind"]) and worker_id in (None, event["worker_id"])
        ]

    @property
    def printed(self) -> str:
        """The guard's stdout and stderr so far."""
        return self.output_file.read_text(errors="replace") if self.output_file.exists() else ""

    def state(self) -> dict[str, Any]:
        """Return the parsed state file."""
        return dict(json.loads(self.state_file.read_text()))

    # --- waiting

    def until(self, condition: Callable[[], T], what: str) -> T:
        """Poll ``condition`` until it returns a true value, and return that value."""
        return until(condition, lambda: f"{what}\n{self.diagnostics()}", pause_s=TICK_S)

    def until_running(self, *worker_ids: str) -> dict[str, int]:
        """Wait until these workers (default: all) run and no recovery is active, and return their PIDs."""

        def running() -> dict[str, int] | None:
            snapshot = self.snapshot()
            if snapshot is None or snapshot["recovery"] is not None:
                return None
            workers = {
                w["worker_id"]: w
                for w in snapshot["workers"]
                if w["worker_id"] in worker_ids or not worker_ids
            }
            well = bool(workers) and all(w["state"] == "running" for w in workers.values())
            return {name: w["pid"] for name, w in workers.items()} if well else None

        return self.until(running, f"{', '.join(worker_ids) or 'all'} run")

    def until_recovered(self, chains_count: int = 1) -> None:
        """Wait until at least ``chains_count`` recoveries have started in total and none is active."""

        def over() -> bool:
            state = self.state()
            return state["chains_count"] >= chains_count and state["recovery"] is None

        self.until(over, f"{chains_count} recoveries have finished")

    def diagnostics(self) -> str:
        """Return the guard's status and output for a failure message."""
        status = json.dumps(self.snapshot(), indent=1) if self.lives else "the guard is not running"
        return f"--- status\n{status}\n--- {self.output_file}\n{self.printed}"

    # --- processes

    def processes(self) -> set[int]:
        """Return the PIDs of the guard and its descendants that are still running."""
        return set(pids_with_mark(self.mark))


def environ_of(pid: int) -> Mapping[str, str]:
    """The environment that a process was started with."""
    pairs = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return dict(pair.partition("=")[::2] for pair in pairs if pair)
