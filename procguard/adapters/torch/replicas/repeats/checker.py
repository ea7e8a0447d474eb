"""Checks each step's gradient norms before the commit, and has the job repeat a doubtful step.

This tells faulty hardware from unusual data, which gives the same result twice. The Manager calls
``on_step_began``, ``_check`` and ``on_step_ended`` in each *attempt* at a step. For example:

1. In step 70, as in every step, ``Recorder`` keeps each rank's batches and RNG state.
2. On replica A, ``_check`` finds an *outlier*: 500 times the usual norm. It fails the attempt, so all
   replicas discard it, and sets ``wants_repeat``, which A's next quorum request carries to the peers.
3. The script's next iteration is a *repeat*, which gets the recorded batches. ``Repeater`` compares the
   results, and lets the step commit, repeats it again, or blames a replica.

After any other failure, the step *starts over* with a new recording. To *rewind* is to restore the RNG state
and the model's buffers from before an attempt. A healthy step has no additional collective.

A first attempt is failed in one of three ways, which differ in what they report:

- A routine repeat, an *audit*, is due on all ranks. ``abandon_step`` reports nothing.
- An outlier is to be repeated. ``CollectiveError`` blames neither the replica nor the batch.
- An outlier cannot be repeated, and is *unexplained*: too large for any data to cause. The rank *rejects* it
  with ``FloatingPointError``, as a failure of its own, and the step starts over.

Any other outlier commits with a rate-limited warning. So does an unexplained one if the peers do not wait for
this rank, if it was clipped or left out, or if it keeps recurring, so that the job would never advance.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import Enum, auto
from math import hypot
from typing import Any

from torch import nn

from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.replicas.gradients.norms import total_norm
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.repeats.norm_history import (
    NormHistory,
    Norms,
    Outlier,
    Rejections,
    ReportLimit,
)
from procguard.adapters.torch.replicas.repeats.recording import Recorder, restore_buffers
from procguard.adapters.torch.replicas.repeats.repeater import (
    Identity,
    Limits,
    RecordedStep,
    Repeater,
    describe_outlier,
    finite_norms,
)
from procguard.adapters.torch.state.rng import generator_state, restore_generators
from procguard.arrays.dtensors import local
from procguard.client.console import recovery_level
from procguard.client.step.description import Description, wants_repeat
from procguard.client.step.machine import Round
from procguard.client.step.recorder import StepRecorder
from procguard.client.step.train_state import TrainState
from procguard.errors import CollectiveError, UsageError

SWAP_BYTES_MAX = 128 << 20
"""Every rank receives both recordings on its device, so larger ones are repeated where they are."""
DISCARDS_MAX = 16
"""The attempts that one step may lose to this check, so that it cannot block training indefinitely."""
BLAMES_MAX = 5
"""A replica exits after this many wrong results in one step, which means that it was not quarantined."""

_log = logging.getLogger(__name__)


class _Attempt(Enum):
    """The kinds of attempt at a step."""

    FIRST = auto()
    """Its inputs are recorded. A step that starts over has another first attempt."""
    REPEAT = auto()
    """It replays recorded inputs."""
    TRIAL = auto()
    """The warm-up of a joining replica, or the test of a quarantined one. It is never repeated."""


class GradientChecker:
    """One rank's outlier check and audits.

    Args:
        repeats_all: whether to repeat outliers that data can explain. That changes a healthy job if its loop
            counts attempts or has its own generator.
        may_discard: whether the Manager's options allow discarding attempts in order to repeat them.
        on_outlier: receives the step of each outlier that commits unchecked, unless it is of a usual kind.
        max_retries: the Manager's limit on consecutive discarded steps.

    Attributes:
        wants_repeat: whether the next quorum request calls for a repeat. Equal on all ranks of a replica.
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
        self._manager = manager
        self._loop = loop_of(manager)
        self._state = state
        self._model = model
        _, self._ranks = ranks
        self._finds_outliers = finds_outliers
        self._repeats_all = repeats_all
        self._audit_every = audit_every
        self._may_discard = may_discard
        self._on_outlier = on_outlier

        self._history = NormHistory()
        self._published_norms = state.gradient_norms
        """The recent history, as this class has last put it in the training state for healing peers."""
        self._recorder = Recorder(model)
        self._loop.recorder = self._recorder
        limits = Limits(swap_bytes=SWAP_BYTES_MAX, discards=DISCARDS_MAX, blames=BLAMES_MAX)
        self._repeater = Repeater(manager, report, self._recorder, ranks, audit_every, limits)
        self._rejections = Rejections(DISCARDS_MAX if max_retries is None else min(DISCARDS_MAX, max_retries))
        self._reports = ReportLimit()

        # The current attempt
        self._attempt = _Attempt.FIRST
        self._quorum_wants_repeat = False
        self._norms: Norms | None = None
        self._outlier: Outlier | None = None
        self._unchecked_because = ""
        self.wants_repeat = False
        self.batch_number: int | None = None

        self._description = f"gradient checks with audit_every={audit_every}"
        manager.require_alike(self._description)
        manager.check_before_commit(self._check)

    # --- the start of an attempt --------------------------------------------------------------------

    def on_step_began(self, current: Round, number: int) -> None:
        """Replay a recording if the quorum repeats step ``number``, or else start a new recording."""
        manager = self._manager
        repeater = self._repeater
        self._attempt = _Attempt.TRIAL if current.is_trial or current.is_rehearsal else _Attempt.FIRST
        if self._state.gradient_norms and self._state.gradient_norms is not self._published_norms:
            self._adopt_peer_history()
        if number != repeater.number:
            repeater.on_new_step(number)
        self.wants_repeat = False
        self.batch_number = None
        self._norms = None
        quorum = current.quorum if self._may_discard and self._attempt is not _Attempt.TRIAL else None
        self._quorum_wants_repeat = quorum is not None and wants_repeat(quorum)
        last = repeater.step
        if self._quorum_wants_repeat and repeater.begin():
            self._attempt = _Attempt.REPEAT
            self.batch_number = repeater.batch_number
        self._unchecked_because = ""
        self._loop.models.forget_norms()
        if self._attempt is _Attempt.REPEAT:
            return
        is_same_step = last is not None and last.identity is not None and last.identity.step == number
        if self._quorum_wants_repeat and last and is_same_step and not manager.has_healed():
            # The step starts over instead. The discarded attempt must leave no trace on any replica.
            self._recorder.rewind(last.recording)
        self._recorder.record()
        repeater.step = None
        if quorum is not None:
            identity = Identity(number, quorum.quorum_id.packed, manager.num_participants())
            repeater.step = RecordedStep(self._recorder.current, identity, manager.batch_number())

    def _adopt_peer_history(self) -> None:
        """Continue from the norms that a heal has loaded into the training state."""
        self._history = NormHistory()
        self._published_norms = self._state.gradient_norms
        for norms in self._state.gradient_norms:
            self._history.add(norms)

    # --- the end of an attempt ----------------------------------------------------------------------

    def _check(self) -> None:
        """Assess this attempt's norms. The Manager calls this before each commit."""
        manager = self._manager
        # Reading from a GPU could block after a failure.
        norms = finite_norms(self._loop) if manager.errored() is None else None
        self._norms = norms
        outlier = None
        if norms and self._finds_outliers:
            outlier = self._history.assess(norms, self._state.usual_norm)
        self._outlier = outlier
        if self._attempt is _Attempt.REPEAT:
            self.wants_repeat = self._repeater.compare(norms, outlier)
        elif self._attempt is _Attempt.TRIAL:
            # Failing the trial keeps a replica that still computes wrong gradients in quarantine.
            if outlier and self._repeater.was_blamed:
                manager.report_error(FloatingPointError(self._describe(outlier)))
        elif manager.errored() is None:
            self._check_first_attempt(outlier)

    def _check_first_attempt(self, outlier: Outlier | None) -> None:
        """Fail the attempt and request a repeat, if an audit is due or an outlier can be checked."""
        manager = self._manager
        step = self._repeater.step
        if step is not None:
            step.results = [self._norms]
        if self._audit_every and step is not None and not step.recording.batches:
            raise UsageError(
                f"audit_every={self._audit_every} repeats batches, but this step took none from ProcGuard's "
                "loader; pass the DataLoader to prepare(), or remove audit_every"
            )
        # If the quorum already wanted a repeat, this audit's could not begin. Do not request it again.
        if step is not None and self._repeater.is_audited and not self._quorum_wants_repeat:
            step.outlier = outlier
            self.wants_repeat = True
            manager.abandon_step()
        elif outlier is None:
            return
        elif (obstacle := self._why_no_repeat(outlier)) or step is None:
            self._unchecked_because = obstacle
            if outlier.is_unexplained and self._has_barrier and manager.is_participating():
                self._reject_if_applied(outlier, obstacle)
        else:
            step.outlier = outlier
            self.wants_repeat = True
            reason = f"the gradient norm is {outlier.factor:.3g} times the usual one, so the step is repeated"
            # Where the launcher reports failures, the Manager logs a ``CollectiveError`` only at debug level.
            # The user would not see this reason.
            if recovery_level() < logging.WARNING:
                _log.warning("Step %d will not commit: %s", self._repeater.number, reason)
            manager.report_error(CollectiveError(reason, manager.quorum_id()))

    def _reject_if_applied(self, outlier: Outlier, obstacle: str) -> None:
        """Fail a step that cannot be repeated, unless the script has made its outlier harmless."""
        manager = self._manager
        step = self._repeater.step
        norm = hypot(*self._norms or ())
        applied = total_norm(
            local(parameter.grad) for parameter in self._model.parameters() if parameter.grad is not None
        )
        contributors = manager.num_participants() * self._ranks
        if reason := self._rejections.obstacle(norm, applied, self._state.usual_norm, contributors):
            self._unchecked_because = f"{obstacle}, and not discarded, because {reason}"
            return
        self._rejections.on_discard(norm)
        # In the retry, ``FiniteCheck`` then no longer leaves an overflow to the script's repair.
        self._loop.rejected_step = self._repeater.number
        if step is not None and self._all_replicas_check:
            # No repeat will begin, but requesting one makes the peers rewind too.
            step.is_rejected = True
            self.wants_repeat = True
        text = self._describe(outlier)
        _log.warning(
            "In step %d, %s. The step is discarded, and cannot be checked by a repeat, because %s. Check "
            "that replica's hardware and data",
            self._repeater.number,
            text,
            obstacle,
        )
        manager.report_error(FloatingPointError(text))

    @property
    def _has_barrier(self) -> bool:
        """Whether the peers wait for this rank's decision before they commit."""
        return bool(self._manager.confirms_steps or self._manager.num_participants() == 1)

    @property
    def _all_replicas_check(self) -> bool:
        """Whether all replicas run these checks, and would take part in a repeat."""
        members = self._manager.members()
        return all(self._description in Description.from_participant(member).lines for member in members)

    def _why_no_repeat(self, outlier: Outlier) -> str:
        """Return why the step cannot be repeated, or an empty string."""
        recording = self._recorder.current
        if not (self._repeats_all or outlier.is_unexplained):
            return "unusual data can explain that; check_outliers=True would tell it from faulty hardware"
        if not recording.batches:
            return "the script loads its own data"
        if not (self._may_discard and self._has_barrier):
            return "use_async_quorum, max_retries or pg rules that out"
        if not self._all_replicas_check:
            return "another replica has no gradient checks"
        if recording.is_modified:
            return "the script has modified its batch in place"
        repeater = self._repeater
        if repeater.discards >= DISCARDS_MAX or not (repeater.is_reproducible or outlier.is_extreme):
            return "repeats do not reproduce the script's results"
        if not repeater.budget.allows(outlier):
            return "repeats are limited to 1% of the steps"
        return ""

    # --- after the commit or discard ----------------------------------------------------------------

    def on_step_ended(self, *, committed: bool) -> None:
        """Add a committed step to the history, or keep what the repeat of a discarded one needs."""
        step = self._repeater.step
        if committed:
            self._repeater.budget.on_commit(wasted_attempts=self._repeater.wasted)
            self._rejections.on_commit(had_outlier=self._outlier is not None)
            if self._outlier is not None and self._unchecked_because:
                self._report_unchecked(self._outlier)
            if self._norms:
                self._history.add(self._norms, self._outlier)
                self._published_norms = self._history.recent()
                self._state.gradient_norms = self._published_norms
                self._state.usual_norm = self._history.usual or self._state.usual_norm
            if step is not None and step.final_generators is not None:
                # Continue as after the first attempt, because a repeat may have run on a peer's samples.
                restore_generators(step.final_generators, step=0)
                restore_buffers(step.final_buffers)
            self._repeater.step = None
        elif self._may_discard and self._attempt is not _Attempt.TRIAL:
            # Only the rank with the outlier knows of it, but the whole replica must repeat the step.
            if self._ranks > 1:
                self.wants_repeat = any(all_gather_values(self.wants_repeat))
            if step is not None:
                if not step.was_discarded:
                    step.final_generators = generator_state()
                    step.final_buffers = self._recorder.buffers()
                if self.wants_repeat:  # a stop or a heal may save the state before the repeat
                    self._recorder.rewind(step.recording)

    def _report_unchecked(self, outlier: Outlier) -> None:
        if not outlier.is_familiar:
            self._on_outlier(self._repeater.number)
        if (omitted := self._reports.admit(self._repeater.number, outlier)) is not None:
            _log.warning(
                "In step %d, %s. It is not repeated, because %s%s",
                self._repeater.number,
                self._describe(outlier),
                self._unchecked_because,
                f". Outliers since the last report: {omitted}" if omitted else "",
            )

    def _describe(self, outlier: Outlier) -> str:
        return describe_outlier(self._manager, outlier, self._recorder.current)
