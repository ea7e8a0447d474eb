"""Decides whether a rehearsal matches, and words what it has found.

A *rehearsal* runs a script with faults, and without them as a *reference*. The comparison covers the
optimizer updates after each fault, then the job's end, and then its output files. It stops at the first
difference.

A run's ``faults`` is the number of faults that were injected. A second reference shows what varies even
without a fault. ``{out}`` is the placeholder in the user's command for each run's own output directory.

Without a difference, the outcome is still inconclusive if the job never resumed, if the references disagree
in their weights or length, or if files with tensors have other names in each run.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from statistics import median

from procguard.rehearsal import comparison
from procguard.rehearsal.comparison import BATCHES, INITIAL_WEIGHTS, LENGTH, RATES, WEIGHTS, Difference
from procguard.rehearsal.file_comparison import compare_files
from procguard.rehearsal.numbering import first_resumed
from procguard.rehearsal.records import Fault, FaultKind, Run
from procguard.rehearsal.suspects import find_suspects
from procguard.system.text import format_bytes, format_duration, join_names

NAMES_MAX = 8
SEEDS = "Seed torch, NumPy and random at the top of the script, on every rank."
KERNELS = (
    "To compare the weights too, seed every generator, call torch.use_deterministic_algorithms(True), turn "
    "off cudnn.benchmark, and set CUBLAS_WORKSPACE_CONFIG=:4096:8. The real job needs none of these."
)
OTHER_BATCH = (
    "If no variable explains the batch, look for state in the loader, its dataset or its workers, and for "
    "warnings about the data in with-faults/console.log."
)
_PLACES = {
    FaultKind.KILL: "a kill inside",
    FaultKind.EPOCH_END: "a kill at the end of",
    FaultKind.EPOCH_START: "a kill at the start of",
    FaultKind.PREEMPTION: "a preemption inside",
}


class Outcome(enum.IntEnum):
    """The exit code of a rehearsal."""

    MATCHES = 0
    DIFFERS = 1
    INCONCLUSIVE = 3


class Verdict:
    """The comparison of ``run``, which had ``faults``, with one or two references.

    Attributes:
        lines: pairs of a heading and a text. An empty heading continues the line before it.
    """

    def __init__(
        self, references: Sequence[Run], run: Run, faults: Sequence[Fault], *, auto_prepare: bool
    ) -> None:
        self.outcome = Outcome.MATCHES
        self.lines: list[tuple[str, str]] = []
        self._references = references
        self._run = run
        self._faults = faults[: run.faults]
        self._auto_prepare = auto_prepare
        self._aspects = comparison.reproducible_aspects(references)
        """What the references agree in, such as the weights or the batches.

        Only these *aspects* are compared.
        """
        self._snapshots = [
            update for attempt in run.attempts for update in attempt.updates if update.snapshot_bytes
        ]
        if self._compare_updates() and self._compare_ends() and self._compare_outputs():
            self._name_harmless_variables()
            self._require_resume()
        self._describe_noise()
        self._describe_coverage()
        self._describe_snapshots()

    def _add(self, heading: str, text: str) -> None:
        self.lines.append((heading, text))

    def _compare_updates(self) -> bool:
        reference = self._references[0]
        if difference := comparison.first_difference(reference, self._run, 0, self._aspects):
            self._report("No fault", f"{self._describe(difference)}, before any fault.", 0)
            self._add(
                "", "Saving changes this script's training, or the script reads an earlier run's files."
            )
            return False
        for count, fault in enumerate(self._faults, 1):
            heading = fault.kind.value
            step = self._resumed_step(count)
            difference = comparison.first_difference(reference, self._run, count, self._aspects)
            origin = f"the resume from step {step}" if step else "a restart from the beginning"
            if step is None:
                self._add(heading, f"the job made no update after the fault at update {fault.update}.")
            elif difference is None:
                self._add(heading, f"no update differs after {origin}.")
            elif difference.aspects:
                self._report(heading, f"{self._describe(difference)}, after {origin}.", count)
                if BATCHES in difference.aspects:
                    self._add("", OTHER_BATCH)
            else:
                # A difference without aspects means that the resume began with weights that the job never
                # had.
                self._report_lost_weights(heading, difference.rank, count)
            if difference is not None:
                for later in self._faults[count:]:
                    self._add(later.kind.value, "not compared, because the job already differed.")
                return False
        return True

    def _resumed_step(self, faults: int) -> int | None:
        """Return the step resumed after that many faults: 0 for a fresh start, None if no update followed."""
        by_rank = self._run.by_rank(faults).values()
        return max((first_resumed(updates).number - 1 for updates in by_rank), default=None)

    def _describe(self, difference: Difference) -> str:
        text = f"update {difference.update} differs"
        if len(self._references[0].by_rank()) > 1:
            text += f" on rank {difference.rank}"
        if BATCHES in difference.aspects:
            return f"{text}, with another batch"
        return f"{text}, with another learning rate" if RATES in difference.aspects else text

    def _report_lost_weights(self, heading: str, rank: int, faults: int) -> None:
        text = f"rank {rank} restarted with weights that it had at no update."
        updates = self._references[0].by_rank().get(rank, [])
        results = {update.after for update in updates}
        are_all_weights_known = INITIAL_WEIGHTS in self._aspects and any(
            update.before in results for update in updates
        )
        if WEIGHTS in self._aspects or are_all_weights_known:
            self._report(heading, text, faults)
            self._add("", "Load all weights at the resume, and do not initialize any afterward.")
        else:
            # Inconclusive: the script may have started over, or have changed its weights between updates.
            self._add(heading, text)

    def _compare_ends(self) -> bool:
        run = self._run
        expected = comparison.lengths_of(self._references[0])
        actual = comparison.lengths_of(run)
        problem = run.stopped_for
        if not problem and run.exit_code:
            problem = f"the job exited with {run.exit_code} instead of 0."
        for rank, length in expected.items():
            if not problem and LENGTH in self._aspects and actual.get(rank) != length:
                problem = f"{actual.get(rank, 0)} updates instead of {length}."
        if problem:
            self._report("End", problem, run.faults)
        return not problem

    def _compare_outputs(self) -> bool:
        if WEIGHTS not in self._aspects:  # two references may agree by chance, as in their best epoch
            return True
        files = compare_files(self._references, self._run)
        if files.problems:
            self._report("Files", f"{join_names(files.problems, NAMES_MAX)}.", self._run.faults)
        elif files.unpaired_tensors:
            self.outcome = Outcome.INCONCLUSIVE
            names = join_names(files.unpaired_tensors, NAMES_MAX)
            self._add("Files", f"these have other names in each run: {names}. Give them fixed names.")
        elif files.equal or files.similar:
            self._add("Files", "none differs in its results.")
        else:
            self._add("Files", "none compared. Have the script write its results to {out}.")
        for title, listed in (
            ("Equal", files.equal),
            ("Equal except for times, added lines, or what varies in each run", files.similar),
            ("Not compared", files.skipped),
            ("Written only in the run with faults", files.extra),
        ):
            if listed:
                self._add("", f"{title}: {join_names(listed, NAMES_MAX)}.")
        return not files.problems

    def _report(self, heading: str, text: str, faults: int) -> None:
        self.outcome = Outcome.DIFFERS
        self._add(heading, text)
        # *Suspects* are the script's variables that differ from the reference at a resume.
        suspects = find_suspects(self._references, self._run, faults)
        for suspect in suspects[:NAMES_MAX]:
            self._add("", str(suspect))
        if others := [suspect.label for suspect in suspects[NAMES_MAX:]]:
            self._add("", f"These differ too: {join_names(others, NAMES_MAX)}.")
        if suspects:
            self._add("", self._advice())

    def _advice(self) -> str:
        if self._auto_prepare:
            return "Keep what the result depends on in an attribute of the model or of a callback."
        if not self._snapshots:
            return "Add what the result depends on to the script's checkpoints."
        return (
            "Add what the result depends on to the Checkpointer's state. Begin a count of steps at "
            "checkpointer.step, and a batch index at checkpointer.first_batch."
        )

    def _name_harmless_variables(self) -> None:
        suspects = find_suspects(self._references, self._run, self._run.faults)
        # A *periodic* variable, such as a batch index, also starts over in the reference.
        restarted = [suspect for suspect in suspects if suspect.has_started_over and not suspect.is_periodic]
        if restarted:
            self._add("Unsaved", "these had no visible effect, but may have one in the real job:")
        for suspect in restarted[:NAMES_MAX]:
            self._add("", str(suspect))

    def _require_resume(self) -> None:
        if not any(self._resumed_step(count) for count in range(1, self._run.faults + 1)):
            self.outcome = Outcome.INCONCLUSIVE
            self._add(
                "No resume",
                "the job started over each time. Add --auto-prepare or a Checkpointer, or have the script "
                "save its own checkpoints often enough for this short job.",
            )

    def _describe_noise(self) -> None:
        if WEIGHTS in self._aspects and LENGTH in self._aspects:
            return
        if self.outcome is Outcome.MATCHES:
            self.outcome = Outcome.INCONCLUSIVE
        compared = [aspect for aspect in self._aspects if aspect != INITIAL_WEIGHTS]
        self._add("Repeat", "the script does not reproduce itself, even without a fault.")
        self._add("", f"Only these were compared: {', '.join([*compared, 'exit code'])}.")
        if LENGTH not in self._aspects:
            self._add("", "Its length varies. If it resumes from its own files, keep those in {out}.")
        elif INITIAL_WEIGHTS not in self._aspects:
            self._add("", f"Its initial weights vary. {SEEDS}")
        if WEIGHTS not in self._aspects:
            self._add("", KERNELS)

    def _describe_coverage(self) -> None:
        places = [
            f"{_PLACES[fault.kind]} {f'epoch {fault.epoch}' if fault.epoch else 'the job'}"
            for fault in self._faults
        ]
        warm = len({attempt.faults for attempt in self._run.attempts if attempt.is_warm})
        self._add("Covered", f"{', '.join(places) or 'no fault'}. Warm restarts: {warm}.")
        if places and not any(fault.epoch for fault in self._faults):
            self._add("", "No end of an epoch was seen. If the real job has epochs, rehearse at least three.")

    def _describe_snapshots(self) -> None:
        if not self._snapshots:
            self._add("Snapshot", "ProcGuard took none.")
            return
        by_rank: dict[int, int] = {}
        for attempt in self._run.attempts:
            sizes = [update.snapshot_bytes for update in attempt.updates]
            by_rank[attempt.rank] = max(by_rank.get(attempt.rank, 0), *sizes)
        pause = format_duration(median(update.pause_s for update in self._snapshots))
        self._add("Snapshot", f"{format_bytes(sum(by_rank.values()))}, with a median pause of {pause}.")
