"""Finds each update's place in the job from its weights, without trusting any counter of the script.

An *update* is one optimizer step. Its ``before`` and ``after`` are checksums of the weights. The *reference*
is the rehearsal's run without faults.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from procguard.rehearsal.records import Update


class Numbering:
    """Numbers the updates of one process.

    An update repeats an earlier one if both begin with the same weights. Each update is looked up, because a
    restarted script may repeat its first ones, such as a learning rate search, before it resumes.

    Args:
        earlier: the updates of this rank's earlier processes in the same run.
        reference: those of the same rank in the reference.
    """

    def __init__(self, earlier: Sequence[Update], reference: Sequence[Update]) -> None:
        self.last = 0
        self._reached = earlier[-1].number if earlier else 0
        self._by_weights = defaultdict[int, list[Update]](list)
        for update in [*earlier, *reference[: self._reached + 1]]:
            self._by_weights[update.before].append(update)
        for update in earlier:
            if update.after not in self._by_weights:  # the newest weights of one of the optimizers
                self._by_weights[update.after].append(Update(update.after, 0, number=self._reached + 1))

    def assign(self, update: Update) -> None:
        """Set ``number`` and ``is_lost``."""

        def similarity(known: Update) -> tuple[bool, bool, bool, bool, int]:
            # With a learning rate of 0, or in another fold, several updates begin with the same weights.
            return (
                known.after == update.after,
                known.batch == update.batch,
                known.rates == update.rates,
                known.number == self.last + 1,
                known.number,
            )

        candidates = [known for known in self._by_weights.get(update.before, ()) if known.number > self.last]
        if candidates:
            update.number = max(candidates, key=similarity).number
        elif self._reached and not self.last:
            # A restarted process has begun with weights that the job never had, so its place can only be
            # assumed.
            update.is_lost = True
            update.number = self._reached + 1
        else:
            update.number = self.last + 1
        self.last = update.number


def first_resumed(updates: Sequence[Update]) -> Update:
    """Return the update with which a restarted process has continued the job."""
    # From that update on, the numbers are consecutive, so all have the same offset as the last one.
    offset = updates[-1].number - len(updates)
    return next(update for count, update in enumerate(updates, 1) if update.number - count == offset)
