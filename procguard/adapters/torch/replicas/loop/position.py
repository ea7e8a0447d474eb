"""The loop state machine: keeps a script's loops at the job's position, also after a restart or a heal.

It does no I/O. ``EpochPasses`` and ``LoopDriver`` report events, and carry out the returned effects. A *pass*
is one iteration over the loader. Suppose that this script restarts while its peers are in epoch 3::

    for epoch in range(10):
        for batch in loader: ...
        scheduler.step()

1. ``assume(FROM_ZERO, 3)`` notes three missed epochs, so ``skip_pass`` makes three passes empty.
2. ``begin_pass(3)`` starts a real one. Its first step is a local warm-up, during which the peers keep
   training. They may leave epoch 3, so ``on_batch`` has the replica *abstain* from the average.
3. The next fetch joins the peers and *heals*: it loads their state, which is by now in epoch 5. The pass is
   *overtaken*. The step commits without this replica's gradients.
4. ``after_batch`` ends the abstention. It also requests another heal, because the script is about to call
   ``scheduler.step()`` for epochs that the loaded state already includes.
5. ``end_pass`` counts epoch 4 as missed. After one more empty pass, the script is in epoch 5 too.

Every ``epoch`` argument is the job's epoch. Only ``Pass.epoch`` is the script's.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple


class Counting(Enum):
    """How the script counts its epochs."""

    UNKNOWN = auto()
    FROM_ZERO = auto()
    FROM_JOB = auto()
    """The script starts at the job's epoch on its own."""
    MANAGED = auto()
    """The script uses ``loader.epochs()``."""


class LoopStart(NamedTuple):
    """The values of the script's ``for`` loop over epochs, at its first pass in one run."""

    value: int
    """The value of the loop's variable."""
    bound: int
    """The largest integer variable in the loop's header, or 0."""

    def epochs_skipped(self, first: LoopStart, epoch: int) -> int | None:
        """Return how many of the job's ``epoch`` epochs the loop skips, compared with the ``first`` run.

        After three epochs, that is 0 for ``range(10)``, and 3 for ``range(loader.epoch, 10)``. It is None if
        the values do not tell, as for ``range(remaining)``, whose bound has shrunk.
        """
        skipped = self.value - first.value
        return skipped if 0 <= skipped <= epoch and self.bound >= first.bound else None


class Role(Enum):
    """This replica's part in a step."""

    PARTICIPANT = auto()
    """Its gradients are part of the average."""
    SPARE = auto()
    """It is in the quorum, but its gradients are left out, for example because it abstains."""
    REHEARSAL = auto()
    """The replica warms up, and its step never commits."""
    UNMANAGED = auto()
    """The Manager is not a ``TrainingManager``, so the script handles epoch changes itself."""


class Effect(Enum):
    """An instruction that ``EpochPasses`` carries out."""

    ABSTAIN = auto()
    """Leave this replica's gradients out of the average, if enough other replicas contribute."""
    CONTRIBUTE = auto()
    """Stop abstaining, from the next step on."""
    HEAL_AGAIN = auto()
    """Discard this step, and heal in the next one."""
    DISTRUST_STATE = auto()
    """Heal in the next step."""
    REWIND = auto()
    """Serve the step's batches again."""
    ABANDON = auto()
    """Discard the step without a failure. The next fetch starts another one."""


Effects = tuple[Effect, ...]


@dataclass(eq=False)
class Pass:
    """The state of one iteration over the loader."""

    epoch: int
    """The epoch that the script believes it is in."""
    is_loop: bool
    """False if the script may want only one batch, as in ``next(iter(loader))``."""
    commits_at_start: int
    """``Position.commits`` when the pass began. A higher count shows that the pass has trained."""
    commits_at_last_batch: int = -1
    """``Position.commits`` at the latest fetch. A higher count shows that the batch's step has committed."""
    abstains: bool = False
    is_overtaken: bool = False
    """Whether a heal had moved the job past ``epoch`` when the last batch was fetched."""


class _EpochStart(NamedTuple):
    """The epoch that ``loader.epochs()`` has yielded, and ``Position.commits`` at that time."""

    epoch: int
    commits: int


class _Peek(NamedTuple):
    """A batch that the script may have fetched only to inspect it."""

    attempt: int
    in_pass: Pass
    by_next: bool
    """Whether ``next()`` fetched it."""


class Position:
    """The position of one script's loops. Only its own methods change it.

    ``step`` arguments count committed steps, and ``attempt`` arguments are ``manager.steps_begun()``.

    Attributes:
        commits: the number of steps that this process has committed.
        is_in_iteration: whether the body of a loop over ``manager.steps()`` is running.
    """

    def __init__(self) -> None:
        self.counting = Counting.UNKNOWN
        self.commits = 0
        self.uses_steps = False
        self.is_in_iteration = False
        self.has_looped = False
        self.has_deferred = False
        """Whether ``zero_grad`` has ever come too late to start a step. See ``state.begin_step``."""
        self._missed_epochs = 0
        """The epochs that the job has completed without this script, less the empty passes so far."""
        self._open_loops = 0
        """The number of running passes and iterations of ``loader.epochs()``."""
        self._peer_finished_at: int | None = None
        self._epoch_start: _EpochStart | None = None
        self._attempt_of_batch: int | None = None
        self._peek: _Peek | None = None
        self._late_heal: object = None
        self._pass_of_last_batch: Pass | None = None
        self._pass_of_last_commit: Pass | None = None

    # --- queries ------------------------------------------------------------------------------------

    @property
    def is_in_epoch(self) -> bool:
        """Whether the code at the top of the script's epoch has run, and the code at its end has not."""
        return self._open_loops > 0

    @property
    def is_managed(self) -> bool:
        """Whether ProcGuard counts for the script, and can therefore end its loop."""
        return self.uses_steps or self.counting is Counting.MANAGED

    @property
    def has_trained_outside_loop(self) -> bool:
        return self.commits > 0 and not (self.is_in_epoch or self.is_in_iteration)

    def is_past_own_epoch(self, epoch: int) -> bool:
        """Return whether the running iteration of ``loader.epochs()`` has trained its epoch to the end."""
        start = self._epoch_start
        return start is not None and epoch > start.epoch and self.commits > start.commits

    def peer_has_finished(self, step: int) -> bool:
        return self._peer_finished_at == step

    def may_continue(self, current: Pass, epoch: int) -> bool:
        """Return whether a pass may start another step. After a rehearsal, it lasts until a commit."""
        return epoch == current.epoch or current.abstains

    def may_be_surplus(self, current: Pass) -> bool:
        """Return whether the peers may have finished without running this pass."""
        return self._is_behind and self.commits == current.commits_at_start

    @property
    def _is_behind(self) -> bool:
        return self._missed_epochs > 0 and self.counting is not Counting.MANAGED

    # --- epochs -------------------------------------------------------------------------------------

    def assume(self, counting: Counting, epoch: int) -> None:
        """Record how the script counts, and that it has missed the job's completed epochs.

        They are recorded even for ``FROM_JOB``, which may be a wrong guess. ``skip_pass`` then uses them only
        on evidence: ``set_epoch`` names a completed epoch, or the peers have finished training.
        """
        self.counting = counting
        self._missed_epochs = epoch

    def begin_epoch(self, epoch: int) -> None:
        self._open_loops += 1
        self._epoch_start = _EpochStart(epoch, self.commits)

    def end_epoch(self) -> None:
        self._open_loops -= 1
        self._epoch_start = None

    def skip_pass(self, epoch: int, step: int, requested: int | None) -> bool:
        """Return whether the next pass is empty. ``requested`` is the argument of ``set_epoch``."""
        is_past = self.counting is Counting.FROM_ZERO or (requested is not None and requested < epoch)
        skips = self._is_behind and (is_past or self.peer_has_finished(step))
        if skips:
            self._missed_epochs -= 1
        return skips

    def begin_pass(self, epoch: int, *, is_loop: bool) -> Pass:
        self.has_looped |= is_loop
        self._open_loops += 1
        return Pass(epoch, is_loop, self.commits)

    def on_batch(self, current: Pass, epoch: int, step: int, role: Role) -> Effects:
        """Handle a fetch, which may have healed into a later epoch. ``ABANDON`` also ends the pass."""
        self._pass_of_last_batch = current
        self._peek = None
        if role is Role.UNMANAGED:
            current.epoch = epoch
            return ()
        current.commits_at_last_batch = self.commits
        current.is_overtaken = epoch != current.epoch
        if role is Role.REHEARSAL:
            # The peers may reach a later epoch during the rehearsal, and the loss may depend on the epoch.
            current.abstains = True
            return (Effect.ABSTAIN,)
        if current.is_overtaken and role is Role.PARTICIPANT:
            return self._on_overtaken_participant(current, epoch)
        # The script has passes left only because it has missed epochs, and must not train beyond its peers.
        if self.may_be_surplus(current) and self.peer_has_finished(step):
            return (Effect.ABANDON,)
        return ()

    def _on_overtaken_participant(self, current: Pass, job_epoch: int) -> Effects:
        """Handle a step that would use this replica's gradients, although its script is in an old epoch."""
        current.abstains = False
        tolerates_empty_pass = self.counting in (Counting.MANAGED, Counting.FROM_ZERO)
        has_trained_in_pass = self.commits > current.commits_at_start
        if tolerates_empty_pass or has_trained_in_pass:
            # The script's code for the new epoch has not run, so this step must not commit. The pass ends,
            # and a second heal undoes what the code between the epochs does to the state.
            return Effect.CONTRIBUTE, Effect.HEAL_AGAIN
        # This script may fail after a pass without training, so the pass moves to the job's epoch.
        self._missed_epochs += job_epoch - current.epoch
        current.epoch = job_epoch
        current.is_overtaken = False
        return (Effect.CONTRIBUTE,)

    def after_batch(self, current: Pass) -> Effects:
        """Stop abstaining if the batch's step has committed."""
        has_committed = self.commits > current.commits_at_last_batch
        if not (current.abstains and has_committed):
            return ()
        current.abstains = False
        # The script's code at the end of an epoch that the peers have left could make the state diverge.
        return (Effect.CONTRIBUTE, Effect.DISTRUST_STATE) if current.is_overtaken else (Effect.CONTRIBUTE,)

    def end_pass(self, current: Pass, epoch: int | None) -> Effects:
        """End a pass, and count any epochs that a heal has skipped.

        ``epoch`` is None if the script left the pass early.
        """
        self._open_loops -= 1
        # If the last batch did not commit, only a heal can have advanced the epoch.
        was_ended_by_heal = current.is_overtaken or self.commits == current.commits_at_last_batch
        if epoch is not None and was_ended_by_heal:
            scripts_next_epoch = current.epoch + 1
            self._missed_epochs += max(0, epoch - scripts_next_epoch)
        if effects := self.after_batch(current):
            return effects
        return (Effect.CONTRIBUTE,) if current.abstains else ()

    # --- steps --------------------------------------------------------------------------------------

    def begin_steps(self) -> None:
        self.uses_steps = True

    def begin_iteration(self) -> None:
        self.is_in_iteration = True

    def end_iteration(self) -> None:
        self.is_in_iteration = False

    def on_step_for_batch(self, attempt: int) -> None:
        """Record that a step was started ahead of ``zero_grad``, which must then not start another."""
        self._attempt_of_batch = attempt

    def on_zero_grad(self) -> int | None:
        """Return and forget the attempt that ``on_step_for_batch`` has recorded, if any."""
        attempt = self._attempt_of_batch
        self._attempt_of_batch = None
        return attempt

    def on_step_deferred(self) -> None:
        self.has_deferred = True

    def on_late_heal(self, step: int, members: object) -> bool:
        """Record a heal that came after the forward pass, and return whether it has changed the weights.

        It has not if the previous one was at the same step, with the same quorum ``members``. That happens at
        step 0, where every attempt copies one replica's initial weights, and one must be able to commit.
        """
        last = self._late_heal
        self._late_heal = (step, members)
        return last != self._late_heal

    def on_commit(self) -> bool:
        """Count a commit. Return True, for a warning, if empty passes could not lead a restart here."""
        self.commits += 1
        last = self._pass_of_last_commit
        self._pass_of_last_commit = self._pass_of_last_batch
        if last is None or self._pass_of_last_batch is None or last is self._pass_of_last_batch:
            return False
        needs_empty_passes = not self.is_managed and self.counting is not Counting.FROM_JOB
        # An empty pass stands for one whole epoch. That fails if the previous pass was a lone ``next()``, or
        # ended within the epoch that this pass continues.
        return needs_empty_passes and (not last.is_loop or last.epoch == self._pass_of_last_batch.epoch)

    def on_peer_finished(self, step: int) -> None:
        """Record that a peer has finished training at ``step``. Runs on the failure-handling thread."""
        self._peer_finished_at = step

    # --- peeks --------------------------------------------------------------------------------------

    def on_possible_peek(self, current: Pass, attempt: int, *, by_next: bool) -> None:
        """Handle a batch that ``next()`` fetched, or after which the script left its loop.

        It is a *peek* if the script only inspects it, as in ``print(next(iter(loader)))``. Only the next
        fetch shows that, in ``undo_peek``.
        """
        self._peek = _Peek(attempt, current, by_next)

    def undo_peek(
        self, attempt: int | None, *, is_loop: bool, has_all_batches: bool, current: Pass | None = None
    ) -> bool:
        """Before a fetch, return whether the step's batches so far were peeks and must be served again.

        Args:
            attempt: None unless a step has served a batch, and no optimizer has stepped in it.
            is_loop: whether the fetch is part of a loop. Otherwise it may just continue an accumulation.
            current: the pass that is resuming, whose own batches are not peeks.
        """
        peek = self._peek
        if peek is None or peek.in_pass is current:
            return False
        self._peek = None
        # The step is still open, although it has no batch left or a loop now follows a ``next()``. So the
        # script has not trained on those batches.
        return peek.attempt == attempt and (has_all_batches or (is_loop and peek.by_next))
