"""Runs scenarios concurrently, and prints each result as it arrives."""

from __future__ import annotations

import os
import textwrap
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from tests.gpu.session import Findings

PASSED = "ok"
FAILED = "FAILED"
NOT_RUN = "NOT RUN"


class Transcript:
    """Prints text, and keeps it for the archive."""

    def __init__(self, path):
        self._path = path
        self._lock = threading.Lock()

    def write(self, text):
        with self._lock, self._path.open("a", encoding="utf-8") as file:
            print(text, file=file)
            print(text, flush=True)


def run_all(scenarios, session, transcript, *, jobs):
    """Return the status of each scenario, by name."""
    with ThreadPoolExecutor(jobs) as pool:
        futures = {
            name: pool.submit(run_one, name, scenarios[name], session, transcript) for name in scenarios
        }
    return {name: future.result() for name, future in futures.items()}


def run_one(name, scenario, session, transcript):
    if session.has_expired:
        return NOT_RUN
    began_at = time.monotonic()
    try:
        findings = scenario.run(name, session)
    except Exception:  # noqa: BLE001 - an error of the suite fails this scenario, and the others still run
        findings = Findings(problems=[traceback.format_exc()])
    if findings.problems:
        findings.facts.append(f"load average {os.getloadavg()[0]:.0f}")
        if session.has_expired:
            findings.problems.insert(0, "stopped by the end of the run")
    status = FAILED if findings.problems else PASSED
    now = time.monotonic()
    heading = f"[{now - session.began_at:3.0f} s] {status:6} {name} ({now - began_at:.0f} s)"
    problems = [textwrap.indent(problem, " " * 8) for problem in findings.problems]
    transcript.write("\n".join([f"{heading} {'; '.join(findings.facts)}".rstrip(), *problems]))
    return status


def summarize(statuses):
    lines = [f"{list(statuses.values()).count(PASSED)} of {len(statuses)} scenarios passed."]
    for status in (FAILED, NOT_RUN):
        if names := [name for name in statuses if statuses[name] == status]:
            lines.append(f"{status}: {' '.join(names)}")
    return "\n".join(lines)
