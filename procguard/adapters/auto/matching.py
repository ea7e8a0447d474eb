"""Decides which stored training, if any, a call of a trainer continues. Does no I/O.

A script gets the stored trainings in rising order. So equal trainings are told apart by their order, and
everything after a new training is new too, since it may begin with that training's weights.

A training's *identity* is its settings by name. An exact match wins. Otherwise, the next stored training is
continued if the differences look like an edit of the script, not like another trial. *Essential* settings,
such as the model's structure and the optimizer's arguments, suggest another trial. *Adjustable* ones, such as
the number of epochs, may change between two *launches* (runs of ``procguard-run``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from procguard.snapshots.trainings.identity import Identity

TRIAL = "the trial's parameters"

Differences = Callable[[Identity], list[str]]
"""Returns the names of the settings in which a stored training differs from the script's."""


def choose(
    own: Identity,
    differences: Differences,
    stored: Mapping[int, Identity | None],
    *,
    previous: int,
    may_retry: bool = False,
    has_first_finished: bool = False,
) -> int:
    """Return the number of the training to continue, or an unused number.

    Args:
        stored: the identities by number. A training without one is known only by its order.
        previous: the number of the training that this process has run last, or 0.
        may_retry: whether that training has raised an exception, and had the same model object.
        has_first_finished: whether training 1 has written its final checkpoint.
    """
    first = previous if may_retry else previous + 1
    for number in sorted(number for number in stored if number >= first):
        identity = stored[number]
        if identity is None and number == first:
            return number
        if identity is not None and not differences(identity):
            return number
    if (expected := stored.get(previous + 1)) is None:
        return previous + 1
    names = set(differences(expected))
    is_restart = bool(own.launch) and own.launch == expected.launch
    if len(stored) == 1:
        # A file may have been edited, or a seed drawn. That must not cost a job its only training.
        # But if that training has finished in this launch, a restart with other essential settings has moved
        # on to the next trial. Other ``TRIAL`` parameters mean another trial even before then.
        is_same = names.isdisjoint(own.essential if is_restart and has_first_finished else [TRIAL])
    elif own.ranks != expected.ranks:
        # Many settings are derived from the number of ranks, so only the essential ones count.
        is_same = names.isdisjoint(own.essential)
    else:
        # Within one launch, any difference is taken for another trial.
        is_same = not is_restart and names <= set(own.adjustable) & set(expected.adjustable)
    return previous + 1 if is_same else max(stored) + 1
