"""Runs the job once with the real launcher, and relaunches it after the preemption.

``rehearsal.command`` creates a ``Runner`` for each run of ``--rehearse``. The *reference* is an earlier run
without faults, which shows how long the job should take. The launcher recovers from a kill itself, but exits
after a preemption.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable

from procguard.agent.command_line.options import CommandLine
from procguard.demo.processes import running_tagged
from procguard.rehearsal.comparison import lengths_of
from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.launches import launcher_arguments, launcher_environment
from procguard.rehearsal.outputs import last_writes, read_outputs, read_outputs_elsewhere
from procguard.rehearsal.records import FaultKind, Instructions, Run
from procguard.system.text import format_duration

POLL_S = 0.1
RESTART_ALLOWANCE_S = 180.0
"""A run hangs if it makes no update for this long, plus twice the time of the whole reference."""
SILENCE_ALLOWANCE_S = 600.0
"""The first reference hangs if it neither updates nor prints for this long, plus twice its time so far."""


class Runner:
    """One run. It ends a job that hangs, or that trains for far longer than its ``reference``."""

    def __init__(
        self,
        line: CommandLine,
        directory: RunDirectory,
        instructions: Instructions,
        reference: Run | None,
        show_progress: Callable[[int], None],
    ) -> None:
        self._line = line
        self._directory = directory
        self._instructions = instructions
        self._reference = reference
        self._show_progress = show_progress
        self._run = Run([])
        self._was_preempted = False

    def run(self) -> Run:
        began_at = time.monotonic()
        self._directory.create(self._instructions)
        try:
            self._launch()
            if self._was_preempted and not self._run.stopped_for:
                self._launch()
        finally:
            shutil.rmtree(self._directory.checkpoints, ignore_errors=True)
        self._run.duration_s = time.monotonic() - began_at
        out = self._directory.out
        self._run.written_at = last_writes(self._run.attempts, out)
        self._run.outputs = read_outputs(out) | read_outputs_elsewhere(self._run.written_at, out)
        return self._run

    def _launch(self) -> None:
        directory = self._directory
        arguments = launcher_arguments(self._line, directory, len(self._instructions.faults))
        environment = launcher_environment(os.environ, directory)
        with running_tagged(["procguard.agent", *arguments], environment, directory.log) as launcher:
            self._watch(launcher)

    def _watch(self, launcher: subprocess.Popen[bytes]) -> None:
        run = self._run
        progress = 0
        began_at = time.monotonic()
        progressed_at = began_at
        while not run.stopped_for:
            time.sleep(POLL_S)
            exit_code = launcher.poll()
            run.attempts = self._directory.attempts()
            run.faults = self._directory.count_faults()
            if exit_code is not None:
                run.exit_code = exit_code
                return
            # A worker injects a kill itself. For a preemption, it only records the fault and waits for this
            # SIGTERM.
            injected = self._instructions.faults[: run.faults]
            if injected and injected[-1].kind is FaultKind.PREEMPTION and not self._was_preempted:
                self._was_preempted = True
                launcher.terminate()
            if (count := self._count_progress()) != progress:
                progress = count
                progressed_at = time.monotonic()
            reached = max(lengths_of(run).values(), default=0)
            self._show_progress(reached)
            run.stopped_for = self._reason_to_stop(
                reached, busy_s=progressed_at - began_at, idle_s=time.monotonic() - progressed_at
            )

    def _count_progress(self) -> int:
        count = sum(len(attempt.updates) for attempt in self._run.attempts)
        if self._reference is None:  # nothing shows yet how long the script evaluates
            count += self._directory.log.stat().st_size
        return count

    def _reason_to_stop(self, reached: int, *, busy_s: float, idle_s: float) -> str:
        if self._reference is not None:
            expected = max(lengths_of(self._reference).values())
            if reached > 2 * expected:
                return f"more than {2 * expected} updates instead of {expected}."
            allowed_s = RESTART_ALLOWANCE_S + 2 * self._reference.duration_s
        elif reached:
            allowed_s = SILENCE_ALLOWANCE_S + 2 * busy_s
        else:  # a download or a compilation can take any time
            return ""
        if idle_s > allowed_s:
            return f"the job hung for {format_duration(idle_s)} after update {reached}."
        return ""
