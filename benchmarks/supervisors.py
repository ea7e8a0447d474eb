"""Configures and runs three process supervisors: ProcGuard's guard, supervisord and circus.

All run the same programs with default settings, except that restarts are unlimited and have no delay, and
circus logs the processes that it reaps.
"""

from __future__ import annotations

import json
import os
import queue
import shlex
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

LINES_KEPT = 10
"""The number of a supervisor's log lines that are kept for error messages."""

Programs = Mapping[str, Sequence[str]]
"""The command of each worker."""


def guard(directory: Path, programs: Programs) -> list[str]:
    config = {
        "workers": [
            {"worker_id": name, "command": list(command), "max_restarts": 1_000_000, "restart_delay": 0}
            for name, command in programs.items()
        ],
        "recovery": {"stop_all_on_failure": False},
        "state": {"state_file": str(directory / "state.json")},
    }
    path = directory / "guard.yaml"
    path.write_text(json.dumps(config))  # JSON is valid YAML
    return [sys.executable, "-m", "procguard.main", "--config", str(path)]


def supervisor(directory: Path, programs: Programs) -> list[str]:
    lines = ["[supervisord]", "nodaemon=true", "user=root" if os.geteuid() == 0 else ""]
    lines += [f"logfile={directory}/log", f"pidfile={directory}/pid", f"childlogdir={directory}"]
    for name, command in programs.items():
        lines += [f"[program:{name}]", f"command={shlex.join(command)}"]
    path = directory / "supervisord.conf"
    path.write_text("\n".join(lines))
    return [str(installed("supervisord")), "-c", str(path)]


def circus(directory: Path, programs: Programs) -> list[str]:
    lines = ["[circus]", "loglevel=debug"]
    lines += [f"endpoint=ipc://{directory}/endpoint", f"pubsub_endpoint=ipc://{directory}/pubsub"]
    for name, command in programs.items():
        lines += [f"[watcher:{name}]", f"cmd={shlex.join(command)}"]
        lines += ["stdout_stream.class=FileStream", f"stdout_stream.filename={directory}/{name}.log"]
    path = directory / "circus.ini"
    path.write_text("\n".join(lines))
    return [str(installed("circusd")), str(path)]


def installed(program: str) -> Path:
    """Return the path that a program would have in this Python environment."""
    return Path(sys.executable).with_name(program)


class Kind(NamedTuple):
    """How to run one supervisor.

    Attributes:
        configure: Writes its configuration files and returns its command line.
        is_exit_line: Returns whether a log line reports the exit of the worker ``w0``.
        poll_interval_s: Its polling interval, or 0 if the kernel notifies it of exits.
    """

    name: str
    configure: Callable[[Path, Programs], list[str]]
    is_exit_line: Callable[[str], bool]
    poll_interval_s: float = 0.0


KINDS = (
    Kind("ProcGuard", guard, lambda line: "w0 exited" in line),
    Kind("supervisor", supervisor, lambda line: "exited: w0 " in line),
    Kind("circus", circus, lambda line: "reaping process" in line and "[w0]" in line, poll_interval_s=5.0),
)
PROGRAMS = {"supervisor": "supervisord", "circus": "circusd"}


def kinds() -> list[Kind]:
    """Return the supervisors that are installed."""
    return [kind for kind in KINDS if kind.name not in PROGRAMS or installed(PROGRAMS[kind.name]).exists()]


class Supervisor:
    """A running supervisor and its workers."""

    def __init__(self, kind: Kind, directory: Path, programs: Programs) -> None:
        directory.mkdir()
        self.name, self._is_exit_line = kind.name, kind.is_exit_line
        self._command = kind.configure(directory, programs)
        self._exit_times: queue.Queue[float] = queue.Queue()
        self.last_lines: deque[str] = deque(maxlen=LINES_KEPT)
        self.start()

    def start(self) -> None:
        """Start or restart the supervisor."""
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,  # Ctrl-C reaches only the benchmark, which cleans up
        )
        threading.Thread(target=self._read, args=(self._process,), daemon=True).start()

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        with process.stdout as lines:
            for line in lines:
                at = time.monotonic()
                self.last_lines.append(line)
                if self._is_exit_line(line):
                    self._exit_times.put(at)

    def await_exit_line(self, timeout_s: float) -> float:
        """Return the monotonic time at which it next logs the exit of ``w0``. Raises ``TimeoutError``."""
        try:
            return self._exit_times.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"the worker's exit was not logged within {timeout_s:g} s") from None

    def kill(self) -> None:
        """Kill the supervisor with SIGKILL, so that it cannot stop its workers."""
        self._process.kill()
        self._process.wait()

    def load(self) -> tuple[float, float]:
        """Return the CPU seconds and the RSS in MiB of the supervisor and its helpers, without workers."""
        mine = psutil.Process(self._process.pid)
        helpers = [child for child in mine.children(recursive=True) if child.name() != "sleep"]
        rss = sum(process.memory_info().rss for process in (mine, *helpers))
        return sum(live_threads_cpu_s(process.pid) for process in (mine, *helpers)), rss / 2**20


def live_threads_cpu_s(pid: int) -> float:
    """Return the CPU time of the live threads. ``schedstat`` counts nanoseconds instead of 10 ms ticks."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9
