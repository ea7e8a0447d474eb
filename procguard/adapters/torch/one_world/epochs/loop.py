"""The front end behind ``Checkpointer(loader=...)``: counts a script's epochs, and ends its steps.

A step ends when the loop requests the first batch after an update. The last step of an epoch therefore
includes the validation and the top of the next epoch. A resume runs that top again, and undoes its effects.

``ScriptLoaders`` reports the script's requests for batches, and ``Updates`` its optimizer steps.
``EpochMachine`` keeps the phase and the counters. ``Attendance`` ends each step together with the other
ranks, whose *passes* (iterations over the loader) may have other lengths. While ``loaders.saved`` is set, a
resumed script has not yet returned to its saved batch.

``Session`` saves and loads the job's state, and calls ``save`` and ``load`` for this part. ``step`` counts
this rank's updates, and ``_job_step`` adds those that only its peers have trained. ``session.step`` is the
last step that all ranks have ended together. ``ForgottenState`` only warns of objects that are not saved.
"""

from __future__ import annotations

import atexit
import copy
import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, TypedDict

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from procguard.adapters.patching import replaced
from procguard.adapters.torch.checkpointing.at_exit import fail_at_exit, warn_of_unsaved_steps
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.internals.frames import consumer_code, is_leaving_loop, is_raising_in
from procguard.adapters.torch.one_world import early_exit
from procguard.adapters.torch.one_world.attendance import Attendance
from procguard.adapters.torch.one_world.epochs.machine import EpochMachine, Phase
from procguard.adapters.torch.one_world.session import Session
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.data.records import ScriptLoadersRecord
from procguard.adapters.torch.state.data.script_loaders import ScriptLoaders
from procguard.adapters.torch.state.job import Part
from procguard.adapters.torch.state.script.forgotten import ForgottenState
from procguard.adapters.torch.state.script.updates import Updates
from procguard.adapters.torch.state.script.variables import assign_scalars, generators_in, scalars_in
from procguard.adapters.torch.state.script.wrappers import inner_scheduler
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

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Any], objects: Sequence[Any], engine: Any = None
    ) -> None:
        self._model = model
        self._engine = engine
        self._generators = generators_in(objects)
        schedulers = [inner_scheduler(value) for value in objects]
        self._schedulers = [scheduler for scheduler in schedulers if isinstance(scheduler, LRScheduler)]
        self._rank: int = dist.get_rank() if dist.is_initialized() else 0
        self._ranks: int = dist.get_world_size() if dist.is_initialized() else 1
        self.loaders = ScriptLoaders(self, self._ranks, self._generators, report_progress)
        declared = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        self._updates = Updates([*optimizers, *declared] if engine is None else [], self._updated)
        self._random = rng.read_sources(self._generators)
        self._objects = objects
        self._scalars = scalars_in(objects)
        self._left_by: tuple[str, int] | None = None
        self._unraised: CheckpointError | None = None
        self._repeating = ExitStack()
        """Undoes the patches that apply while a resume repeats the top of its epoch."""
        self._settings: list[dict[str, Any]] = []
        """The hyperparameters at the call of ``epochs``, which the script may have set after the load."""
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
            random=self._random,
            scalars=self._scalars,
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
            self._random = record["random"]
            self._left_by = record["left_by"]
            self._scalars = record["scalars"]
            self.loaders.saved = record["loaders"]
            self._machine.missed_steps = record.get("missed_steps", 0)
        return []

    # --- epochs -------------------------------------------------------------------------------------

    def epochs(self, start: int, stop: int) -> Iterator[int]:
        self._machine.begin()
        self._settings = [_numbers_in(settings) for settings in self._hyperparameters()]
        if self.loaders.saved is None:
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
            if self.loaders.saved is not None:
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
        # The *leader* is the loader whose request ended the saved step. None means between two epochs.
        if self.loaders.saved is not None and self.loaders.saved["leader"] is None:
            self.loaders.return_to_position()
        if self.loaders.saved is None:
            self._random = rng.read_sources(self._generators)
            self._scalars = scalars_in(self._objects)
        else:
            assign_scalars(self._objects, self._scalars)
            for optimizer in self._updates.optimizers:  # the load has added this epoch's groups
                self._repeating.enter_context(replaced(vars(optimizer), {"add_param_group": _ignore}))
            rng.restore_sources(self._random, self._generators)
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
        self.poll_updates()
        return self._machine.steps

    @property
    def _job_step(self) -> int:
        return self.step + self._machine.missed_steps

    @property
    def is_step_complete(self) -> bool:
        self.poll_updates()
        return self._machine.is_step_complete

    def report_update(self) -> None:
        """Count the script's ``end_step()`` as an update, unless an optimizer or engine shows them.

        Where updates are visible, the script's word could only put a snapshot inside an accumulation.
        """
        if not self._updates.optimizers and self._engine is None:
            self._updated()

    def poll_updates(self) -> None:
        self._updates.poll()
        if self._engine is not None and self._engine.global_steps != self._engine_steps:
            self._engine_steps = self._engine.global_steps
            self._updated()

    def _updated(self) -> None:
        if self.loaders.saved is None and self._machine.updated():
            self._was_training = self._model.training
            self.loaders.updated()

    def is_evaluating(self) -> bool:
        has_left_training_mode = self._was_training and not self._model.training
        return not torch.is_grad_enabled() or (has_left_training_mode and self._machine.has_epoch_trained)

    def pass_ended(self) -> None:
        self._machine.loader_read()
        if self._machine.is_in_loop:
            self._attendance.leave(self._machine.epoch, self._job_step)

    def pass_continues(self, *, may_evaluate: bool = False) -> None:
        if self._attendance.come_back(self._machine.epoch, self._job_step, may_evaluate=may_evaluate):
            # The last epoch's passes had different lengths, so all ranks now end a step together.
            self._machine.peers_wait()

    def end_step(self, *, is_inside_pass: bool = False) -> None:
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
        if is_leading:
            self._machine.batch_fetched(is_evaluation=is_evaluation)
        if is_leading and not is_evaluation:
            self._updates.begin_batch()
        if not is_evaluation and self.loaders.saved is None:
            self._session.batch_fetched(batch)

    # --- resuming -----------------------------------------------------------------------------------

    @contextmanager
    def returning(self) -> Iterator[None]:
        """Undo what the script has done since the load, except for hyperparameters set before the loop."""
        self._repeating.close()
        self._session.load_again()
        for live, assigned in zip(self._hyperparameters(), self._settings, strict=False):
            live.update(assigned)
        yield
        self._session.finish_resume(has_replayed=True)

    def _hyperparameters(self) -> list[dict[str, Any]]:
        groups = [group for optimizer in self._updates.optimizers for group in optimizer.param_groups]
        return [vars(scheduler) for scheduler in self._schedulers] + groups

    def _stays_out_of_loop(self) -> bool:
        """Return whether the script has left the loop early before, and must not train again.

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
        self.pass_continues()
        self._stop_training()
        if self._has_unsaved_steps and self._session.is_preempted():
            # The signal may or may not be why the script leaves. From the last snapshot, it decides again.
            self.close_after_error()
            return
        self._left_by = early_exit.this_process()
        self._session.announce_early_exit()
        # The script has left after its pass, as in early stopping, so the epoch counts as complete.
        if self.loaders.saved is None and not self.loaders.leave_pass():
            self.poll_updates()
            self._end_epoch()
        with suppress(SystemExit):  # training has ended anyway, and a generator's finalizer cannot exit
            self._finish()
        self._record_end_at_exit()

    def _stop_training(self) -> None:
        self._machine.stop_training()
        self._attendance.close()

    @property
    def _has_unsaved_steps(self) -> bool:
        return self._attendance.has_skipped or self._job_step > self._session.step

    def _finish(self) -> None:
        """End the remaining steps, and write the final checkpoint."""
        self.pass_continues()
        self._stop_training()
        try:
            if self.loaders.saved is not None and self._machine.phase is Phase.CLOSING:
                _log.warning(
                    "Resuming after the last epoch, so the loop assigns no variables. If the rest of the "
                    "script needs one, such as the epoch or the loss, keep it in a dictionary in state"
                )
                self.loaders.return_to_position(trains=False)
            # An absent rank can make a step be skipped, so repeat until all ranks have ended one together.
            while self._has_unsaved_steps:
                self.end_step()
            # Once the session is closed, ``close_after_error`` below merely detaches the loop.
            self._session.close()
        finally:
            self.close_after_error()

    def close_after_error(self) -> None:
        """Keep the newest snapshot, because the live state may be from anywhere in a step."""
        try:
            self._stop_training()
            self._session.close_after_error()
        finally:
            self._detach()

    def _detach(self) -> None:
        self._machine.close()
        self._repeating.close()
        atexit.unregister(self._at_exit)
        self._updates.close()
        self.loaders.close()


def _ignore(*_: Any, **__: Any) -> None:
    pass


def _numbers_in(settings: dict[str, Any]) -> dict[str, Any]:
    def is_number(value: Any) -> bool:
        return all(map(is_number, value)) if type(value) in (list, tuple) else isinstance(value, (int, float))

    return {key: copy.deepcopy(value) for key, value in settings.items() if is_number(value)}
