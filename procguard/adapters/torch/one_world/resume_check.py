"""Records the step after each snapshot, and compares it with its repeat after a restart.

The record is a *fingerprint*: samples of the step's batches, gradients and weights, which are stored with the
snapshot. A resume from that snapshot trains the same step again. If the fingerprints differ, some state may
not have been restored, and the user is warned. A *warm* attempt, whose workers were prepared ahead of the
restart, is retried in new processes instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.snapshotter import Saved, Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.step_observer import StepObserver
from procguard.adapters.torch.one_world.step_recorder import StepRecorder, may_have_low_precision
from procguard.adapters.torch.state import findings
from procguard.containment.parts import RESUME_CHECK
from procguard.snapshots import fingerprints
from procguard.snapshots.fingerprint_format import decode, encode, fingerprint_file
from procguard.snapshots.fingerprints import DATA, Comparison, Fingerprint
from procguard.snapshots.slots import FINGERPRINT_BYTES_MAX
from procguard.system.threads import JobThread

CLOSE_TIMEOUT_S = 2.0


class ResumeCheck(StepObserver):
    """One rank's part of the check. ``SessionObservers`` combines the results of all ranks."""

    def __init__(self, snapshots: Snapshotter, ranks: RankGroup, optimizers: Sequence[Any]) -> None:
        self._snapshots = snapshots
        self._ranks = ranks
        self._optimizers = optimizers
        self._recorder: StepRecorder | None = None
        self._first_attempt: Fingerprint | None = None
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

        This is called when the script is about to continue. ``was_faulty`` means that a NaN may have
        begun in this step of the first attempt. The repeat should then differ, so it is not compared.
        """
        part = resumed.reader.part
        is_own = (part.rank, part.ranks) == (self._ranks.rank, self._ranks.size)
        first_attempt = decode(self._stored(resumed), part.snapshot) if is_own and not was_faulty else None
        self._first_attempt = first_attempt
        # Without an earlier fingerprint, store this attempt's for the next restart. Otherwise, store nothing.
        # ``slot`` is None if the state came from disk.
        if first_attempt is None and is_own:
            self._record(Saved(part.snapshot, resumed.slot, is_checkpoint=resumed.slot is None))
        else:
            self._record(Saved(part.snapshot, None, is_checkpoint=False))

    def batch_fetched(self, batch: Any) -> None:
        if self._recorder is not None:
            self._recorder.batch_fetched(batch)

    def compare(self) -> Comparison:
        """Compare the step that has just ended, the first after ``resumed``, with the first attempt."""
        repeat = self._recorder
        assert repeat is not None
        repeat.step_ended()
        repeat.flush(waits=True)
        own = Comparison()
        if self._first_attempt is not None and not repeat.has_failed:
            tolerance = 0.0 if _is_deterministic() else fingerprints.TOLERANCE
            own = fingerprints.compare(
                self._first_attempt, repeat.fingerprint, tolerance, is_low_precision=self._is_low_precision
            )
        self._first_attempt = None
        # What the loaders found while they returned to their position. None if they compared nothing.
        if (is_same_data := findings.take_data_comparison()) is not None:
            (own.equal if is_same_data else own.different).append(DATA)
        return own

    def step_agreed(self) -> None:
        """Finish the current fingerprint, and begin another if this step was saved."""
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

    def training_failed(self) -> None:
        if self._recorder is not None:
            self._recorder.step_raised()

    def close(self) -> None:
        self._recorder = None
        for hook in self._hooks:
            hook.remove()
        self._writer.close(CLOSE_TIMEOUT_S)

    # Dynamo traces these hooks, and must return from them before it reaches the boundary.
    def _before_update(self, optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling() and self._recorder is not None:
            RESUME_CHECK.call(self._open_update, self._recorder, optimizer)

    def _after_update(self, optimizer: Any, *_: Any) -> None:
        if not torch.compiler.is_compiling() and self._recorder is not None:
            RESUME_CHECK.call(self._close_update, self._recorder, optimizer)

    def _open_update(self, recorder: StepRecorder, optimizer: Any) -> None:
        if not _is_capturing():
            recorder.before_update(optimizer)

    def _close_update(self, recorder: StepRecorder, optimizer: Any) -> None:
        recorder.after_update(optimizer)
        if self._first_attempt is not None:
            self._is_low_precision |= may_have_low_precision(optimizer)

    def _record(self, saved: Saved) -> None:
        self._recorder = StepRecorder(saved.name, self._optimizers, partial(self._store, saved))

    def _store(self, saved: Saved, fingerprint: Fingerprint) -> None:
        content = encode(fingerprint)
        if saved.slot is not None:
            saved.slot.fingerprint = content
        # ``next_rates`` is recorded last, so the file is written only when the step is complete.
        if saved.is_checkpoint and fingerprint.next_rates is not None:
            self._writer.submit(partial(self._write, content))

    @RESUME_CHECK.function()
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
