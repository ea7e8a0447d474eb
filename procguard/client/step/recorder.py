"""Records each training step's errors and timings in a ``StepReport``. Does no I/O and reads no clock.

The lighthouse (the quorum server) uses the reports of all replicas to find the cause of failed or slow steps.

``StepDriver`` begins and ends each report. ``Replica`` adds the samples and marks non-finite gradients, and
``repeater`` marks a repeated step that has shown this replica's gradients to be wrong.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence

from procguard.errors import CollectiveError, CollectiveTimeout, ProcGuardError
from procguard.wire.messages import Failure, Phase, StepReport, clipped

# The window size for the median compute time.
COMPUTE_SAMPLES_MIN = 8
COMPUTE_SAMPLES_MAX = 15
ERROR_LENGTH_MAX = 300
SAMPLES_SHOWN_MAX = 64
SILENT_PEERS_MAX = 8
"""The maximum number of unresponsive peers that a step report lists."""


def classify_error(error: Exception, *, from_training_loop: bool) -> Failure:
    """Classify an error as a timeout, a local failure or a peer's failure."""
    if isinstance(error, CollectiveTimeout):
        return Failure.TIMEOUT
    return Failure.LOCAL if from_training_loop and not isinstance(error, CollectiveError) else Failure.PEER


def describe(error: Exception) -> str:
    text = " ".join(str(error).split())
    if not isinstance(error, ProcGuardError):
        text = f"{type(error).__name__}: {text}".removesuffix(": ")
    return clipped(text, ERROR_LENGTH_MAX)


class StepRecorder:
    """Builds the step reports of one rank.

    Args:
        accepts_probes: whether this rank's process group has a TCP address that accepts test connections.

    Attributes:
        report: the report of the last finished step.
        nonfinite_steps: the number of consecutive steps in which this rank had NaN or infinite gradients that
            were excluded from the all-reduce.
    """

    def __init__(self, timeout_s: float, now: float, *, accepts_probes: bool) -> None:
        self._empty_report = StepReport(accepts_probes, timeout_s=timeout_s)
        self.report = self._empty_report
        self.nonfinite_steps = 0
        self._phase = Phase.COMPUTE
        self._phase_began_at = now
        self._compute_s = 0.0
        self._waited_s = 0.0
        self._recent_compute_s: deque[float] = deque(maxlen=COMPUTE_SAMPLES_MAX)
        self._lock = threading.Lock()
        self.begin()

    def begin(self) -> None:
        self._failure = Failure.NONE
        self._error = ""
        self._silent_peers: tuple[str, ...] = ()
        self._samples: list[Sequence[int]] = []
        self._is_nonfinite = False
        self._had_wrong_result = False

    def enter_phase(self, phase: Phase, now: float) -> None:
        """Switch to ``phase``, and add the elapsed time to the previous phase. Not thread-safe."""
        if self._phase is Phase.COMPUTE:
            self._compute_s += max(0.0, now - self._phase_began_at)
        elif self._phase is Phase.COLLECTIVE:
            self._waited_s += max(0.0, now - self._phase_began_at)
        self._phase = phase
        self._phase_began_at = now

    def idle_s(self, now: float) -> float:
        """Return how long this rank has computed without reporting progress. 0 in a wait or a pause."""
        return now - self._phase_began_at if self._phase is Phase.COMPUTE else 0.0

    def fail(self, failure: Failure, error: Exception, silent_peers: Sequence[str] = ()) -> None:
        """Record an error of the current step. Thread-safe.

        Only the most specific error (the highest ``Failure`` value) is kept. However, a failure to fetch a
        peer's state (``Failure.HEAL``) is never overwritten, because later errors are its consequence.
        An error of ProcGuard's that follows from a failed collective keeps that cause in its text.
        """
        with self._lock:
            if failure > self._failure and self._failure is not Failure.HEAL:
                if failure is Failure.LOCAL and isinstance(error, ProcGuardError) and self._error:
                    error = ProcGuardError(f"{error} ({self._error})")
                self._failure = failure
                self._error = describe(error)
            self._silent_peers = self._silent_peers or tuple(silent_peers[:SILENT_PEERS_MAX])

    @property
    def local_error(self) -> str:
        """The error that the training loop has reported in this step, if any."""
        return self._error if self._failure is Failure.LOCAL else ""

    def add_samples(self, indices: Sequence[int]) -> None:
        """Record the dataset indices of this step's samples, so that a bad batch can be identified."""
        self._samples.append(indices)

    def mark_nonfinite(self) -> None:
        self._is_nonfinite = True

    def mark_wrong_result(self) -> None:
        self._had_wrong_result = True

    def end(self, quorum: int, batch: int | None, *, update_stats: bool, has_healed: bool) -> None:
        """Finish the step's report. Call ``enter_phase`` first, so that the timings are up to date.

        Args:
            quorum: the ID of the step's quorum.
            batch: for a failed step, the index of this rank's batch, which may have caused the failure.
                Otherwise None.
            update_stats: whether to include this step in ``compute_us`` and ``nonfinite_steps``.
        """
        compute_s = self._compute_s
        waited_s = self._waited_s
        self._compute_s = 0.0
        self._waited_s = 0.0
        if has_healed:
            self.nonfinite_steps = 0
        if update_stats:
            self._recent_compute_s.append(compute_s)
            self.nonfinite_steps = self.nonfinite_steps + 1 if self._is_nonfinite else 0
        has_batch = batch is not None and bool(self._samples)
        self.report = StepReport(
            self._empty_report.accepts_probes,
            quorum,
            self._failure,
            self._error,
            self._silent_peers,
            compute_s,
            self._empty_report.timeout_s,
            self.nonfinite_steps,
            has_healed,
            batch if has_batch else None,
            self._listed_samples() if has_batch and self._failure is Failure.LOCAL else "",
            waited_s=waited_s if self._failure else 0.0,
            had_wrong_result=self._had_wrong_result,
        )

    @property
    def compute_us(self) -> int:
        """The median compute time of recent steps in microseconds, or 0 until enough steps are recorded."""
        count = len(self._recent_compute_s)
        if count < COMPUTE_SAMPLES_MIN:
            return 0
        median_s = sorted(self._recent_compute_s)[(count - 1) // 2]
        return int(median_s * 1e6)

    def _listed_samples(self) -> str:
        return listed_samples([index for part in self._samples for index in part])


def listed_samples(indices: Sequence[int]) -> str:
    more = f" and {len(indices) - SAMPLES_SHOWN_MAX} more" if len(indices) > SAMPLES_SHOWN_MAX else ""
    return clipped(", ".join(map(str, indices[:SAMPLES_SHOWN_MAX])) + more, 2000)
