"""``Session``: resumes one ``JobState``, and saves it until training ends or is told to stop.

``Checkpointer`` and the trainer front ends each use one per training, and make these calls::

    session = Session(...)          # loads the newest state
    session.finish_resume()
    for batch in loader:
        session.batch_fetched(batch)
        session.vote(step)          # optional: starts the all-reduce that decides whether to save or stop
        optimizer.step()            # a hook waits for the copy of the last snapshot
        session.end_step(step)      # may take a snapshot, or save and exit
    session.close()

A rank that has run out of batches calls ``discard_vote`` instead, and then no rank saves that step.

How training ends decides what is written to disk:

- ``close``, a stop signal or the first Ctrl-C: the live state. The last two wait for the end of the step.
- ``close`` between an update and its ``end_step``: the newest snapshot, as the live state is inconsistent.
- ``close_after_error``: the newest snapshot, unless the launcher holds it.
- A second Ctrl-C: nothing.
- The exit of a script that has not closed: as for ``close`` or an error, without waiting for other ranks.

``Snapshotter`` does the saving. ``SessionObservers`` passes the events to the parts that only watch.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from procguard.adapters.tested_versions import warn_of_untested_versions
from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.at_exit import finish_at_exit
from procguard.adapters.torch.checkpointing.ctrl_c import CtrlC, warn_of_unfinished_step
from procguard.adapters.torch.checkpointing.protection import RestoreCheck
from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.settings import ScriptSettings
from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.one_world.observers import SessionObservers
from procguard.adapters.torch.state.job import JobState
from procguard.client.progress import pause_progress, report_progress, resuming, set_hang_timeout
from procguard.client.script_exit import script_exit
from procguard.client.step.work import require_positive_timedelta
from procguard.client.stop_signals import StopSignals
from procguard.client.stop_timer import stop_timer
from procguard.client.uncaught import install_exit_hook
from procguard.containment.causes import is_device_fault
from procguard.containment.observers import check_disabled_names
from procguard.env import HAS_STATE, TrainerSettings
from procguard.errors import UsageError
from procguard.exit_codes import STOPPED
from procguard.snapshots.keeper import announce_directory
from procguard.snapshots.options import STOP_SIGNALS, CheckpointOptions
from procguard.snapshots.schedule import OVERHEAD
from procguard.snapshots.storage.interface import Storage

TIMEOUT = timedelta(minutes=10)
SIGNALED = 2
"""A rank's cause for a stop. It is 1 after ``request_stop``, and otherwise 0."""

_log = logging.getLogger(__name__)


def checkpoint_options(arguments: dict[str, Any]) -> CheckpointOptions:
    """Remove the checkpoint settings from ``arguments``. Call this first, so that errors are reported."""
    install_exit_hook()
    check_disabled_names()
    options = CheckpointOptions.pop_from(arguments)
    if options is None:
        raise UsageError("checkpoint_dir is None; pass a directory, or use procguard-run --checkpoint-dir")
    announce_directory(options.checkpoint_dir)
    return options


def world_ranks() -> RankGroup:
    """Create ProcGuard's own group of all ranks. This is a collective call."""
    return RankGroup(dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else RankGroup(0, 1)


class Session:
    """One rank's snapshots and checkpoints, from the resume to the end of a training.

    The constructor loads the newest state, and is a collective call. ``finish_resume`` completes that.

    Args:
        earlier_steps: the steps of the script's earlier trainings. The launcher needs a rising step.
        loads_again: whether ``load_again`` may follow. Preparing for it slows the first load.
        needs_every_rank, overhead: see ``Snapshotter``.
        stop_signals, timeout: see ``Checkpointer``.

    Attributes:
        step: the number of completed steps, including those before a resume.
        may_only_evaluate: whether a close without any new step leaves the training unfinished.
    """

    def __init__(
        self,
        options: CheckpointOptions,
        state: JobState,
        settings: ScriptSettings,
        *,
        ranks: RankGroup | None = None,
        earlier_steps: int = 0,
        loads_again: bool = True,
        needs_every_rank: bool = False,
        overhead: float = OVERHEAD,
        stop_signals: Sequence[str | int] = STOP_SIGNALS,
        timeout: timedelta = TIMEOUT,
    ) -> None:
        warn_of_untested_versions()
        environment = TrainerSettings.read()
        timeout = require_positive_timedelta("timeout", environment.timeout or timeout)
        self._state = state
        self._settings = settings
        self.signals = StopSignals(stop_signals)
        self._ctrl_c = CtrlC()
        self.step = 0
        self._earlier_steps = earlier_steps
        self._pid = os.getpid()
        self._wants_stop = self._was_signaled = self._is_closed = False
        self._resumed: Resumed | None = None
        self.ranks = ranks or world_ranks()
        self._snapshots = Snapshotter(
            options,
            self.ranks,
            state.model,
            self._save,
            settings,
            signals=self.signals,
            may_diverge=True,
            needs_every_rank=needs_every_rank,
            overhead=overhead,
            check=RestoreCheck(self._rehearse, raises_at_start=bool(state.objects), caveat=state.caveat),
        )
        with resuming():
            self._snapshots.resume(self._read, self._load, reads_again=loads_again)
            self._description = state.describe_model()
        self.may_only_evaluate = False
        # After a restart, earlier attempts may have trained all steps.
        self._untrained_step = self.step if self.step and not HAS_STATE.read(os.environ) else None
        self._updates = _Updates(state, self._snapshots, settings)
        self._observers = SessionObservers(self._snapshots, self.ranks, state, self.step, self._resumed)
        self._snapshots.may_save = self._observers.may_save
        self.signals.install(self._on_signal)
        # With a launcher's snapshots, the launcher itself saves the job after Ctrl-C.
        if not self._snapshots.outlives_process:
            self._ctrl_c.install()
        self._timer = stop_timer(environment.stop_at, self.request_stop)
        script_exit.watch()
        atexit.register(self._at_exit)
        set_hang_timeout(self, timeout.total_seconds())
        if earlier_steps:
            self._snapshots.announce_earlier_steps(earlier_steps)

    # --- resuming -----------------------------------------------------------------------------------

    @property
    def is_resuming(self) -> bool:
        """Whether a state was loaded, and ``finish_resume`` has not been called yet."""
        return self._resumed is not None

    def load_again(self) -> None:
        """Undo whatever the script has changed since the load. Unchanged tensors are not read again."""
        assert self._resumed is not None
        with pause_progress("resume"):
            self._load(
                self._resumed._replace(state=self._snapshots.read_state(self._read, self._resumed.reader))
            )

    def finish_resume(self, *, has_replayed: bool = False) -> None:
        if self._resumed is not None:
            self._observers.resumed(self._resumed)
        self._resumed = None
        self._snapshots.files.close()
        self._state.finish_loading(has_replayed=has_replayed)

    def _read(self, reader: Reader) -> dict[str, Any]:
        try:
            return self._state.read(reader.skeleton, partial(reader.read, model=self._state.model))
        except UsageError as error:
            raise self._snapshots.mismatch_error(str(error)) from None

    def _rehearse(self, reader: Reader) -> list[str]:
        """Validate the first snapshot as a resume would, without loading it. Return what it lacks."""
        return self._state.rehearse(reader.skeleton, partial(reader.read, model=self._state.model))

    def _load(self, resumed: Resumed) -> None:
        self.step = resumed.reader.part.step
        self._state.load(resumed.state, resumed.reader.skeleton, self.step)
        # Keep the reader for ``load_again``, but free the loaded values.
        self._resumed = resumed._replace(state={})

    # --- each step ----------------------------------------------------------------------------------

    def _save(self) -> dict[str, Any]:
        progress = {"step": self.step, "numbers": self._observers.numbers_to_save()}
        return {"progress": progress} | self._state.save() | self._description.entry()

    def batch_fetched(self, batch: Any) -> None:
        """Call with each batch that the training loop receives, after the ``end_step`` that precedes it."""
        self._observers.notify(lambda observer: observer.batch_fetched(batch))

    def vote(self, step: int) -> None:
        """Start the vote on ``step``, unless one is in progress.

        Call on all ranks before the optimizer step that completes ``step``, if that is known.

        The ranks' vote then overlaps with the update. At the end of the step, it would be a barrier.
        """
        if not self._snapshots.is_voting:
            wants_stop = self._wants_stop or self._ctrl_c.is_pending
            self._snapshots.vote(max(self.step + 1, step), wants_stop=wants_stop)

    def end_step(self, step: int, *, copies_in_background: bool) -> None:
        """Take a snapshot if one is due. See ``Checkpointer.end_step``.

        The count advances, unless a rank has called ``discard_vote`` instead.
        """
        if self._is_closed:
            raise UsageError("this Checkpointer is closed")
        self._state.step_ended()
        self._observers.compare_repeated_step()
        step = max(self.step + 1, step)
        self._observers.notify(lambda observer: observer.step_ended(step))
        report_progress(self._earlier_steps + step)
        # Edited settings are logged once: at the first update, the end of a step or the close.
        self._settings.report()
        self._ctrl_c.step_ended()
        self._updates.is_mid_step = False
        self.vote(step)
        if self.is_vote_discarded():
            self.skip_step(step)
            return
        self.step = step
        is_stopping = self._snapshots.step_ended(step)
        self._observers.notify(lambda observer: observer.step_agreed())
        # The copy may continue only if a hook can make the next update wait for it.
        if not (copies_in_background and self._updates.are_hooked):
            self._snapshots.wait()
        if is_stopping:
            self._save_and_stop(step)

    def _save_and_stop(self, step: int) -> None:
        """Write a checkpoint. Then exit after a stop request, or raise ``KeyboardInterrupt`` after Ctrl-C."""
        # The vote has one flag for all causes.
        causes = self.ranks.gather(SIGNALED if self._was_signaled else int(self._wants_stop))
        if any(causes):
            if set(causes) == {0, SIGNALED} and (launcher := self._snapshots.launcher) is not None:
                launcher.announce_partial_signal(was_signaled=causes[self.ranks.rank] == SIGNALED)
            self._snapshots.announce_stop()
            with suppress(SystemExit):  # from the script's own signal handler
                self._close(has_failed=False)
            raise SystemExit(STOPPED)
        self._observers.check_last_weights(step)
        with pause_progress("checkpoint"):
            self._ctrl_c.save_and_raise(
                partial(self._snapshots.finish, step, has_failed=False, wait_for_ranks=True)
            )

    def discard_vote(self) -> None:
        """Let the other ranks continue without saving their step. This does not wait for them."""
        self.collect_discarded_vote()
        self._snapshots.vote(None)

    def collect_discarded_vote(self) -> None:
        """Wait for the all-reduce of an earlier ``discard_vote``, if any, so that the next vote can begin."""
        self._snapshots.is_vote_discarded()

    def is_vote_discarded(self) -> bool:
        """Wait for the vote. If a rank has discarded it, end it and return True."""
        return self._snapshots.is_vote_discarded()

    def skip_step(self, step: int) -> None:
        """Replace ``end_step`` for a step whose vote was discarded. This is not a collective."""
        self._observers.notify(lambda observer: observer.step_skipped())
        report_progress(self._earlier_steps + step)

    def wait(self) -> None:
        self._snapshots.wait()

    def request_stop(self) -> None:
        self._wants_stop = True

    def _on_signal(self, name: str) -> None:
        self._wants_stop = self._was_signaled = True

    def is_preempted(self) -> bool:
        """Return whether a rank has got a stop signal, and a launcher holds a snapshot. Collective."""
        can_go_back = self._snapshots.outlives_process and self.step > 0
        return can_go_back and any(self.ranks.gather(self._was_signaled))

    @property
    def storage(self) -> Storage:
        """The storage of the checkpoint directory."""
        return self._snapshots.directory.storage

    def warn(self, topic: str, text: str) -> None:
        """Show a warning now, in the launcher's last line, and in the report. Call on all ranks."""
        self._snapshots.console.warn(topic, text)

    def announce_early_exit(self) -> None:
        self._snapshots.announce_early_exit()

    def status(self) -> CheckpointStatus:
        return self._snapshots.status()

    # --- closing ------------------------------------------------------------------------------------

    def close(self) -> None:
        """Write the final checkpoint. See ``Checkpointer.close``."""
        error = sys.exc_info()[1]  # a script may call this in a ``finally`` block
        updates = self._updates
        is_complete = error is None and not (self._wants_stop or self._ctrl_c.was_raised)
        if self.may_only_evaluate and self.step == self._untrained_step:
            is_complete = False
        # Without optimizer hooks, the error may have interrupted an update, so assume that it has.
        updates.is_mid_step |= isinstance(error, Exception) and not updates.are_hooked
        if isinstance(error, Exception) and not (self._is_closed or updates.is_mid_step):
            warn_of_unfinished_step(self.step)
        self._close(has_failed=self._ctrl_c.is_urgent, is_complete=is_complete)
        self._ctrl_c.raise_if_pending()

    def close_after_error(self) -> None:
        try:
            self._close(has_failed=True)
        except RuntimeError as error:
            if not is_device_fault(str(error)):  # that would only repeat the script's error, in another place
                raise
        self._ctrl_c.raise_if_pending()

    def close_after_exit(self) -> None:
        """Close after a ``SystemExit``, and exit with ``STOPPED`` if a stop signal has caused it.

        A nested Lightning trainer answers that signal with status 0, so the job would seem to have finished.
        """
        is_stopped = self._was_signaled and not self._is_closed
        if is_stopped:
            self._snapshots.announce_stop()
        with suppress(SystemExit):  # from the script's own signal handler
            self.close_after_error()
        if is_stopped:
            raise SystemExit(STOPPED)

    def _at_exit(self) -> None:
        if os.getpid() == self._pid:
            finish_at_exit(partial(self._close, waits=False), "checkpointer.close()")

    def _close(self, *, has_failed: bool, waits: bool = True, is_complete: bool = False) -> None:
        """Write the final checkpoint, once. ``has_failed`` means an exception or a second Ctrl-C."""
        if self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        try:
            self._finish(has_failed=has_failed, waits=waits, is_complete=is_complete)
        finally:
            self._release()

    def _finish(self, *, has_failed: bool, waits: bool, is_complete: bool) -> None:
        is_mid_step = self._updates.is_mid_step
        set_hang_timeout(self, 0.0)
        if has_failed or isinstance(sys.exc_info()[1], Exception):
            self._observers.notify(lambda observer: observer.training_failed())
        if not has_failed:
            self._settings.report()
            self._observers.check_last_weights(self.step + 1 if is_mid_step else self.step)
        elif self._ctrl_c.is_pending and not is_mid_step:
            # Ctrl-C may have caused the error, by ending a loader's workers. So save the live state as it has
            # announced, but do not count on the other ranks.
            warn_of_unfinished_step(self.step)
            has_failed = False
            waits = False
        if is_mid_step and not has_failed:
            _log.warning("The last update is not saved; call end_step() before you leave the loop")
        is_second_ctrl_c = has_failed and self._ctrl_c.is_urgent
        if not is_second_ctrl_c:
            with pause_progress("checkpoint"):
                self._snapshots.finish(
                    None if is_mid_step else self.step,  # None selects the newest snapshot
                    has_failed=has_failed,
                    wait_for_ranks=waits,
                    is_complete=is_complete and not is_mid_step,
                )

    def _release(self) -> None:
        atexit.unregister(self._at_exit)
        self._observers.close()
        self._updates.close()
        self._ctrl_c.close()
        self._timer.cancel()
        self._snapshots.close()
        self.signals.close()


class _Updates:
    """Makes each optimizer step wait for the background copy of the last snapshot.

    Attributes:
        are_hooked: whether a hook precedes each update. False for an engine such as DeepSpeed, which
            writes through ``.data`` and may skip ``optimizer.step``.
        is_mid_step: whether the weights may have been updated since the last step ended.
    """

    def __init__(self, state: JobState, snapshots: Snapshotter, settings: ScriptSettings) -> None:
        self._model = state.model.model
        self._snapshots = snapshots
        self._settings = settings
        optimizers = (
            []
            if state.engine
            else [optimizer for optimizer in state.optimizers if isinstance(optimizer, torch.optim.Optimizer)]
        )
        self._hooks = []
        for optimizer in optimizers:
            with suppress(AttributeError):  # a wrapper, such as ``PostLocalSGDOptimizer``, has no hooks
                self._hooks.append(optimizer.register_step_pre_hook(self._before_update))
        self.are_hooked = 0 < len(self._hooks) == len(optimizers)
        self.is_mid_step = False
        self._trains_model = WeakKeyDictionary[Any, bool]()
        self._hooks.append(register_optimizer_step_pre_hook(self._before_any_update))

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    @internals.outside_of_dynamo
    def _before_update(self, *_: Any) -> None:
        self._snapshots.wait()
        self._settings.report()
        self.is_mid_step = True

    @internals.outside_of_dynamo
    def _before_any_update(self, optimizer: Any, *_: Any) -> None:
        """Also wait in an optimizer of the model that the script has not passed.

        A fused one does not advance the version counters that would mark its tensors for an early copy.
        """
        self.is_mid_step |= not self.are_hooked
        if optimizer not in self._trains_model:
            own = set(map(id, self._model.parameters()))
            self._trains_model[optimizer] = not own.isdisjoint(map(id, parameters_of(optimizer)))
        if self._trains_model[optimizer]:
            self._snapshots.wait()
