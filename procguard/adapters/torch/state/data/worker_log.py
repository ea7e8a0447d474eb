"""The main process's copy of the states that a loader's workers send with their batches.

Workers load ahead of training, so a snapshot needs the state that each had before a given batch, not its
current one. ``LoaderTracker`` keeps the last few here. A *pass* is one iteration over the loader.

The tracker also sets ``is_idle``, ``base_seed`` and ``dataset``. *Persistent* workers keep their RNG state
between passes, while others are seeded again. If the states ``are_lost``, the user is warned that a resume
may not be exact.
"""

from __future__ import annotations

from collections import deque

from procguard.adapters.torch.state.attributes import AttributesRecord
from procguard.adapters.torch.state.data.records import RandomState, WorkersRecord
from procguard.adapters.torch.state.data.workers import WorkerState

LOOKAHEAD = 2
"""How many batches a wrapper, such as Accelerate's, may hold that the training loop has not received."""
LOST_WORKERS = (
    "The RNG state of the workers of %s cannot be restored, so any random augmentation differs from a run "
    "without a restart. It can be for a plain DataLoader, unless that has persistent workers and the script "
    "leaves a stream early"
)


class WorkerLog:
    """What the main process knows about a loader's workers."""

    def __init__(self, *, is_persistent: bool) -> None:
        self.is_persistent = is_persistent
        self.is_idle = True
        """Whether every batch that the workers were asked for has arrived, so that their states are known."""
        self.are_lost = False
        """Whether the workers' states at the start of this pass are unknown."""
        self.base_seed = 0
        self.dataset: AttributesRecord | None = None
        """The dataset as it was when persistent workers got their copies."""
        self.undelivered: list[tuple[int, str]] = []
        """The batches that restarted workers have yet to load and discard. See ``WorkersRecord``."""
        self._first: dict[int, RandomState] = {}
        """The state of each worker before the first batch that this pass has loaded."""
        self._recent: dict[int, deque[tuple[int, RandomState]]] = {}
        """For each worker, the numbers of its latest batches, each with the worker's state after it."""

    def begin_pass(self, saved: WorkersRecord | None, yielded: int, *, shares_stream: bool) -> None:
        """Start from the ``saved`` states, or from where ``yielded`` batches have left persistent workers."""
        if saved is not None:
            self._first = saved["states"]
            self.are_lost = saved["are_lost"]
            self.undelivered = saved.get("undelivered", [])
        else:
            self._first = self.states_before(yielded) if self.is_persistent else {}
            # Timing decides how far several workers have read a stream whose pass was left early.
            self.are_lost = shares_stream and self.is_persistent and not self.is_idle
        self._recent = {}
        self.is_idle = False

    def record_discarded(self, sent: WorkerState) -> None:
        """Call after ``begin_pass``, for each batch of the previous pass that was never delivered."""
        self._first = self._first | {sent.worker: sent.state}

    def record(self, number: int, sent: WorkerState) -> None:
        self._recent.setdefault(sent.worker, deque(maxlen=LOOKAHEAD + 1)).append((number, sent.state))

    def states_before(self, batch: int) -> dict[int, RandomState]:
        """Return each worker's latest known state before the batch with this number."""
        states = dict(self._first)
        for worker, recent in self._recent.items():
            for number, state in recent:
                if number < batch:
                    states[worker] = state
        return states
