"""Repeats a step on all replicas, and finds out whether one of them has computed wrong gradients.

Suppose that replica A, the *suspect*, had an *outlier* in step 70: 500 times its usual gradient norm. The job
has discarded that attempt, and ``GradientChecker`` has left each rank's batches, RNG state (its *recording*)
and gradient norms (its *result*) in ``Repeater.step``. In the next attempt, the checker calls:

1. ``begin``. Each rank *offers* to repeat the step. If all do, A swaps recordings with one peer, B. Any other
   replica replays its own. The script then runs its forward and backward passes as usual.
2. ``compare``. The ranks exchange how far their norms are from the earlier ones for the same samples, and all
   derive the same decision from ``rules``.

A replica whose gradients were wrong is *blamed*: it reports a wrong result, for which it can be quarantined.
The decision's action depends on whether the *latest* gradients can be trusted, so a blame can still commit:

- ``COMMIT``: B gets the outlier too, so the data is the cause. Or B gets a usual norm and A reproduces B's,
  so A is blamed for the first attempt, and the correct gradients of this repeat are applied.
- ``DISCARD``: the latest gradients are suspect too, as when A also has an outlier on B's samples. The ranks
  *rewind* their RNG state and buffers, and the step starts over with a new first attempt.
- ``REPEAT``: the evidence is unclear, so each replica computes its own samples once more.

An *audit* is a routine repeat, once in ``audit_every`` steps. It needs no outlier, and its tolerance is
smaller.
"""

from __future__ import annotations

import logging
import socket
from dataclasses import dataclass, field
from math import hypot, isfinite
from typing import Any, NamedTuple

from msgspec import msgpack

from procguard.adapters.torch.replicas.data.job_values import gather_bytes
from procguard.adapters.torch.replicas.loop.state import Loop, loop_of
from procguard.adapters.torch.replicas.repeats import rules
from procguard.adapters.torch.replicas.repeats.norm_history import (
    Norms,
    Outlier,
    RepeatBudget,
    distance,
)
from procguard.adapters.torch.replicas.repeats.recording import Buffers, Recorder, Recording
from procguard.adapters.torch.replicas.repeats.rules import Action, Decision, Result
from procguard.client.healing.stream import Encoded
from procguard.client.step.recorder import StepRecorder, listed_samples
from procguard.errors import ReplicaQuarantined

_log = logging.getLogger(__name__)


class Limits(NamedTuple):
    """The largest recordings that replicas swap, and the most discards and wrong results in one step."""

    swap_bytes: int
    discards: int
    """From here on, an outlier no longer counts against a step, so that a noisy script can still advance."""
    blames: int
    """A replica that is blamed this often has not been quarantined, so it exits to let its peers commit."""


class Identity(NamedTuple):
    """Identifies the first attempt at a step."""

    step: int
    quorum_id: int
    participants: int


class _Offer(NamedTuple):
    """What one rank has kept of the step's first attempt."""

    identity: list[int]
    """An ``Identity`` and the number of attempts. Equal on all ranks only if they can repeat the step."""
    batch_number: int
    factor: float
    """The ``factor`` of the rank's outlier, or 0."""
    length: int
    """The bytes of its recording. Above ``Limits.swap_bytes`` if a peer cannot use it."""


@dataclass
class RecordedStep:
    """The first attempt at a step, and the progress of its repeats."""

    recording: Recording
    identity: Identity | None
    """None on a replica that had no samples in that attempt."""
    batch_number: int | None
    attempts: int = 1
    outlier: Outlier | None = None
    results: list[Norms | None] = field(default_factory=list)
    final_generators: dict[str, Any] | None = None
    final_buffers: Buffers = field(default_factory=list)
    """The RNG state and buffers after the first attempt. A commit restores them, to undo a swap."""
    is_rejected: bool = False
    """Whether the step must start over, because it cannot be repeated."""

    @property
    def was_discarded(self) -> bool:
        """Whether the first attempt has ended without a commit, which is when its final state is kept."""
        return self.final_generators is not None


class _Swap(NamedTuple):
    """The two replicas that compute each other's samples, by their rank in the quorum."""

    suspect: int
    peer: int
    received_results: list[Norms | None] | None
    """On those two replicas, the other's first result for the samples that this rank now computes."""


class Repeater:
    """One rank's part in the repeats. ``begin`` and ``compare`` are collectives of the whole quorum."""

    def __init__(
        self,
        manager: Any,
        report: StepRecorder,
        recorder: Recorder,
        ranks: tuple[int, int],
        audit_every: int | None,
        limits: Limits,
    ) -> None:
        self._manager = manager
        self._report = report
        self._recorder = recorder
        self._rank, self._ranks = ranks  # this rank in its replica, and the number of ranks there
        self._audit_every = audit_every
        self._limits = limits
        self._loop = loop_of(manager)

        # What earlier steps have shown
        self.budget = RepeatBudget()
        self.was_blamed = False
        """If set, the checker fails this replica's trial steps that have an outlier."""
        self.is_reproducible = True
        """Once False, the checker repeats an outlier only if it is extreme."""
        self._failed_audit_expires_at = -1

        # The current step
        self.number = -1
        """The step's number."""
        self.step: RecordedStep | None = None
        self.discards = 0
        """The attempts that this step has lost: the one before each repeat, and each ``DISCARD``."""
        self._blames = 0
        self.wasted = 0
        """The repeats that ``budget`` pays for. Audits, and repeats that find a fault, are free."""

        # The latest repeat
        self.batch_number: int | None = None
        self._swap: _Swap | None = None

    def on_new_step(self, number: int) -> None:
        self.number = number
        self.discards = 0
        self._blames = 0
        self.wasted = 0

    @property
    def is_audited(self) -> bool:
        return self._audit_every is not None and (self.number + 1) % self._audit_every == 0

    # --- before the forward pass --------------------------------------------------------------------

    def begin(self) -> bool:
        """Exchange the offers, swap two recordings if possible, and start the replay.

        Returns False if an exchange fails, or if any rank makes no offer, for example because a replica has
        joined, left or healed. The checker then starts the step over.
        """
        self._swap = None
        self.discards += 1
        offer, encoded = self._own_offer()
        if (offers := self._agree(offer)) is None:
            return False
        own = self._manager.participating_rank()
        if own is None or self.step is None:  # a replica without samples only takes part in the exchanges
            *_, attempts = offers[0][0].identity
            self.step = RecordedStep(Recording(), identity=None, batch_number=None, attempts=attempts)
        step = self.step
        step.attempts += 1
        if not self.is_audited:
            self.wasted += 1
        recording = step.recording
        batch_number = step.batch_number
        if pair := _pair(offers, self._limits.swap_bytes):
            suspect, peer = pair
            content = b"".join(map(bytes, encoded.parts())) if encoded and own in pair else b""
            if (contents := gather_bytes(self._manager, self._rank, self._ranks, content)) is None:
                return False
            received_results = None
            if own in pair:
                other = peer if own == suspect else suspect
                recording, received_results = step.recording.decoded(contents[other][self._rank])
                batch_number = offers[other][0].batch_number
            self._swap = _Swap(suspect, peer, received_results)
        self.batch_number = batch_number
        self._recorder.replay(recording)
        return True

    def _own_offer(self) -> tuple[_Offer | None, Encoded | None]:
        """Return an offer if this rank can repeat the step, and its recording if a peer can use that.

        ``begin`` sends the recording only if all participating ranks have made an offer.
        """
        manager = self._manager
        step = self.step
        if step is None or not step.was_discarded or step.batch_number is None:
            return None, None
        # The checker leaves no result if a peer's outlier has failed the attempt before this rank's check.
        step.results = step.results or [finite_norms(self._loop)]
        encoded = None
        # Only the first repeat swaps. A peer's hardware then shows whether the data causes the outlier.
        if self._loop.batches_can_move and step.attempts == 1 and step.results[0] is not None:
            encoded = step.recording.encoded(step.results)
        # The inputs must be those of the first attempt. A heal replaces the weights, and ``is_modified``
        # means that the script has changed a recorded batch in place.
        if manager.has_healed() or step.recording.is_modified or step.is_rejected:
            return None, encoded
        first = step.identity
        if first is None or first.step != self.number or first.participants != manager.num_participants():
            return None, encoded
        too_large_to_swap = self._limits.swap_bytes + 1
        offer = _Offer(
            identity=[*first, step.attempts],
            batch_number=step.batch_number,
            factor=step.outlier.factor if step.outlier else 0.0,
            length=encoded.length_bytes if encoded else too_large_to_swap,
        )
        return offer, encoded

    def _agree(self, own: _Offer | None) -> list[list[_Offer]] | None:
        """Return the offers by replica and rank, if every rank has made one for the same first attempt."""
        rows = self._gather(own)
        if rows is None or not all(fields for row in rows for fields in row):
            return None
        offers = [[_Offer(*fields) for fields in row] for row in rows]
        identity = offers[0][0].identity
        return offers if all(offer.identity == identity for row in offers for offer in row) else None

    # --- before the commit --------------------------------------------------------------------------

    def compare(self, norms: Norms | None, outlier: Outlier | None) -> bool:
        """Compare this repeat with the earlier attempts, follow ``rules``, and return whether to repeat.

        The result does not decide the commit. The attempt commits unless it has failed, or ``abandon_step``
        is called here.
        """
        step = self.step
        swap = self._swap
        assert step is not None
        received_results = swap.received_results if swap else None
        earlier = step.results if received_results is None else received_results
        rows = self._gather(self._own_result(norms, outlier, earlier))
        if rows is None:
            self.step = None
            return False
        # A replica's result is the worst of its ranks' results, field by field. It has none if a rank lacks
        # finite norms to compare.
        results = {i: Result(*map(max, zip(*row, strict=True))) for i, row in enumerate(rows) if all(row)}
        tolerance = rules.AUDITED if self.is_audited else rules.SIMILAR
        if received_results is None:  # otherwise ``norms`` belong to another replica's samples
            step.results.append(norms)
        if swap:
            decision = rules.after_swap(results, swap.suspect, swap.peer, tolerance)
        else:
            decision = rules.after_repeat(results, step.attempts, tolerance)
        if decision.action is not Action.COMMIT:
            self._manager.abandon_step()
        if decision.action is Action.REPEAT:
            return True
        if decision.action is Action.DISCARD:
            self.discards += 1
            self._recorder.rewind(step.recording)
        self._announce(step, decision)
        return False

    def _own_result(
        self, norms: Norms | None, outlier: Outlier | None, earlier: list[Norms | None]
    ) -> Result | None:
        """Compare ``norms`` with the ``earlier`` ones for the same samples. None if either is missing."""
        distances = [distance(norms, other) for other in earlier if norms and other]
        if not distances:
            return None
        # Remember a failed audit for a while. If most replicas have failed one, the script's own randomness
        # is a likelier cause than their hardware, and ``rules`` blames none.
        if self.is_audited and not self._swap and max(distances) > rules.AUDITED:
            self._failed_audit_expires_at = self.number + rules.AUDITS_REMEMBERED * (self._audit_every or 0)
        first = earlier[0]
        return Result(
            nearest=min(distances),
            farthest=max(distances),
            is_outlier=outlier is not None and self.discards < self._limits.discards,
            has_failed_audit=self.number < self._failed_audit_expires_at,
            # This exposes a replica that has always been wrong, and so sees no outlier in its own history.
            has_grown=bool(norms and first and hypot(*norms) > 2 * hypot(*first)),
        )

    def _announce(self, step: RecordedStep, decision: Decision) -> None:
        """Log the final decision, and report this replica's wrong result if it is blamed."""
        manager = self._manager
        number = self.number
        if decision.blamed:
            self.wasted = 0
            self.budget.on_blame()
        elif decision.is_reproducible and step.outlier and decision.action is Action.COMMIT:
            text = describe_outlier(manager, step.outlier, step.recording)
            _log.warning("In step %d, %s. A repeat confirmed it, so the data is the cause", number, text)
        elif not decision.is_reproducible and self.is_reproducible and not self._rank:
            _log.warning(
                "The repeats of step %d gave other gradients, so they cannot be checked. Use the global "
                "random number generators and deterministic kernels. If you do, check the hardware",
                number,
            )
        self.is_reproducible &= decision.is_reproducible
        if manager.participating_rank() not in decision.blamed:
            return
        self.was_blamed = True
        self._blames += 1
        # A commit must not restore the first attempt's buffers, which come from the same wrong computation.
        step.final_buffers = []
        self._report.mark_wrong_result()
        host = socket.gethostname()
        text = f"Replica {manager.replica_id()} on {host} computed wrong gradients in step {number}"
        if self._blames >= self._limits.blames:
            raise ReplicaQuarantined(f"{text}, {self._blames} times. Restart it on another node")
        if not self._rank:
            _log.warning("%s: a repeat gave another result. They were not applied; check its hardware", text)

    def _gather(self, value: Any) -> list[list[Any]] | None:
        """Return every rank's value, by replica and then by rank, or None if the step has failed.

        A replica without samples has no row, so its value is ignored.
        """
        rows = gather_bytes(self._manager, self._rank, self._ranks, msgpack.encode(value))
        return rows and [[msgpack.decode(encoded) if encoded else None for encoded in row] for row in rows]


def _pair(offers: list[list[_Offer]], bytes_max: int) -> tuple[int, int] | None:
    """Return the replica with the largest outlier and a peer, if they can swap their recordings."""
    factors = [max(offer.factor for offer in row) for row in offers]
    suspect = factors.index(max(factors))
    able = [i for i, row in enumerate(offers) if sum(offer.length for offer in row) <= bytes_max]
    if not factors[suspect] or suspect not in able or len(able) == 1:
        return None
    return suspect, min((replica for replica in able if replica != suspect), key=factors.__getitem__)


def finite_norms(loop: Loop) -> Norms | None:
    """Return this rank's gradient norms in the latest attempt, unless they are missing or non-finite."""
    norms = loop.models.norms()
    return norms if norms and isfinite(sum(norms)) else None


def describe_outlier(manager: Any, outlier: Outlier, recording: Recording) -> str:
    samples = listed_samples(recording.samples)
    return (
        f"the gradient norm of replica {manager.replica_id()} on {socket.gethostname()} is "
        f"{outlier.factor:.3g} times the usual one{f' (samples {samples})' if samples else ''}"
    )
