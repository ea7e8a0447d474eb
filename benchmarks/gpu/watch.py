"""Adds to a ``timeline`` what a script cannot see: its own exit, and when ProcGuard noticed a failure.

Run the job inside ``with recording_exits(directory)`` and with ``--log-dir=LOGS``. Afterward,
``recoveries([*read(directory), *detections(LOGS)])`` has all phases.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from benchmarks.gpu import timeline
from benchmarks.gpu.timeline import Event

EXIT_POLL_S = 0.01
READ_INTERVAL_S = 0.25
_STATUS = "torchelastic.worker.status."


@contextmanager
def recording_exits(directory: Path) -> Iterator[None]:
    """Record ``EXITED`` for each process that has recorded ``START`` in ``directory``."""
    stop = threading.Event()
    thread = threading.Thread(target=_poll_exits, args=(directory, stop), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _poll_exits(directory: Path, stop: threading.Event) -> None:
    running: set[Event] = set()
    read_at = 0.0
    while not stop.wait(EXIT_POLL_S):
        if time.monotonic() > read_at + READ_INTERVAL_S:
            read_at = time.monotonic()
            events = timeline.read(directory)
            exited = {event.pid for event in events if event.kind == timeline.EXITED}
            running = {event for event in events if event.kind == timeline.START and event.pid not in exited}
        for start in [start for start in running if has_exited(start.pid)]:
            running.remove(start)
            timeline.append(directory, "exits", Event(time.time(), timeline.EXITED, start.rank, start.pid))


def has_exited(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        # The main thread is a zombie already while another thread still releases the process's memory.
        return bool(process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1)
    except (psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError):
        return True


def launcher_log(log_directory: Path) -> list[dict[str, Any]]:
    """Return the events of each ``procguard-run`` that had this ``--log-dir``, in order of time."""
    entries: list[dict[str, Any]] = []
    for path in log_directory.rglob("events.jsonl"):
        entries += map(json.loads, path.read_text("utf-8").split("\n")[:-1])
    return sorted(entries, key=lambda entry: entry["timestamp"])


def detections(log_directory: Path) -> list[Event]:
    """Return a ``DETECTED`` event for each time that ProcGuard saw a worker fail, or began to stop them."""
    events = []
    for entry in launcher_log(log_directory):
        at = entry["timestamp"] / 1000
        if entry["name"] == _STATUS + "FAILED":
            events.append(Event(at, timeline.DETECTED))
        # Without a duration, this is the launcher's own final state.
        elif entry["name"] == _STATUS + "STOPPED" and "duration_ms" in entry["metadata"]:
            events.append(Event(at - entry["metadata"]["duration_ms"] / 1000, timeline.DETECTED))
    return events
