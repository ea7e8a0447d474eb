"""Decides what the repeat of a step has shown. Pure. Every rank has the same results, and decides alike.

Two results can also differ because the script has randomness or state that a repeat does not restore. So
blame needs a *control*: another result of the step that was reproduced. The exception is a replica that
produces outliers on two sets of samples, while its peer does not.

``GradientChecker`` repeats a step that has an unusually large gradient (an *outlier*), or as a routine
*audit*. A *distance* is the relative difference between the gradient norms of two attempts, from 0 to 1. A
replica that is *blamed* is considered to have faulty hardware.

The *suspect* is the replica with the largest outlier. In the first repeat, it swaps samples with one peer if
it can, so ``results[peer]`` compares the peer's result with the suspect's original one.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

SIMILAR = 0.25
"""The largest distance at which a repeat confirms an outlier."""
REPRODUCED = 0.01
"""The largest distance at which a peer's result is used."""
AUDITED = 0.001
"""The largest distance at which an audit passes."""
CONTROL_MARGIN = SIMILAR / REPRODUCED
"""A distance counts as an error only if a control's distance is this many times smaller."""
ATTEMPTS_MAX = 3
AUDITS_REMEMBERED = 100


class Result(NamedTuple):
    """One replica's latest result, compared with the earlier ones for the same samples."""

    nearest: float
    farthest: float
    """The smallest and the largest distance from an earlier result."""
    is_outlier: bool
    has_failed_audit: bool = False
    """Whether the replica's results differed in one of the last ``AUDITS_REMEMBERED`` audits."""
    has_grown: bool = False
    """Whether it is much larger than the first result."""


class Action(Enum):
    COMMIT = auto()
    REPEAT = auto()
    """Every replica computes its own samples once more."""
    DISCARD = auto()
    """The latest gradients are wrong too. Start the step over."""


class Decision(NamedTuple):
    action: Action
    blamed: tuple[int, ...] = ()
    is_reproducible: bool = True
    """If False, the job warns once, and from then on repeats an outlier only if it is extreme."""


def after_swap(results: Mapping[int, Result], suspect: int, peer: int, limit: float) -> Decision:
    """Decide after the suspect and a peer have computed each other's samples.

    Args:
        results: by replica. A replica without finite gradients of its own is missing.
        limit: the distance above which two results count as different.
    """
    if suspect not in results or peer not in results:
        return Decision(Action.REPEAT)
    differing = {replica for replica, result in results.items() if result.nearest > min(limit, REPRODUCED)}
    if not differing:
        return Decision(Action.COMMIT)
    suspects_samples_on_peer = results[peer]
    peers_samples_on_suspect = results[suspect]
    # ``has_grown`` covers a peer that has been wrong since its start, and so sees no outlier of its own.
    is_large_on_peer = suspects_samples_on_peer.is_outlier or suspects_samples_on_peer.has_grown
    if suspects_samples_on_peer.nearest > SIMILAR and not is_large_on_peer:
        # The outlier has vanished on the peer, so the suspect was wrong. This attempt can commit if all other
        # results were reproduced, but not if the suspect has produced another outlier.
        if differing == {peer}:
            return Decision(Action.COMMIT, (suspect,))
        if peers_samples_on_suspect.nearest > SIMILAR and peers_samples_on_suspect.is_outlier:
            return Decision(Action.DISCARD, (suspect,))
    return Decision(Action.REPEAT)


def after_repeat(results: Mapping[int, Result], attempts: int, limit: float) -> Decision:
    """Decide after every replica has computed its own samples again, in attempt number ``attempts``.

    ``limit`` is ``AUDITED`` in an audit, and otherwise ``SIMILAR``. If the other replicas reproduce their
    results, one replica's norms lead to::

        norms     nearest  farthest  the replica is          decision
        9, 9      0        0         not differing           commit
        9, 1      0.89     0.89      unconfirmed             repeat: either could be wrong
        9, 1, 1   0        0.89      differing, confirmed    commit the latest, and blame it for the 9
        9, 1, 4   0.56     0.75      unconfirmed, erratic    discard, and blame it
    """
    differing = {replica: result for replica, result in results.items() if result.farthest > limit}
    # The latest result of these replicas matches no earlier one, so it may be the wrong one.
    unconfirmed = {
        replica for replica, result in differing.items() if CONTROL_MARGIN * result.nearest > result.farthest
    }
    if unconfirmed and attempts < ATTEMPTS_MAX:
        return Decision(Action.REPEAT)
    failing = differing.keys() | {replica for replica, result in results.items() if result.has_failed_audit}
    is_audit = limit == AUDITED
    # If most replicas fail audits, the script is a likelier cause than their hardware.
    most_fail_audits = is_audit and len(failing) > max(1, len(results) / 2)
    if differing and most_fail_audits and not any(result.is_outlier for result in differing.values()):
        return Decision(Action.COMMIT, is_reproducible=False)  # as with a coin that the script flips
    # A replica that never reproduces a result, while the others do, is erratic. If all differ, there is no
    # control, and the largest possible distance makes none erratic.
    control = max(
        [result.farthest for replica, result in results.items() if replica not in differing], default=1.0
    )
    erratic = {replica for replica in unconfirmed if CONTROL_MARGIN * control <= differing[replica].nearest}
    blamed = tuple(sorted((differing.keys() - unconfirmed) | erratic))
    if erratic or any(differing[replica].is_outlier for replica in unconfirmed):
        return Decision(Action.DISCARD, blamed)
    return Decision(Action.COMMIT, blamed, is_reproducible=not unconfirmed)
