"""The front end behind ``Checkpointer(loader=...)``: counts a script's epochs, and ends its steps.

``ScriptLoaders`` intercepts the loader, and ``Updates`` hooks the optimizers. They call this module::

    for epoch in checkpointer.epochs(10):   # _run: _end_epoch, _begin_epoch, and finally _finish
        sampler.set_epoch(epoch)            # the *top* of the epoch
        for batch in loader:                # pass_continues, end_step, batch_fetched; or pass_ended
            loss(batch).backward()
            optimizer.step()                # _updated
        validate()

A step ends, and may be saved, at the first request for a batch after its update. So an epoch's last step
includes the validation and the next top. ``Attendance`` ends it together with the other ranks, whose *passes*
(iterations over the loader) may have other lengths. ``EpochMachine`` keeps the counters.

To resume at batch 40 of epoch 3, ``Session`` calls ``load``, and ``epochs`` begins at 3. The script repeats
the top. At its first request, ``returning`` undoes the top's effects, and the loader moves to batch 40.

How the loop ends decides what is saved:

- After the last epoch, ``_finish`` writes the live state.
- After ``break`` or ``return``, ``leave`` does too, and records that a restart must not train further.
- After an exception, ``close_after_error`` keeps only the newest snapshot. ``leave`` does the same after a
  stop signal, or after a caught exception in the middle of a step. So does ``_at_exit`` for an open loop.
"""

from __future__ import annotations

import atexit
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, TypedDict

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch.checkpointing.at_exit import fail_at_exit, warn_of_unsaved_steps
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.internals.frames import consumer_code, is_leaving_loop, is_raising_in
from procguard.adapters.torch.one_world import early_exit
from procguard.adapters.torch.one_world.attendance import Attendance
from procguard.adapters.torch.one_world.epochs.machine import EpochMachine, Phase
from procguard.adapters.torch.one_world.epochs.top import EpochTop
from procguard.adapters.torch.one_world.session import Session
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.data.records import ScriptLoadersRecord
from procguard.adapters.torch.state.data.script_loaders import ScriptLoaders
from procguard.adapters.torch.state.job import Part
from procguard.adapters.torch.state.script.forgotten import ForgottenState
from procguard.adapters.torch.state.script.updates import Updates
from procguard.adapters.torch.state.script.variables import generators_in
from procguard.client.progress import report_progress
from procguard.client.script_exit import Ending, script_exit
from procguard.errors import CheckpointError, UsageError
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class _OptionalEpochsEntries(TypedDict, total=False):
    missed_steps: int
    """How many of the job's steps this rank has not trained, because its passes were shorter."""


class EpochsRecord(_OptionalEpochsEntries):
    epoch: int
    random: rng.Sources
    """The RNG state at the top of the epoch, where the script may draw a subset or build a loader."""
    scalars: list[dict[str, Any]]
    """The script's variables at that point. It may derive a batch size from one, and then change it."""
    loaders: ScriptLoadersRecord
    left_by: tuple[str, int] | None
    """The launch and the ID of the process, if the script has left the loop early."""


class EpochLoop:
    """The part of the job's state that is the position of a hand-written loop.

    Args:
        objects: the values of ``Checkpointer(state=...)``.
        engine: a DeepSpeed engine, which counts its own updates.
    """

    record_type = EpochsRecord
    _session: Session
    _attendance: Attendance
    _forgotten: ForgottenState
    """Only warns of objects that training changes, but that are not saved."""

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Any], objects: Sequence[Any], engine: Any = None
    ) -> None:
        self._model = model
        self._engine = engine
        generators = generators_in(objects)
        self._rank: int = dist.get_rank() if dist.is_initialized() else 0
        self._ranks: int = dist.get_world_size() if dist.is_initialized() else 1
        self.loaders = ScriptLoaders(self, self._ranks, generators, report_progress)
        declared = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        self._updates = Updates([*optimizers, *declared] if engine is None else [], self._updated)
        self._top = EpochTop(objects, generators, self._updates)
        self._left_by: early_exit.Process | None = None
        self._unraised: CheckpointError | None = None
        """The error of a final checkpoint that was written in the generator's finalizer."""
        self._machine = EpochMachine()
        self._engine_steps = 0
        self._was_training = False
        """The model's mode at the latest update."""
        self._has_warned = False

    @property
    def caveat(self) -> str:
        return self.loaders.caveat

    @property
    def parts(self) -> dict[str, Part]:
        return {"epochs": self, "gradients": self._updates}

    @property
    def _is_resuming(self) -> bool:
        """Whether a position was loaded, and ``loaders.return_to_position`` has not been called yet."""
        return self.loaders.saved is not None

    @contextmanager
    def following(self, loaders: Sequence[Any]) -> Iterator[None]:
        """Follow ``loaders`` from now on, unless the block fails."""
        try:
            for loader in loaders:
                self.follow(loader)
            yield
        except BaseException:
            self._detach()
            raise

    def follow(self, loader: Any) -> None:
        if self._machine.phase is not Phase.CLOSED:
            self.loaders.add(loader)

    def attach(self, session: Session, forgotten: ForgottenState) -> None:
        """Connect the loop to the session, which has loaded any saved state."""
        if session.is_resuming and self.loaders.saved is None:
            session.close_after_error()
            raise UsageError(
                f"step {session.step} was saved without loader=, so its epoch and batch are unknown; finish "
                "that job with its earlier script, or choose another checkpoint directory"
            )
        self._session = session
        self._forgotten = forgotten
        self._attendance = Attendance(session)
        self._machine.steps = session.step - self._machine.missed_steps
        self._engine_steps = getattr(self._engine, "global_steps", 0)
        # This runs before the session's exit handler, which would save the middle of a step.
        atexit.register(self._at_exit)

    def save(self) -> EpochsRecord:
        return EpochsRecord(
            epoch=self._machine.epoch,
            random=self._top.random,
            scalars=self._top.scalars,
            loaders=self.loaders.save(),
            left_by=self._left_by,
            missed_steps=self._session.step - self._machine.steps,
        )

    def layout(self) -> None:
        """The record has no sharded tensors, and ``save`` does not work during a resume."""

    def load(self, record: EpochsRecord) -> list[str]:
        # ``returning`` loads the state a second time, which must not reset the running loop.
        if self._machine.phase is Phase.CREATED:
            self._machine.epoch = record["epoch"]
            self._top.random = record["random"]
            self._left_by = record["left_by"]
            self._top.scalars = record["scalars"]
            self.loaders.saved = record["loaders"]
            self._machine.missed_steps = record.get("missed_steps", 0)
        return []

    # --- epochs -------------------------------------------------------------------------------------

    def epochs(self, start: int, stop: int) -> Iterator[int]:
        self._machine.begin()
        self._top.record_hyperparameters()
        if not self._is_resuming:
            self._machine.epoch = start
        elif self._stays_out_of_loop():
            # The script had stopped early, and was interrupted after its loop. Yield no epoch, so that only
            # the rest of it runs.
            stop = self._machine.epoch
            self._session.announce_early_exit()
            self._record_end_at_exit()
        self._left_by = None
        return self._run(stop)

    def _run(self, stop: int) -> Iterator[int]:
        """Yield the epochs. If the script closes this generator, tell a ``break`` from an exception."""
        # Both arrive as ``GeneratorExit``, so only the frame of the script's loop can tell them apart.
        consumer = consumer_code()
        while self._machine.epoch < stop:
            self._begin_epoch()
            try:
                yield self._machine.epoch
            except GeneratorExit:
                if is_leaving_loop():
                    self._leave_in_finalizer()
                elif is_raising_in(consumer):
                    self.poll_updates()
                    self._machine.error_raised()
                raise
            if self._machine.phase is Phase.CLOSED:
                return
            if self._is_resuming:
                raise UsageError(
                    f"the resumed epoch {self._machine.epoch} did not read the loader where it was saved; "
                    "pass the same loaders in the same order, or choose another checkpoint directory"
                )
            is_followed = self._machine.has_epoch_read_loader
            self._end_epoch()
            # No request for a batch will end this step.
            if self.is_step_complete and not is_followed:
                self._end_unfollowed_epoch()
        self._finish()

    def _begin_epoch(self) -> None:
        """Record the RNG state and the variables at the top of an epoch, or restore them in a resume."""
        saved = self.loaders.saved
        if saved is None:
            self._top.record()
        elif saved["leader"] is None:
            # No loader was being read: the job was saved between two epochs, so this top has never run.
            self.loaders.return_to_position()
            self._top.record()
        else:
            self._top.begin_repeat()
        self.poll_updates()
        self._machine.begin_epoch()
        self.loaders.begin_epoch()

    def _end_epoch(self) -> None:
        self._machine.end_epoch()
        self._updates.end_epoch()
        self._forgotten.epoch_ended()
        self.loaders.end_epoch()

    def _end_unfollowed_epoch(self) -> None:
        if self._machine.has_epoch_trained and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "An epoch has trained without reading a loader of the Checkpointer in the training thread, "
                "so the job is saved only between epochs. Pass the object that the loop iterates over as "
                "loader=, or call checkpointer.follow() with each epoch's new loader"
            )
        self.pass_continues()
        self.end_step()

    # --- steps --------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of steps that this rank has trained."""
        self.poll_updates()
        return self._machine.steps

    @property
    def _job_step(self) -> int:
        """``step`` plus the steps that only its peers had batches for. ``session.step`` follows it."""
        return self.step + self._machine.missed_steps

    @property
    def is_step_complete(self) -> bool:
        self.poll_updates()
        return self._machine.is_step_complete

    def report_update(self) -> None:
        """Count the script's ``end_step()`` as an update, unless an optimizer or engine shows them.

        A script may call it for each micro-batch, and a snapshot must not interrupt gradient accumulation.
        """
        if not self._updates.optimizers and self._engine is None:
            self._updated()

    def poll_updates(self) -> None:
        """Count an update that could not report itself: a compiled optimizer's, or DeepSpeed's."""
        self._updates.poll()
        if self._engine is not None and self._engine.global_steps != self._engine_steps:
            self._engine_steps = self._engine.global_steps
            self._updated()

    def _updated(self) -> None:
        is_resuming = self.loaders.saved is not None
        if not is_resuming and self._machine.updated():
            self._was_training = self._model.training
            self.loaders.updated()

    def is_evaluating(self) -> bool:
        """Guess whether a pass that begins now only evaluates. ``ScriptLoaders`` calls this."""
        has_left_training_mode = self._was_training and not self._model.training
        return not torch.is_grad_enabled() or (has_left_training_mode and self._machine.has_epoch_trained)

    def pass_ended(self) -> None:
        """Record that this rank has no further training batch, although its peers may have."""
        self._machine.loader_read()
        if self._machine.is_in_loop:
            self._attendance.leave(self._machine.epoch, self._job_step)

    def pass_continues(self, *, may_evaluate: bool = False) -> None:
        """Record that this rank takes part in the steps again, after any ``pass_ended``."""
        if self._attendance.come_back(self._machine.epoch, self._job_step, may_evaluate=may_evaluate):
            # The last epoch's passes had different lengths, so all ranks now end a step together.
            self._machine.peers_wait()

    def end_step(self, *, is_inside_pass: bool = False) -> None:
        """End the step with the other ranks. Raises ``SystemExit`` if they have agreed to stop."""
        self._machine.end_step()
        self._forgotten.step_ended(followed.loader for followed in self.loaders.followed)
        try:
            self._attendance.end_step(self._job_step, is_inside_pass=is_inside_pass)
        except SystemExit:
            self._detach()
            raise
        finally:
            self._machine.job_reached(self._session.step)

    def batch_fetched(self, batch: Any, *, is_leading: bool, is_evaluation: bool) -> None:
        """Record a batch. Of several loaders, the *leading* one is that whose requests end the steps."""
        if is_leading:
            self._machine.batch_fetched(is_evaluation=is_evaluation)
        if is_leading and not is_evaluation:
            self._updates.begin_batch()
        is_resuming = self.loaders.saved is not None
        if not (is_evaluation or is_resuming):
            self._session.batch_fetched(batch)

    # --- resuming -----------------------------------------------------------------------------------

    @contextmanager
    def returning(self) -> Iterator[None]:
        """Undo the repeated top, and complete the resume once the block has repositioned the loaders."""
        self._top.end_repeat()
        self._session.load_again()
        self._top.restore_hyperparameters()
        yield
        self._session.finish_resume(has_replayed=True)

    def _stays_out_of_loop(self) -> bool:
        """Return whether the script has left the loop early before, and must not train again.

        A script that stops early and then crashes in its final test must repeat only the test. A script that
        leaves at a time limit and exits normally trains further in its next launch. See ``early_exit``.

        Collective, because only the nodes that were not replaced can recognize a restart.
        """
        if self._left_by is None:
            return False
        was_interrupted = early_exit.was_interrupted(self._left_by, self._session.storage, self._session.step)
        return any(RankGroup(self._rank, self._ranks).gather(was_interrupted))

    def _record_end_at_exit(self) -> None:
        if self._rank == 0:
            early_exit.record_end_at_exit(self._session.storage, self._session.step)

    # --- closing ------------------------------------------------------------------------------------

    def _leave_in_finalizer(self) -> None:
        """Python ignores a finalizer's errors, so keep one for ``Checkpointer.close`` or for the exit."""
        try:
            self.leave()
        except CheckpointError as error:
            self._unraised = error
            atexit.register(self._at_exit)

    def _at_exit(self) -> None:
        if self._unraised is not None:
            fail_at_exit(self._unraised)
        elif self._has_unsaved_steps and script_exit.ending() is not Ending.FAILURE:
            warn_of_unsaved_steps("checkpointer.close()")
        self.close_after_error()

    def leave(self) -> None:
        """Save a loop that the script has left early."""
        if (error := self._unraised) is not None:
            self._unraised = None
            atexit.unregister(self._at_exit)
            raise error
        if self._machine.phase is Phase.CLOSED:
            return
        if self._machine.phase is Phase.INTERRUPTED:  # the script has caught the error
            self.close_after_error()
            return
        self._rejoin_for_last_step()
        if self._has_unsaved_steps and self._session.is_preempted():
            # The signal may or may not be why the script leaves. From the last snapshot, it decides again.
            self.close_after_error()
            return
        self._save_early_exit()

    def _save_early_exit(self) -> None:
        self._left_by = early_exit.this_process()
        self._session.announce_early_exit()
        if not self._is_resuming:
            is_inside_pass = self.loaders.leave_pass()
            if not is_inside_pass:  # as in early stopping, so the epoch counts as complete
                self.poll_updates()
                self._end_epoch()
        with suppress(SystemExit):  # training has ended anyway, and a generator's finalizer cannot exit
            self._finish()
        self._record_end_at_exit()

    def _rejoin_for_last_step(self) -> None:
        """Stop training. A rank whose pass has ended must first return, since all ranks end the last step."""
        self.pass_continues()
        self._stop_training()

    def _stop_training(self) -> None:
        self._machine.stop_training()
        self._attendance.close()

    @property
    def _has_unsaved_steps(self) -> bool:
        return self._attendance.has_skipped or self._job_step > self._session.step

    def _finish(self) -> None:
        """End the remaining steps, and write the final checkpoint."""
        self._rejoin_for_last_step()
        try:
            if self._is_resuming and self._machine.phase is Phase.CLOSING:
                _log.warning(
                    "Resuming after the last epoch, so the loop assigns no variables. If the rest of the "
                    "script needs one, such as the epoch or the loss, keep it in a dictionary in state"
                )
                self.loaders.return_to_position(trains=False)
            # An absent rank can make a step be skipped, so repeat until all ranks have ended one together.
            while self._has_unsaved_steps:
                self.end_step()
            self._session.close()
        finally:
            self._shut_down()

    def close_after_error(self) -> None:
        """Keep the newest snapshot, because the live state may be from anywhere in a step."""
        self._shut_down()

    def _shut_down(self) -> None:
        try:
            self._stop_training()
            self._session.close_after_error()  # saves nothing more if the session is closed
        finally:
            self._detach()

    def _detach(self) -> None:
        """Remove the hooks from the script's loaders and optimizers."""
        self._machine.close()
        self._top.end_repeat()
        atexit.unregister(self._at_exit)
        self._updates.close()
        self.loaders.close()
