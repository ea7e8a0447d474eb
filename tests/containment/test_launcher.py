"""The real launcher: errors in its essential threads, and what a worker defers until its exit."""

from __future__ import annotations

import sys

import pytest

from procguard.containment.error_log import HEADLINE

BROKEN_LAUNCHER = """
import sys
from pkgutil import resolve_name
from procguard.agent.command_line.cli import main
from procguard.containment import essential

essential.GRACE_S = 2.0
owner, _, name = sys.argv[1].rpartition(".")
setattr(resolve_name(owner), name, None)
main(sys.argv[2:])
"""
DEFERRING_WORKER = """
import os, sys
from procguard.client.on_success import Deferred, defer

assert defer(Deferred(file=(os.getcwd(), "confirmation", "token"), error=sys.argv[2]))
raise SystemExit(int(sys.argv[1]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        "procguard.system.event_loop.EventLoop._take_calls",
        "procguard.agent.workers.processes._report_when_stopped",
    ],
)
def test_the_launcher_fails_instead_of_waiting_for_a_thread_that_has_failed(job, internal_errors, function):
    launcher = job.launch("raise SystemExit(5)", launcher=(sys.executable, "-c", BROKEN_LAUNCHER, function))
    assert launcher.wait() == 1
    assert HEADLINE in launcher.output
    assert internal_errors()


@pytest.mark.parametrize(
    ("status", "error", "exit_code"),
    [(0, "", 0), (5, "", 5), (0, "a skipped training", 2), (5, "a skipped training", 5)],
)
def test_deferred_actions_take_effect_only_after_a_success(job, status, error, exit_code):
    launcher = job.launch(DEFERRING_WORKER, arguments=[status, error])
    assert launcher.wait() == exit_code, launcher.output
    assert (job.directory / "confirmation").exists() == (exit_code == 0)
    assert ("a skipped training" in launcher.output) == (exit_code == 2)
