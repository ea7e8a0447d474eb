"""Records the step after each snapshot, and compares it with its repeat after a restart.

The record is a *fingerprint*: samples of the step's batches, gradients and weights, which are stored with the
snapshot. A resume from that snapshot trains the same step again. If the fingerprints differ, some state may
not have been restored, and the user is warned. A *warm* attempt, whose workers were prepared ahead of the
restart, is retried in new processes instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.snapshotter import Saved, Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.one_world.cold_retry import exit_if_warm_start_differs
from procguard.adapters.torch.one_world.edits.fingerprints import was_seeded
from procguard.adapters.torch.one_world.step_recorder import StepRecorder, may_have_low_precision
from procguard.adapters.torch.state import findings
from procguard.snapshots import fingerprints
from procguard.snapshots.fingerprint_format import decode, encode, fingerprint_file
from procguard.snapshots.fingerprints import DATA, Comparison, Fingerprint
from procguard.snapshots.slots import FINGERPRINT_BYTES_MAX
from procguard.system.threads import JobThread

CLOSE_TIMEOUT_S = 2.0


class _Resume(NamedTuple):
    step: int
    ranks: int
    first_attempt: Fingerprint | None


class ResumeCheck:
    """One rank's part of the check. It never changes training, and stops only a warm attempt."""

    def __init__(self, snapshots: Snapshotter, ranks: RankGroup, optimizers: Sequence[Any]) -> None:
        self._snapshots = snapshots
        self._ranks = ranks
        self._optimizers = optimizers
        self._recorder: StepRecorder | None = None
        self._resume: _Resume | None = None
        self._is_low_precision = False
        self._writer = JobThread("procguard-fingerprints")
        # These also see an optimizer that the script has forgotten to pass.
        self._hooks = [
            register_optimizer_step_pre_hook(self._before_update),
            register_optimizer_step_post_hook(self._after_update),
        ]
        findings.take_data_comparison()  # drops that of an earlier training

    def resumed(self, resumed: Resumed, *, was_faulty: bool = False) -> None:
        """Load the first attempt's fingerprint, and begin to record the repeated step.

        ``Session`` calls this when the script is about to continue. ``was_faulty`` means that a NaN may have
        begun in this step of the first attempt. The repeat should then differ, so it is not compared.
        """
        part = resumed.reader.part
        is_own = (part.rank, part.ranks) == (self._ranks.rank, self._ranks.size)
        first_attempt = decode(self._stored(resumed), part.snapshot) if is_own and not was_faulty else None
        self._resume = _Resume(part.step, part.ranks, first_attempt)
        # Without an earlier fingerprint, store this attempt's for the next restart. Otherwise, store nothing.
        # ``slot`` is None if the state came from disk.
        if first_attempt is None and is_own:
            self._record(Saved(part.snapshot, resumed.slot, is_checkpoint=resumed.slot is None))
        else:
            self._record(Saved(part.snapshot, None, is_checkpoint=False))

    def batch_fetched(self, batch: Any) -> None:
        if self._recorder is not None:
            self._recorder.batch_fetched(batch)

    def compare_repeated_step(self) -> None:
        """Call on all ranks before a step is reported or saved, so that a cold retry can repeat it."""
        if (resume := self._resume) is not None and self._recorder is not None:
            self._resume = None
            self._recorder.step_ended()
            self._report(resume, self._recorder)

    def step_ended(self) -> None:
        """Finish the current fingerprint, and begin another if this step was saved.

        Call on all ranks, after ``Snapshotter.step_ended``.
        """
        if (recorder := self._recorder) is not None:
            recorder.step_ended()
            if recorder.is_done:
                self._recorder = None
        if self._snapshots.just_saved is not None:
            self._record(self._snapshots.just_saved)

    def step_skipped(self) -> None:
        """A comparison that is due waits for the next step that all ranks end together."""
        if self._recorder is not None:
            self._recorder.step_ended()

    def close(self, *, has_failed: bool) -> None:
        if self._recorder is not None and has_failed:
            self._recorder.step_raised()
        self._recorder = None
        for hook in self._hooks:
            hook.remove()
        self._writer.close(CLOSE_TIMEOUT_S)

    def _before_update(self, optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling() and self._recorder is not None and not _is_capturing():
            self._recorder.before_update(optimizer)

    def _after_update(self, optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling() and self._recorder is not None:
            self._recorder.after_update(optimizer)
            if self._resume is not None:
                self._is_low_precision |= may_have_low_precision(optimizer)

    def _report(self, resume: _Resume, repeat: StepRecorder) -> None:
        own = Comparison()
        console = self._snapshots.console
        # What the loaders found while they returned to their position. None if they compared nothing.
        is_same_data = findings.take_data_comparison()
        if resume.ranks != self._ranks.size:
            console.show(
                f"Resumed from step {resume.step} with another number of ranks, so it is not checked."
            )
            return
        repeat.flush(waits=True)
        if resume.first_attempt is not None and not repeat.has_failed:
            tolerance = 0.0 if _is_deterministic() else fingerprints.TOLERANCE
            own = fingerprints.compare(
                resume.first_attempt, repeat.fingerprint, tolerance, is_low_precision=self._is_low_precision
            )
        if is_same_data is not None:
            (own.equal if is_same_data else own.different).append(DATA)
        by_rank = [Comparison(**fields) for fields in self._ranks.gather(asdict(own))]
        line, differs = fingerprints.describe(resume.step, by_rank, is_seeded=was_seeded())
        exit_if_warm_start_differs(self._ranks, by_rank, step_differs=differs)
        if differs:
            console.warn("resume", line)
        else:
            console.show(line)

    def _record(self, saved: Saved) -> None:
        self._recorder = StepRecorder(saved.name, self._optimizers, partial(self._store, saved))

    def _store(self, saved: Saved, fingerprint: Fingerprint) -> None:
        content = encode(fingerprint)
        if saved.slot is not None:
            saved.slot.fingerprint = content
        # ``next_rates`` is recorded last, so the file is written only when the step is complete.
        if saved.is_checkpoint and fingerprint.next_rates is not None:
            self._writer.submit(partial(self._write, content))

    def _write(self, content: bytes) -> None:
        with suppress(OSError):  # the checkpoint's own write reports a failing disk
            self._snapshots.directory.storage.put(fingerprint_file(self._ranks.rank), content)

    def _stored(self, resumed: Resumed) -> bytes:
        if resumed.slot is not None and (content := resumed.slot.fingerprint):
            return content
        try:
            storage = self._snapshots.directory.storage
            return storage.read(fingerprint_file(self._ranks.rank), FINGERPRINT_BYTES_MAX)
        except OSError:
            return b""


def _is_capturing() -> bool:
    """A CUDA graph would repeat the copies in every step."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def _is_deterministic() -> bool:
    is_enforced = not torch.is_deterministic_algorithms_warn_only_enabled()
    return bool(torch.are_deterministic_algorithms_enabled() and is_enforced)
