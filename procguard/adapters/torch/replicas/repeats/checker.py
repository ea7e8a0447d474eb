"""Checks each step's gradient norms before the commit, and has the job repeat a doubtful step.

This tells faulty hardware from unusual data, which gives the same result twice. An *outlier* is an unusually
large norm. An *audit* is a routine repeat (``audit_every``). A *recording* holds a rank's batches and RNG
state. The Manager calls ``on_step_began``, ``_check`` and ``on_step_ended`` in each *attempt* at a step.

1. A rank with an outlier fails the step, and its replica marks its next quorum request. In an audit, all do.
2. In a marked quorum, all ranks exchange an ``_Offer``. The *suspect* and one peer swap their recordings if
   they can, and the other replicas replay their own.
3. Before the commit, all ranks exchange how their results compare, and follow ``rules``.

Some steps cannot be repeated, as when the script loads its own data. If the script is about to apply an
unexplained outlier in such a step, the rank fails the step, and the script starts it over.

A healthy step has no additional collective. Any other failure ends the repeats, and the step starts over.

Two kinds of attempt are never repeated, and both set ``_is_trial``: the rehearsal of a joining replica, and
the *trial* that tests a quarantined one. An outlier is *unexplained* if it is too large for any data to cause
(see ``norm_history``). A *spare* is a replica that is in the quorum, but has no samples.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from math import hypot, isfinite
from typing import Any, NamedTuple

from msgspec import msgpack
from torch import nn

from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.replicas.data.job_values import gather_bytes
from procguard.adapters.torch.replicas.gradients.norms import total_norm
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.repeats import rules
from procguard.adapters.torch.replicas.repeats.norm_history import (
    NormHistory,
    Norms,
    Outlier,
    Rejections,
    RepeatBudget,
    ReportLimit,
    distance,
)
from procguard.adapters.torch.replicas.repeats.recording import Buffers, Recorder, Recording, restore_buffers
from procguard.adapters.torch.replicas.repeats.rules import Action, Decision, Result
from procguard.adapters.torch.state.rng import generator_state, restore_generators
from procguard.arrays.dtensors import local
from procguard.client.console import recovery_level
from procguard.client.step.description import Description, wants_repeat
from procguard.client.step.machine import Round
from procguard.client.step.recorder import StepRecorder, listed_samples
from procguard.client.step.train_state import TrainState
from procguard.errors import CollectiveError, ReplicaQuarantined, UsageError

SWAP_BYTES_MAX = 128 << 20
"""Every rank receives both recordings on its device, so larger ones are repeated where they are."""
DISCARDS_MAX = 16
"""The attempts that one step may lose to this check."""
BLAMES_MAX = 5
"""A replica exits after this many wrong results in one step, which means that it was not quarantined."""

_log = logging.getLogger(__name__)


class _Identity(NamedTuple):
    """Identifies the first attempt at a step."""

    step: int
    quorum_id: int
    participants: int


class _Offer(NamedTuple):
    """What one rank has kept of the step's first attempt."""

    identity: list[int]
    """An ``_Identity`` and the number of attempts. Equal on all ranks only if they can repeat the step."""
    batch_number: int
    factor: float
    """The ``factor`` of the rank's outlier, or 0."""
    length: int
    """The bytes of its recording. Above ``SWAP_BYTES_MAX`` if a peer cannot use it."""


@dataclass
class _Step:
    """The first attempt at a step, and the progress of its repeats."""

    recording: Recording
    identity: _Identity | None
    """None on a spare, which took no part in that attempt."""
    batch_number: int | None
    attempts: int = 1
    outlier: Outlier | None = None
    results: list[Norms | None] = field(default_factory=list)
    final_generators: dict[str, Any] | None = None
    final_buffers: Buffers = field(default_factory=list)
    """Training continues from these, because after a swap they would be the peer's."""
    is_rejected: bool = False
    """Whether the step must start over, because it cannot be repeated."""


class _Swap(NamedTuple):
    """The two replicas that compute each other's samples, by their rank in the quorum."""

    suspect: int
    peer: int
    expected: list[Norms | None]
    """The first result for the samples that this rank computes now."""


class GradientChecker:
    """One rank's outlier check and audits.

    Args:
        repeats_all: whether to repeat outliers that data can explain. That changes a healthy job if its loop
            counts attempts or has its own generator.
        on_outlier: receives the step of each outlier that commits unchecked, unless it is of a usual kind.
        max_retries: the Manager's limit on consecutive discarded steps.

    Attributes:
        wants_repeat: whether to mark the next quorum request. It is the same on all ranks of a replica.
        batch_number: replaces the Manager's own during a repeat.
    """

    def __init__(
        self,
        manager: Any,
        report: StepRecorder,
        state: TrainState,
        model: nn.Module,
        ranks: tuple[int, int],
        *,
        finds_outliers: bool,
        repeats_all: bool,
        audit_every: int | None,
        may_discard: bool,
        on_outlier: Callable[[int], None],
        max_retries: int | None = None,
    ) -> None:
        self._model = model
        self._rejections = Rejections(DISCARDS_MAX if max_retries is None else min(DISCARDS_MAX, max_retries))
        self._repeats_all = repeats_all
        self._on_outlier = on_outlier
        self._manager = manager
        self._report = report
        self._loop = loop_of(manager)
        self._finds_outliers = finds_outliers
        self._audit_every = audit_every
        self._may_discard = may_discard
        self._rank, self._ranks = ranks
        self._state = state
        self._known_norms = state.gradient_norms
        self._history = NormHistory()
        self._budget = RepeatBudget()
        self._recorder = Recorder(model)
        self._loop.recorder = self._recorder
        self.wants_repeat = False
        self.batch_number: int | None = None
        self._step: _Step | None = None
        self._swap: _Swap | None = None
        self._norms: Norms | None = None
        self._outlier: Outlier | None = None
        self._is_repeat = False
        self._is_marked = False
        """Whether any member of this attempt's quorum has requested a repeat."""
        self._is_trial = False
        self._was_blamed = False
        self._is_reproducible = True
        self._reports = ReportLimit()
        self._unchecked_because = ""
        self._number = -1
        """The current step."""
        self._doubtful_until = -1
        """The step until which a failed audit of this rank is remembered."""
        self._discards = 0
        self._blames = 0
        self._wasted = 0
        """The repeats of this step that count toward the ``RepeatBudget``."""
        self._description = f"gradient checks with audit_every={audit_every}"
        manager.require_alike(self._description)
        manager.check_before_commit(self._check)

    # --- the start of an attempt --------------------------------------------------------------------

    def on_step_began(self, current: Round, number: int) -> None:
        """Replay a recording if the quorum repeats step ``number``, or else start a new recording."""
        manager = self._manager
        self._is_trial = current.is_trial or current.is_rehearsal
        # This class stores ``_known_norms`` in the training state, so any other list was loaded into it.
        if self._state.gradient_norms and self._state.gradient_norms is not self._known_norms:  # a peer's
            self._history = NormHistory()
            self._known_norms = self._state.gradient_norms
            for norms in self._state.gradient_norms:
                self._history.add(norms)
        if number != self._number:
            self._number = number
            self._discards = 0
            self._blames = 0
            self._wasted = 0
        self.wants_repeat = False
        self.batch_number = None
        self._swap = None
        self._norms = None
        quorum = current.quorum if self._may_discard and not self._is_trial else None
        self._is_marked = quorum is not None and wants_repeat(quorum)
        last = self._step
        self._is_repeat = self._is_marked and self._begin_repeat()
        self._unchecked_because = ""
        self._loop.models.forget_norms()
        if not self._is_repeat:
            is_same_step = last is not None and last.identity is not None and last.identity.step == number
            if self._is_marked and last and is_same_step and not manager.has_healed():
                # If the data caused the outlier, the discarded attempt must leave no trace on any replica.
                self._recorder.rewind(last.recording)
            self._recorder.record()
            self._step = None
            if quorum is not None:
                identity = _Identity(number, quorum.quorum_id.packed, manager.num_participants())
                self._step = _Step(self._recorder.current, identity, manager.batch_number())

    def _begin_repeat(self) -> bool:
        """Exchange the offers, swap two recordings if possible, and start the replay. Collective.

        Returns False, on all ranks, if a replica has joined, left or healed since the first attempt.
        """
        manager = self._manager
        step = self._step
        offer = None
        encoded = None
        self._discards += 1
        # ``on_step_ended`` sets ``final_generators`` once the first attempt has been discarded.
        if step is not None and step.final_generators is not None and step.batch_number is not None:
            step.results = step.results or [self._read_norms()]
            # Only the first repeat swaps. A peer's hardware then shows whether the data causes the outlier.
            if self._loop.batches_can_move and step.attempts == 1 and step.results[0] is not None:
                encoded = step.recording.encoded(step.results)
            is_intact = not (manager.has_healed() or step.recording.is_modified or step.is_rejected)
            first = step.identity
            is_same_step = first is not None and first.step == self._number
            if is_intact and first and is_same_step and first.participants == manager.num_participants():
                length = encoded.length_bytes if encoded else SWAP_BYTES_MAX + 1
                factor = step.outlier.factor if step.outlier else 0.0
                offer = _Offer([*first, step.attempts], step.batch_number, factor, length)
        rows = self._gather(offer)
        # A rank that cannot repeat the step has sent None.
        if rows is None or not all(map(all, rows)):
            return False
        offers = [[_Offer(*fields) for fields in row] for row in rows]
        identity = offers[0][0].identity
        if any(offer.identity != identity for row in offers for offer in row):
            return False
        own = manager.participating_rank()
        if own is None or step is None:  # a spare only takes part in the exchanges
            step = _Step(Recording(), identity=None, batch_number=None, attempts=identity[-1])
            self._step = step
        step.attempts += 1
        if not self._is_audited:
            self._wasted += 1
        recording = step.recording
        number = step.batch_number
        if pair := _pair(offers):
            content = b"".join(map(bytes, encoded.parts())) if encoded and own in pair else b""
            if (contents := gather_bytes(manager, self._rank, self._ranks, content)) is None:
                return False
            expected = step.results
            if own in pair:
                suspect, peer = pair
                other = peer if own == suspect else suspect
                recording, expected = step.recording.decoded(contents[other][self._rank])
                number = offers[other][0].batch_number
            self._swap = _Swap(*pair, expected)
        self.batch_number = number
        self._recorder.replay(recording)
        return True

    # --- the end of an attempt ----------------------------------------------------------------------

    def _check(self) -> None:
        """Assess this attempt's norms. The Manager calls this before each commit."""
        manager = self._manager
        # Reading from a GPU could block after a failure.
        norms = self._read_norms() if manager.errored() is None else None
        self._norms = norms
        outlier = None
        if norms and self._finds_outliers:
            outlier = self._history.assess(norms, self._state.usual_norm)
        self._outlier = outlier
        if self._is_repeat:
            self._compare(outlier)
        elif self._is_trial:
            # Failing the trial keeps a replica that still computes wrong gradients in quarantine.
            if outlier and self._was_blamed:
                manager.report_error(FloatingPointError(self._describe(outlier)))
        elif manager.errored() is None:
            self._check_first_attempt(outlier)

    def _check_first_attempt(self, outlier: Outlier | None) -> None:
        """Fail the attempt and request a repeat, if an audit is due or an outlier can be checked."""
        manager = self._manager
        step = self._step
        if step is not None:
            step.results = [self._norms]
        if self._audit_every and step is not None and not step.recording.batches:
            raise UsageError(
                f"audit_every={self._audit_every} repeats batches, but this step took none from ProcGuard's "
                "loader; pass the DataLoader to prepare(), or remove audit_every"
            )
        # In a marked quorum, this audit's repeat could not begin, so do not request it again.
        if step is not None and self._is_audited and not self._is_marked:
            step.outlier = outlier
            self.wants_repeat = True
            manager.abandon_step()
        elif outlier is None:
            return
        elif (obstacle := self._obstacle(outlier)) or step is None:
            self._unchecked_because = obstacle
            if outlier.is_unexplained and self._has_barrier and manager.is_participating():
                self._reject_if_applied(outlier, obstacle)
        else:
            step.outlier = outlier
            self.wants_repeat = True
            # This class of error blames neither the replica nor the batch.
            reason = f"the gradient norm is {outlier.factor:.3g} times the usual one, so the step is repeated"
            if recovery_level() < logging.WARNING:  # the Manager then takes the error for a peer's failure
                _log.warning("Step %d will not commit: %s", self._number, reason)
            manager.report_error(CollectiveError(reason, manager.quorum_id()))

    def _reject_if_applied(self, outlier: Outlier, obstacle: str) -> None:
        """Fail a step that cannot be repeated, unless the script has made its outlier harmless."""
        manager = self._manager
        step = self._step
        norm = hypot(*self._norms or ())
        applied = total_norm(
            local(parameter.grad) for parameter in self._model.parameters() if parameter.grad is not None
        )
        contributors = manager.num_participants() * self._ranks
        if reason := self._rejections.obstacle(norm, applied, self._state.usual_norm, contributors):
            self._unchecked_because = f"{obstacle}, and not discarded, because {reason}"
            return
        self._rejections.on_discard(norm)
        self._loop.rejected_step = self._number
        if step is not None and self._all_check:
            # A marked quorum makes the peers rewind too.
            step.is_rejected = True
            self.wants_repeat = True
        text = self._describe(outlier)
        _log.warning(
            "In step %d, %s. The step is discarded, and cannot be checked by a repeat, because %s. Check "
            "that replica's hardware and data",
            self._number,
            text,
            obstacle,
        )
        manager.report_error(FloatingPointError(text))

    @property
    def _has_barrier(self) -> bool:
        """Whether the peers wait for this rank's decision before they commit."""
        return bool(self._manager.confirms_steps or self._manager.num_participants() == 1)

    @property
    def _all_check(self) -> bool:
        """Whether all replicas run these checks, and would take part in a repeat."""
        members = self._manager.members()
        return all(self._description in Description.from_participant(member).lines for member in members)

    def _obstacle(self, outlier: Outlier) -> str:
        """Return why the step cannot be repeated, or an empty string."""
        recording = self._recorder.current
        obstacles = {
            "unusual data can explain that; check_outliers=True would tell it from faulty hardware": not (
                self._repeats_all or outlier.is_unexplained
            ),
            "the script loads its own data": not recording.batches,
            "use_async_quorum, max_retries or pg rules that out": not (
                self._may_discard and self._has_barrier
            ),
            "another replica has no gradient checks": not self._all_check,
            "the script has modified its batch in place": recording.is_modified,
            "repeats do not reproduce the script's results": self._discards >= DISCARDS_MAX
            or not (self._is_reproducible or outlier.is_extreme),
            "repeats are limited to 1% of the steps": not self._budget.allows(outlier),
        }
        return next((text for text, applies in obstacles.items() if applies), "")

    def _compare(self, outlier: Outlier | None) -> None:
        """Compare a repeat with the earlier results, and apply the decision of ``rules``. Collective."""
        step = self._step
        swap = self._swap
        norms = self._norms
        assert step is not None
        earlier = swap.expected if swap else step.results
        distances = [distance(norms, other) for other in earlier if norms and other]
        is_outlier = outlier is not None and self._discards < DISCARDS_MAX
        if self._is_audited and not swap and max(distances, default=0.0) > rules.AUDITED:
            self._doubtful_until = self._number + rules.AUDITS_REMEMBERED * (self._audit_every or 0)
        has_grown = bool(norms and earlier[:1] and earlier[0] and hypot(*norms) > 2 * hypot(*earlier[0]))
        # These are ``is_outlier``, ``has_failed_audit`` and ``has_grown`` of ``Result``.
        flags = is_outlier, self._number < self._doubtful_until, has_grown
        rows = self._gather(Result(min(distances), max(distances), *flags) if distances else None)
        if rows is None:
            self._step = None
            return
        # A replica's result is the worst of its ranks' results, field by field.
        results = {i: Result(*map(max, zip(*row, strict=True))) for i, row in enumerate(rows) if all(row)}
        # The largest distance at which two results count as equal.
        limit = rules.AUDITED if self._is_audited else rules.SIMILAR
        # The two differ if this rank has computed a peer's samples, which are not comparable with its own.
        if earlier is step.results:
            step.results.append(norms)
        if swap:
            decision = rules.after_swap(results, swap.suspect, swap.peer, limit)
        else:
            decision = rules.after_repeat(results, step.attempts, limit)
        self.wants_repeat = decision.action is Action.REPEAT
        if decision.action is not Action.COMMIT:
            self._manager.abandon_step()
        if decision.action is Action.DISCARD:
            self._discards += 1
            self._recorder.rewind(step.recording)
        if not self.wants_repeat:
            self._announce(step, decision)

    def _announce(self, step: _Step, decision: Decision) -> None:
        """Log the final decision, and report this replica's wrong result if it is blamed."""
        manager = self._manager
        number = self._number
        if decision.blamed:
            self._wasted = 0
            self._budget.on_blame()
        elif decision.is_reproducible and step.outlier and decision.action is Action.COMMIT:
            text = self._describe(step.outlier, step.recording)
            _log.warning("In step %d, %s. A repeat confirmed it, so the data is the cause", number, text)
        elif not decision.is_reproducible and self._is_reproducible and not self._rank:
            _log.warning(
                "The repeats of step %d gave other gradients, so they cannot be checked. Use the global "
                "random number generators and deterministic kernels. If you do, check the hardware",
                number,
            )
        self._is_reproducible &= decision.is_reproducible
        if manager.participating_rank() not in decision.blamed:
            return
        self._was_blamed = True
        self._blames += 1
        # The buffers of the first attempt come from the same wrong computation.
        step.final_buffers = []
        self._report.mark_wrong_result()
        host = socket.gethostname()
        text = f"Replica {manager.replica_id()} on {host} computed wrong gradients in step {number}"
        if self._blames >= BLAMES_MAX:
            raise ReplicaQuarantined(f"{text}, {self._blames} times. Restart it on another node")
        if not self._rank:
            _log.warning("%s: a repeat gave another result. They were not applied; check its hardware", text)

    def on_step_ended(self, *, committed: bool) -> None:
        """Add a committed step to the history, or keep what the repeat of a discarded one needs."""
        step = self._step
        if committed:
            self._budget.on_commit(wasted_attempts=self._wasted)
            self._rejections.on_commit(had_outlier=self._outlier is not None)
            if self._outlier is not None and self._unchecked_because:
                self._report_unchecked(self._outlier)
            if self._norms:
                self._history.add(self._norms, self._outlier)
                self._known_norms = self._history.recent()
                self._state.gradient_norms = self._known_norms
                self._state.usual_norm = self._history.usual or self._state.usual_norm
            if step is not None and step.final_generators is not None:
                restore_generators(step.final_generators, step=0)
                restore_buffers(step.final_buffers)
            self._step = None
        elif self._may_discard and not self._is_trial:
            # Only the rank with the outlier knows of it, but the whole replica must repeat the step.
            if self._ranks > 1:
                self.wants_repeat = any(all_gather_values(self.wants_repeat))
            if step is not None:
                if step.final_generators is None:
                    step.final_generators = generator_state()
                    step.final_buffers = self._recorder.buffers()
                if self.wants_repeat:  # a stop or a heal may save the state before the repeat
                    self._recorder.rewind(step.recording)

    def _report_unchecked(self, outlier: Outlier) -> None:
        if not outlier.is_familiar:
            self._on_outlier(self._number)
        if (omitted := self._reports.admit(self._number, outlier)) is not None:
            _log.warning(
                "In step %d, %s. It is not repeated, because %s%s",
                self._number,
                self._describe(outlier),
                self._unchecked_because,
                f". Outliers since the last report: {omitted}" if omitted else "",
            )

    @property
    def _is_audited(self) -> bool:
        return self._audit_every is not None and (self._number + 1) % self._audit_every == 0

    def _read_norms(self) -> Norms | None:
        norms = self._loop.models.norms()
        return norms if norms and isfinite(sum(norms)) else None

    def _gather(self, value: Any) -> list[list[Any]] | None:
        """Return every rank's value, by replica and then by rank, or None if the step has failed."""
        rows = gather_bytes(self._manager, self._rank, self._ranks, msgpack.encode(value))
        return rows and [[msgpack.decode(encoded) if encoded else None for encoded in row] for row in rows]

    def _describe(self, outlier: Outlier, recording: Recording | None = None) -> str:
        samples = listed_samples((recording or self._recorder.current).samples)
        return (
            f"the gradient norm of replica {self._manager.replica_id()} on {socket.gethostname()} is "
            f"{outlier.factor:.3g} times the usual one{f' (samples {samples})' if samples else ''}"
        )


def _pair(offers: list[list[_Offer]]) -> tuple[int, int] | None:
    """Return the replica with the largest outlier and a peer, if they can swap their recordings."""
    factors = [max(offer.factor for offer in row) for row in offers]
    suspect = factors.index(max(factors))
    able = [i for i, row in enumerate(offers) if sum(offer.length for offer in row) <= SWAP_BYTES_MAX]
    if not factors[suspect] or suspect not in able or len(able) == 1:
        return None
    return suspect, min((replica for replica in able if replica != suspect), key=factors.__getitem__)
