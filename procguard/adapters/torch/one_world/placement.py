"""Has all ranks agree on the directory of a trainer's call, once its settings are known.

A script may call a trainer several times, and each such *training* has a numbered directory. Rank 0 looks up
the training's *identity* (its settings) in the catalog of stored trainings, and shares the result.

Suppose that a script has trainings 1, 2 and 3, and crashes in 3. ``training.previous`` is the number of the
last training in this process, or 0. After the restart:

- Usually each call gets ``previous + 1``. Trainings 1 and 2 load their final state and have a *successor*.
- If the script itself skips finished work, its first call matches training 3, so the number jumps.
- If it catches an error (``follows_error``) and repeats the call with that model, it gets ``previous`` again.

``earlier_steps`` counts the steps of all earlier trainings, because the launcher needs a rising step.
"""

from __future__ import annotations

from functools import partial

from torch import nn

from procguard.adapters.auto.catalog import Place
from procguard.adapters.auto.mode import Training
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.one_world.early_exit import this_process
from procguard.adapters.torch.one_world.edits.settings import TrainerScriptSettings
from procguard.adapters.torch.one_world.session import Session
from procguard.snapshots.server.client import announce_directory
from procguard.snapshots.trainings.files import directory_of

SUPERSEDED_MAX = 8
"""Of the trainings that this process has skipped, only the last few can still have snapshots in memory."""


class Placement:
    """The choice of one training's directory.

    The constructor is a collective call, and sets the ``number`` of ``training``.
    """

    def __init__(
        self, training: Training, settings: TrainerScriptSettings, model: nn.Module, ranks: RankGroup
    ) -> None:
        self._training = training
        self._is_first_rank = ranks.rank == 0
        # A *trial* is one run of a hyperparameter search.
        trial = training.parts.get("trial")
        has_previous_model = training.catalog.note_model(model)
        self._identity = settings.identity(
            trial.digest() if trial else None, is_model_new=not has_previous_model
        )
        self._identity.launch, _ = this_process()

        def find() -> Place | None:
            if not self._is_first_rank:
                return None
            return training.catalog.find(
                self._identity,
                partial(settings.differences, self._identity),
                previous=training.previous,
                may_retry=training.follows_error and has_previous_model,
            )

        # ``run_on_all_ranks`` raises rank 0's error on the other ranks too.
        self._place = Place(*ranks.gather(ranks.run_on_all_ranks(find))[0])
        self._apply(self._place)

    def _apply(self, place: Place) -> None:
        training = self._training
        training.number = place.number
        training.has_successor = place.has_successor
        if place.number == training.previous:  # the script retries it
            training.earlier_steps = place.earlier_steps
            return
        training.follows_error = False  # a later retry repeats this training, not the previous one
        training.earlier_steps = max(training.earlier_steps, place.earlier_steps)
        # The launcher may free the snapshots of the trainings that the script has now moved past.
        passed = range(max(training.previous, 1), place.number)
        # The first of them is ``previous``, if there is one, whose snapshots this process has just taken.
        numbers = {*passed[:1], *passed[-SUPERSEDED_MAX:]}
        superseded = [directory_of(training.catalog.directory, number) for number in sorted(numbers)]
        announce_directory(training.directory, superseded)

    def record(self, session: Session) -> None:
        """Store the training's identity in the catalog.

        Call once ``session`` has claimed the directory. A job that it rejects must change nothing.
        """
        training = self._training
        # A training that fails before its first step leaves its number to the next training, unless it has
        # resumed a state with exactly its own identity.
        training.owns_state = session.is_resuming and self._place.is_exact
        if self._place.warning:
            session.warn("first training", self._place.warning)
        if self._is_first_rank and training.number != training.previous:
            self._identity.earlier_steps = training.earlier_steps
            training.catalog.record(training.number, self._identity, has_resumed=session.is_resuming)
