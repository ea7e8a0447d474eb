"""Puts the runs of a rehearsal in order, and prints its progress and its verdict.

A *rehearsal* tests whether a script resumes correctly. It runs the script without faults (the *reference*),
and then with kills and a preemption. If the two differ, a second reference shows what varies in every run.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from procguard.agent.command_line.options import CommandLine, parse
from procguard.errors import UsageError
from procguard.exit_codes import SIGNAL_BASE, USAGE
from procguard.rehearsal import launches
from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.plan import UPDATES_MIN, epochs_of, plan_faults
from procguard.rehearsal.probe.fence import is_inside
from procguard.rehearsal.records import Fault, Instructions, Run
from procguard.rehearsal.runner import Runner
from procguard.rehearsal.verdict import Outcome, Verdict
from procguard.system.text import format_duration, printable, printable_lines

HEADING_WIDTH = 14
PROGRESS_EVERY_S = 15.0
LOG_LINES_SHOWN = 12
NO_UPDATE = (
    "no optimizer.step() was seen. The script needs a torch.optim.Optimizer, a Python that has ProcGuard, "
    "and the PYTHONPATH that it inherits."
)


class Inconclusive(Exception):
    """The run without faults has failed or is too short, so nothing can be compared with it."""


def main(arguments: Sequence[str]) -> int:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(SIGNAL_BASE + received))
    try:
        line = parse(arguments, os.environ)
        launches.validate(line, os.environ)
        rehearsal = Rehearsal(line)
    except UsageError as error:
        print(f"procguard-run: {printable_lines(str(error))}", file=sys.stderr)
        return USAGE
    print("The rehearsal runs the script several times, with all of its side effects.")
    print(f"It keeps the logs and outputs in {printable(str(rehearsal.root))}.", flush=True)
    try:
        outcome = rehearsal.run()
    except (Inconclusive, OSError) as error:
        _show("Problem", str(error))
        outcome = Outcome.INCONCLUSIVE
    _show("Result", outcome.name.lower())
    return int(outcome)


class Rehearsal:
    def __init__(self, line: CommandLine) -> None:
        self._line = line
        self._real_directory = launches.real_directory(line, os.environ)
        self._shown_at = time.monotonic()
        self._progress = ""
        parent = line.options["log_dir"] or "."
        # ``{out}`` stands for a directory inside each run, and the real job's directory must stay untouched.
        if launches.OUT in parent or (self._real_directory and is_inside(parent, self._real_directory)):
            parent = tempfile.gettempdir()
        try:
            os.makedirs(parent, exist_ok=True)
            self.root = Path(tempfile.mkdtemp(prefix="rehearsal-", dir=parent)).resolve()
        except OSError as error:
            raise UsageError(f"--rehearse cannot write its logs: {error}. Choose a --log-dir.") from None

    def run(self) -> Outcome:
        reference = self._run_reference("reference-1")
        by_rank = reference.by_rank()
        if not by_rank:
            raise Inconclusive(NO_UPDATE)
        # The faults are planned by update, so they hit a rank that makes all of the job's updates.
        victim = max(by_rank, key=lambda rank: (len(by_rank[rank]), rank))
        updates = by_rank[victim]
        epochs = len(epochs_of(updates))
        length = f"{len(updates)} updates in {epochs} epochs" if epochs > 1 else f"{len(updates)} updates"
        _show("Reference", f"{length}, {format_duration(reference.duration_s)}")
        if len(updates) < UPDATES_MIN:
            raise Inconclusive(
                f"the job is too short for the faults. Give it at least {UPDATES_MIN} updates."
            )
        faults = plan_faults(updates)
        run = self._run("with-faults", reference, faults, victim)
        judge = partial(Verdict, run=run, faults=faults, auto_prepare=self._line.options["auto_prepare"])
        verdict = judge([reference])
        if verdict.has_differences:
            _show("", "Repeating the reference, to see what differs even without a fault.")
            verdict = judge([reference, self._run_reference("reference-2", reference)])
        if run.exit_code:
            self._show_log("with-faults")
        if not (self._real_directory or self._line.options["max_restarts"]):
            _show(
                "Restarts", "the real job needs --checkpoint-dir or --max-restarts to restart after a kill."
            )
        for heading, text in verdict.lines:
            _show(heading, text)
        return verdict.outcome

    def _run_reference(self, name: str, first: Run | None = None) -> Run:
        run = self._run(name, first)
        if run.stopped_for:
            self._show_log(name)
            raise Inconclusive(f"even without a fault, {run.stopped_for}")
        if run.exit_code:
            self._show_log(name)
            raise Inconclusive(f"the job exits with {run.exit_code} even without a fault.")
        return run

    def _run(self, name: str, reference: Run | None, faults: Sequence[Fault] = (), victim: int = 0) -> Run:
        """Run the job once in the subdirectory ``name``. The faults hit the rank ``victim``.

        All names have one length, because binary output files store the lengths of their paths.
        """
        instructions = Instructions(
            list(faults), victim, str(self.root / "reference-1"), self._real_directory
        )
        directory = RunDirectory(self.root / name)
        return Runner(
            self._line, directory, instructions, reference, partial(self._show_progress, name)
        ).run()

    def _show_progress(self, name: str, update: int) -> None:
        if time.monotonic() - self._shown_at >= PROGRESS_EVERY_S:
            self._shown_at = time.monotonic()
            text = f"{name} is at update {update}"
            # Only the log has the launcher's diagnosis of a hang.
            hint = f"; see {RunDirectory(self.root / name).log}" if text == self._progress and update else ""
            self._progress = text
            print(f"{'':{HEADING_WIDTH}}[{text}{printable(hint)}]", file=sys.stderr, flush=True)

    def _show_log(self, name: str) -> None:
        log = RunDirectory(self.root / name).log
        _show("Log", f"{log} ends with:")
        for line in log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]:
            _show("", f"| {line}")


def _show(heading: str, text: str) -> None:
    label = f"{heading}:" if heading else ""
    print(f"{label:{HEADING_WIDTH}}{printable(text)}", flush=True)
