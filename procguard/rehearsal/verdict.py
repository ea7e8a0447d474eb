"""Decides whether a rehearsal matches, and words what it has found.

A *rehearsal* runs a script with faults, and without them as a *reference*. The comparison covers the state
across each fault and the optimizer updates after it, then the job's end, and then its output files. It stops
at the first difference.

A run's ``faults`` is the number of faults that were injected. A second reference shows what varies even
without a fault. ``{out}`` is the placeholder in the user's command for each run's own output directory.

If the references disagree in their weights, the job is *noisy*. Its weights then cannot show whether a lost
variable matters, so the outcome is inconclusive unless that variable behaves like bookkeeping. It is also
inconclusive if the job never resumed, if its length varies, or if its models have other names in each run.
"""

from __future__ import annotations

import enum
import signal
from collections.abc import Sequence
from statistics import median

from procguard.exit_codes import SIGNAL_BASE
from procguard.rehearsal import comparison
from procguard.rehearsal.comparison import BATCHES, INITIAL_WEIGHTS, LENGTH, RATES, WEIGHTS, Difference
from procguard.rehearsal.file_comparison import FileComparison, compare_files
from procguard.rehearsal.noise import Distances
from procguard.rehearsal.numbering import first_resumed
from procguard.rehearsal.records import Fault, FaultKind, Kind, Run
from procguard.rehearsal.suspects import Suspect, compare_state, ranked
from procguard.system.text import format_bytes, format_duration, join_names

NAMES_MAX = 8
SEEDS = "Seed torch, NumPy and random at the top of the script, on every rank."
KERNELS = (
    "Deterministic kernels settle this: seed every generator, call torch.use_deterministic_algorithms(True), "
    "turn off cudnn.benchmark, and set CUBLAS_WORKSPACE_CONFIG=:4096:8. The real job needs none of these."
)
HARM = "Saving changes this script's training, or the script reads an earlier run's files."
OTHER_BATCH = (
    "If no variable explains the batch, look for state in the loader, its dataset or its workers, and for "
    "warnings about the data in with-faults/console.log."
)
_KINDS = {
    Kind.BUFFERS: "buffers",
    Kind.OPTIMIZER: "optimizer state",
    Kind.GLOBAL_RNG: "RNG state",
    Kind.PLAIN: "variables up to four attributes deep",
}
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
        has_differences: whether anything differs that a second reference could show to be noise.
    """

    def __init__(
        self, references: Sequence[Run], run: Run, faults: Sequence[Fault], *, auto_prepare: bool
    ) -> None:
        self.outcome = Outcome.MATCHES
        self.lines: list[tuple[str, str]] = []
        self.has_differences = False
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
        self._is_noisy = WEIGHTS not in self._aspects
        self._states = [compare_state(references, run, count) for count in range(1, run.faults + 1)]
        if self._compare_updates() and self._compare_ends() and self._compare_outputs():
            if self._is_noisy:
                self._judge_despite_noise()
            else:
                self._name_harmless_variables()
            self._require_resume()
        self._describe_noise()
        self._describe_coverage()
        self._describe_snapshots()

    def _add(self, heading: str, text: str) -> None:
        self.lines.append((heading, text))

    def _doubt(self, heading: str, text: str) -> None:
        if self.outcome is Outcome.MATCHES:
            self.outcome = Outcome.INCONCLUSIVE
        self._add(heading, text)

    def _compare_updates(self) -> bool:
        reference = self._references[0]
        if difference := comparison.first_difference(reference, self._run, 0, self._aspects):
            text = f"{self._describe(difference)}, before any fault."
            if difference.aspects == [RATES]:
                self._report_decision("No fault", text, 0)
            else:
                self._report("No fault", text, 0)
                self._add("", HARM)
            return False
        for count, fault in enumerate(self._faults, 1):
            if not self._compare_resume(fault, count):
                for later in self._faults[count:]:
                    self._add(later.kind.value, "not compared, because the job already differed.")
                return False
        return True

    def _compare_resume(self, fault: Fault, faults: int) -> bool:
        """Add the lines for one fault. Returns whether the rest of the job can be compared."""
        heading = fault.kind.value
        step = self._resumed_step(faults)
        state = self._states[faults - 1]
        origin = f"the resume from step {step}" if step else "a restart from the beginning"
        if (rank := self._rank_with_lost_weights(faults)) is not None:
            self._report_lost_weights(heading, rank, faults)
            return False
        if difference := comparison.first_difference(self._references[0], self._run, faults, self._aspects):
            report = self._report_decision if difference.aspects == [RATES] else self._report
            report(heading, f"{self._describe(difference)}, after {origin}.", faults)
            if BATCHES in difference.aspects:
                self._add("", OTHER_BATCH)
            return False
        if any(map(self._is_training_state, state.suspects)):
            self._report(heading, f"the training state differs after {origin}.", faults)
            return False
        if step is None:
            self._add(heading, f"the job made no update after the fault at update {fault.update}.")
        elif not self._is_noisy:
            self._add(heading, f"no update differs after {origin}.")
        elif not step:
            self._add(heading, f"{origin}, with no state to compare.")
        elif state.unread or Kind.OPTIMIZER not in state.restored:
            names = join_names(sorted(state.unread) or ["the optimizer's state"], NAMES_MAX)
            self._doubt(heading, f"{names} could not be compared across {origin}. {KERNELS}")
        elif self._repeats_other_batches(faults):
            self._doubt(heading, f"the repeated updates have other batches after {origin}. {SEEDS}")
        else:
            self._add(heading, f"the models and optimizers are intact after {origin}.")
        return True

    def _is_training_state(self, suspect: Suspect) -> bool:
        if suspect.kind is Kind.GLOBAL_RNG:  # without noise, the weights show whether it matters
            return self._is_noisy and suspect.changes_each_step
        return suspect.kind.is_model_state

    def _repeats_other_batches(self, faults: int) -> bool:
        # Behind a prefetcher, the first update's last batch may be one that the resume has skipped.
        firsts = {first_resumed(updates).number for updates in self._run.by_rank(faults).values()}
        repeated = comparison.repeated_updates(self._run, faults)
        return any(old.batch != new.batch for old, new in repeated if new.number not in firsts)

    def _rank_with_lost_weights(self, faults: int) -> int | None:
        # A script that clips its weights after an update can stop with weights that no update has recorded.
        state = self._states[faults - 1]
        kinds = {suspect.kind for suspect in state.suspects}
        are_restored = Kind.WEIGHTS in state.restored - kinds and not state.unread
        if self._is_noisy and are_restored and self._faults[faults - 1].kind is FaultKind.PREEMPTION:
            return None
        by_rank = self._run.by_rank(faults)
        return min((rank for rank, updates in by_rank.items() if updates[0].is_lost), default=None)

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
            self._doubt(heading, text)

    def _compare_ends(self) -> bool:
        run = self._run
        if run.exit_code == SIGNAL_BASE + signal.SIGKILL:  # each injected kill has a restart
            self._doubt("End", "something else has killed workers too. Check dmesg for the OOM killer.")
            return False
        if run.stopped_for or run.exit_code:
            problem = run.stopped_for or f"the job exited with {run.exit_code} instead of 0."
            self._report("End", problem, run.faults)
            return False
        actual = comparison.lengths_of(run)
        for rank, length in comparison.lengths_of(self._references[0]).items():
            if LENGTH in self._aspects and actual.get(rank) != length:
                self._report_decision(
                    "End", f"{actual.get(rank, 0)} updates instead of {length}.", run.faults
                )
                return False
        return True

    def _compare_outputs(self) -> bool:
        models, others = compare_files(self._references, self._run, is_noisy=self._is_noisy)
        if models.problems:
            problems = join_names(models.problems, NAMES_MAX)
            self._report_decision("Model files", f"{problems}.", self._run.faults)
        elif models.skipped:
            self._doubt("Model files", "some are not written in each run. Give them fixed names in {out}.")
        elif models.noisy and not self._is_noisy and self._unexplained(self._run.faults):
            self._doubt("Model files", "some vary in each run, which hides whether unsaved state matters.")
        elif models.noisy:
            self._add("Model files", "none is missing.")
        elif models.equal or models.similar or models.remarks:
            self._add("Model files", "none differs in its tensors.")
        else:
            self._add("Model files", "none compared. Have the script save its models in {out}.")
        self._list_files(models)
        if others != FileComparison():
            self._add("Other files", "these do not decide the result.")
            self._list_files(others)
        return not models.problems

    def _list_files(self, files: FileComparison) -> None:
        if files.remarks:
            self.has_differences = True
        for title, listed in (
            ("Remarks, which may be noise" if self._is_noisy else "Remarks", files.remarks),
            ("Equal", files.equal),
            ("Equal except for times, added lines, or what varies in each run", files.similar),
            ("Not compared exactly, because they vary in each run", files.noisy),
            ("Not compared", files.skipped),
            ("Written only in the run with faults", files.extra),
        ):
            if listed:
                self._add("", f"{title}: {join_names(listed, NAMES_MAX)}.")

    def _suspects(self, faults: int) -> list[Suspect]:
        """Return the variables that the first resumes have not restored, those of the latest one first."""
        found = [suspect for state in reversed(self._states[:faults]) for suspect in state.suspects]
        if self._is_noisy:
            return found
        # Weights that reproduce cannot depend on a variable that does not, such as a sum of times.
        return [suspect for suspect in found if suspect.kind.is_model_state or not suspect.is_noisy]

    def _lost(self, faults: int) -> list[Suspect]:
        return ranked(suspect for suspect in self._suspects(faults) if not suspect.is_setting)

    def _unexplained(self, faults: int) -> list[Suspect]:
        """Return the lost variables that are not bookkeeping. One resume is enough to show that they are."""
        bookkeeping = {suspect.label for suspect in self._suspects(faults) if suspect.is_bookkeeping}
        return [suspect for suspect in self._lost(faults) if suspect.label not in bookkeeping]

    def _judge_despite_noise(self) -> None:
        """Judge the lost variables of a job whose weights cannot show their effect."""
        distances = Distances(self._references, self._run)
        lost = self._lost(self._run.faults)
        # A variable is excused only if the gradients and the learning rates could have shown an effect.
        can_excuse = distances.repeated and RATES in self._aspects
        unexplained = self._unexplained(self._run.faults) if can_excuse else lost
        if effect := distances.effect():
            text = (
                f"{effect.subject} differs by {_percent(effect.distance)}, which is far more than the noise."
            )
            if unexplained:
                self._report("Samples", text, self._run.faults)
            else:
                self._doubt("Samples", f"{text} {KERNELS}")
                self._name(lost)
            return
        if distances.repeated:
            distance = max(deviation.distance for deviation in distances.repeated)
            self._add("Samples", f"a repeated update's gradients differ by at most {_percent(distance)}.")
        if can_excuse and distances.is_close():
            self._add("", f"The gradients and {len(distances.tensors)} saved tensors are within the noise.")
            unexplained = [suspect for suspect in unexplained if not suspect.is_count_or_table]
        if unexplained:
            self._doubt("Unsaved", "a resume loses these, and the noise hides whether that matters:")
            self._name(unexplained)
            self._add("", KERNELS)
        elif lost:
            self._add(
                "Unsaved", "these behave like bookkeeping. Noise could hide a small effect on training:"
            )
            self._name(lost)

    def _report(self, heading: str, text: str, faults: int) -> None:
        self.outcome = Outcome.DIFFERS
        self.has_differences = True
        self._add(heading, text)
        self._name(ranked(self._suspects(faults)))

    def _report_decision(self, heading: str, text: str, faults: int) -> None:
        """Report a difference in something that a noisy score can tip, such as an early stop or a best epoch.

        Two noisy references may agree in that by chance, so a difference needs a cause.
        """
        is_state_intact = self.outcome is Outcome.MATCHES and not self._unexplained(faults)
        if self._is_noisy and is_state_intact:
            self._doubt(heading, f"{text} Noise may be the cause. {KERNELS}")
            self._name(self._lost(faults))
        else:
            self._report(heading, text, faults)

    def _name(self, suspects: Sequence[Suspect]) -> None:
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
        suspects = self._lost(self._run.faults)
        # A *periodic* variable, such as a batch index, also starts over in the reference.
        restarted = [suspect for suspect in suspects if suspect.has_started_over and not suspect.is_periodic]
        if restarted:
            self._add("Unsaved", "these changed no update, but may matter elsewhere or in the real job:")
        for suspect in restarted[:NAMES_MAX]:
            self._add("", str(suspect))

    def _require_resume(self) -> None:
        if not any(self._resumed_step(count) for count in range(1, self._run.faults + 1)):
            self._doubt(
                "No resume",
                "the job started over each time. Add --auto-prepare or a Checkpointer, or have the script "
                "save its own checkpoints often enough for this short job.",
            )

    def _describe_noise(self) -> None:
        if LENGTH not in self._aspects:
            self._doubt(
                "Length",
                "it varies in each run. If the script resumes from its own files, keep those in {out}.",
            )
        if not self._is_noisy:
            return
        self._add("Noise", "the weights vary even without a fault, so the run was compared with itself.")
        if self.outcome is Outcome.MATCHES:
            self._describe_evidence()
        if INITIAL_WEIGHTS not in self._aspects:
            self._add("", f"The initial weights vary too. {SEEDS}")

    def _describe_evidence(self) -> None:
        restored = {kind for state in self._states for kind in state.restored}
        kinds = [name for kind, name in _KINDS.items() if kind in restored]
        self._add("", f"Compared across the faults: {', '.join([WEIGHTS, *kinds])}.")
        self._add("", f"Compared with the reference: {', '.join([*self._aspects, 'exit code'])}.")
        varying = {label for state in self._states for label in state.varying}
        varying -= {suspect.label for suspect in self._lost(self._run.faults)}
        if varying:
            self._add(
                "",
                f"Not compared, because they vary in each process: {join_names(sorted(varying), NAMES_MAX)}.",
            )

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


def _percent(distance: float) -> str:
    return f"{100 * distance:.3g}%"
