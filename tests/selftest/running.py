"""Runs ``procguard selftest`` with another trainer module."""

from __future__ import annotations

import json
import subprocess
import sys

from procguard.selftest.job import TRAINER
from tests.harness.process import REPOSITORY


def command(trainer, *options):
    program = f"from procguard import main; from procguard.selftest import job; job.TRAINER = {trainer!r}"
    return [sys.executable, "-c", f"{program}; main.main()", "selftest", "--timeout=1200", *options]


def selftest(directory, *options, trainer=TRAINER):
    """Return the exit code and the report."""
    report = directory / "report.json"
    code = subprocess.call(command(trainer, f"--json={report}", *options), cwd=REPOSITORY)
    return code, json.loads(report.read_text())
