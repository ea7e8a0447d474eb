"""A replica's training state, step counters and current phase.

The state consists of *parts*: named pairs of ``state_dict`` and ``load_state_dict`` functions.

``state_dict`` functions may modify the model (FSDP reshards it), so they must not run during a forward or
backward pass. To send the state to a peer safely, the training loop either pauses while a background thread
reads the state, or takes a snapshot before the step.

Such a snapshot only references the tensors, and is unrelated to the launcher's snapshots in shared memory.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from procguard.client.healing.shards import Unpacker, needs_unpacking, pack
from procguard.client.healing.state_tree import by_path, find_reassigned_scalar, matches_any_key, transform
from procguard.containment.error_log import record_failed_step
from procguard.errors import CheckpointError, UsageError, without_frames
from procguard.wire.messages import Phase

_log = logging.getLogger(__name__)

DEFAULT_PART = "default"
StateReading = dict[str, Any] | Exception
"""Each part's state dict, or the exception raised while reading them. Tensors are not copied."""


class StateFns(NamedTuple):
    load: Callable[[Any], None]
    save: Callable[[], Any]


class Progress(NamedTuple):
    step: int = 0
    """The job's number of committed steps, including steps that this replica skipped by healing."""
    committed_in: int = 0
    """The ID of the quorum that committed the last step, encoded as one integer, or 0 if unknown."""
    batches: int = 0
    """The number of batches in the committed steps, summed over replicas."""
    commit_failures: int = 0
    """The number of consecutive steps that did not commit."""


class TrainState:
    """All parts of one replica's state. Only the training loop writes ``progress``.

    Args:
        may_differ: keys of the state that are specific to each replica. Healing does not overwrite them.
    """

    def __init__(self, may_differ: Collection[str] = ()) -> None:
        self._may_differ = may_differ
        self.progress = Progress()
        self._read_lock = threading.Lock()
        self._is_disallowed = False
        self._parts: dict[str, StateFns] = {}
        self.order_seed: int | None = None
        """The data loader's shuffle seed, if it was chosen at random. Healing copies it from the peer."""
        self.order_states: dict[str, tuple[int, str]] = {}
        """Maps a shuffled order to an epoch and its generator's state. An entry only saves recomputing it."""
        self.share_offset = 0
        """Added to the data position of a fixed global batch, whose size was different in earlier steps."""
        self.loop_start: tuple[int, int] | None = None
        """Where the script's own loop over epochs began in the job's first run, and its bound."""
        self.gradient_norms: list[Any] = []
        """The norms of recent steps. Healing copies them, so that a new replica can recognize an outlier."""
        self.usual_norm = 0.0
        """A summary of those norms that is small enough for every snapshot, or 0 if it is unknown."""
        self._cached_peer_state: dict[str, Any] | None = None
        """A peer's state that was loaded in advance, kept so that ``reload`` can restore it."""
        self._pending_parts: set[str] = set()

    def register(self, key: str, load: Callable[[Any], None], save: Callable[[], Any]) -> None:
        for what, function in (("load_state_dict", load), ("state_dict", save)):
            if not callable(function):
                raise UsageError(f"{what} of {key!r} is {function!r}; use a function")
        self._parts[key] = StateFns(load, save)

    @property
    def registered(self) -> Mapping[str, StateFns]:
        return self._parts

    def commit(self, quorum_id: int, batches: int) -> None:
        """Record a committed step. ``batches`` is the step's total over all replicas."""
        old = self.progress
        self.progress = Progress(old.step + 1, quorum_id, old.batches + batches)

    def fail(self) -> None:
        self.progress = self.progress._replace(commit_failures=self.progress.commit_failures + 1)

    def save_progress(self) -> dict[str, Any]:
        progress = self.progress
        saved: dict[str, Any] = {
            "step": progress.step,
            "batches_committed": progress.batches,
            "committed_in": progress.committed_in,
        }
        if self.share_offset:
            saved["share_offset"] = self.share_offset
        if self.loop_start is not None:
            saved["loop_value"], saved["loop_bound"] = self.loop_start
        if self.order_states:
            saved["order_states"] = self.order_states.copy()
        if self.usual_norm:
            saved["usual_norm"] = self.usual_norm
        if self.order_seed is not None:
            saved["order_seed"] = self.order_seed
        return saved

    def export_progress(self) -> dict[str, int]:
        """Return the counters in the format of ``Manager.state_dict``, which scripts store themselves.

        Its keys cannot change, because ``torch.distributed.checkpoint`` rejects a key that a stored
        checkpoint lacks. A shuffle seed therefore takes the place of ``committed_in``, as its bitwise
        complement. Only ``load_progress`` knows this, and restores the quorum ID as 0 (unknown).

        The one optional key is ``share_offset``, which appears only while it is nonzero.
        """
        saved = {key: value for key, value in self.save_progress().items() if not key.startswith("loop_")}
        saved.pop("order_states", None)
        saved.pop("usual_norm", None)
        if "order_seed" in saved:
            saved["committed_in"] = ~saved.pop("order_seed")
        return saved

    def load_progress(self, saved: dict[str, Any]) -> None:
        """Restore the counters. Raises ``UsageError`` if ``saved`` is not a Manager's state dict."""
        try:
            step = int(saved["step"])
            batches = int(saved["batches_committed"])
            committed_in = int(saved.get("committed_in", 0))
            seed = saved.get("order_seed")
            offset = int(saved.get("share_offset", 0))
            if committed_in < 0:  # see ``export_progress``
                seed = ~committed_in
                committed_in = 0
            if min(step, batches) < 0:
                raise ValueError("negative")
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise UsageError(f"not a state dict of a Manager: {error!r} in {saved!r:.200}") from None
        self.progress = Progress(step, committed_in, batches)
        self.order_seed = seed
        self.share_offset = offset
        self.order_states.update(saved.get("order_states", {}))
        self.usual_norm = saved.get("usual_norm", self.usual_norm)
        if "loop_value" in saved:
            self.loop_start = saved["loop_value"], saved["loop_bound"]

    def parts(self) -> dict[str, Any]:
        """Return each part's state dict, with DTensors converted to plain data."""
        parts: dict[str, Any] = transform(self._read(), pack)
        return parts

    def _read(self) -> dict[str, Any]:
        return {key: fns.save() for key, fns in self._parts.items()}

    @property
    def is_read_disallowed(self) -> bool:
        return self._is_disallowed

    def snapshot(self) -> StateReading:
        """Read the state now, in case a peer heals from this replica during the step."""
        try:
            return self.parts()
        except Exception as error:  # noqa: BLE001 - save() re-raises this if a peer needs the state
            record_failed_step(error)
            return without_frames(error)

    def find_scalar_set_since(self, snapshot: StateReading | None) -> str | None:
        """Return the key path of a state entry that the script has set since ``snapshot``, or None.

        Healing would overwrite the new value. Only numbers and strings outside ``may_differ`` are checked.
        """
        if not isinstance(snapshot, dict):
            return None
        parts = {key: part for key, part in self.parts().items() if key in snapshot}
        return find_reassigned_scalar(snapshot, parts, self._may_differ)

    def save(self, timeout_s: float = -1, snapshot: StateReading | None = None) -> dict[str, Any]:
        """Return everything that a peer needs to heal from this replica.

        Raises:
            CheckpointError: ``disallow_read`` blocked the read for longer than ``timeout_s``. A negative
                timeout waits indefinitely.
        """
        if isinstance(snapshot, Exception):
            raise snapshot
        if not self._read_lock.acquire(timeout=timeout_s):
            raise CheckpointError(
                f"the training loop did not allow the state to be read for {timeout_s:g} s; each "
                "disallow_state_dict_read needs its allow_state_dict_read before the next collective"
            )
        try:
            parts = self.parts() if snapshot is None else snapshot
        finally:
            self._read_lock.release()
        norms = {"gradient_norms": self.gradient_norms} if self.gradient_norms else {}
        return {"procguard": self.save_progress() | norms, "user": parts}

    def load(self, state: dict[str, Any]) -> None:
        """Load a peer's state: first the parts, then the counters.

        Raises:
            CheckpointError: a part is not registered or failed to load. Other parts may have been loaded, so
                the step counter is reset to 0 until this replica heals completely.
            UsageError: the peer shards a tensor differently. Nothing was loaded.
        """
        state = self._adapt_peer_state(state)
        try:
            for key, part in state["user"].items():
                if key not in self._parts:
                    raise KeyError(f"the peer has the state {key!r}. Register it on every replica")
                self._parts[key].load(part)
            self.load_progress(state["procguard"])
            self.gradient_norms = state["procguard"].get("gradient_norms", [])
        except Exception as error:
            record_failed_step(error)
            self.progress = Progress(commit_failures=self.progress.commit_failures)
            raise CheckpointError(f"the fetched state could not be loaded: {error!r}") from error

    def cache_peer_state(self, state: dict[str, Any] | None) -> None:
        """Cache a peer's state for ``reload``. None clears the cache."""
        self._cached_peer_state = _copy_containers(state)
        self._pending_parts = set()

    def load_early(self, state: dict[str, Any]) -> None:
        """Load a peer's state during setup, before all parts are registered."""
        self.cache_peer_state(state)
        self._pending_parts = set(state["user"])
        self.load_pending_parts()
        self.load_progress(state["procguard"])

    def load_pending_parts(self) -> None:
        """Load the cached peer state into any parts that were registered after ``load_early``."""
        for key in [key for key in self._parts if key in self._pending_parts]:
            assert self._cached_peer_state is not None
            self._pending_parts.remove(key)
            try:
                state = self._adapt_peer_state(
                    {"user": {key: _copy_containers(self._cached_peer_state["user"][key])}}
                )
                self._parts[key].load(state["user"][key])
            except Exception as error:  # noqa: BLE001 - setup may be incomplete; reload() retries later
                record_failed_step(error)
                _log.info("The state %r will be loaded before the first step: %r", key, error)

    def reload(self) -> bool:
        """Load the cached peer state again, or return False if there is none. Raises like ``load``.

        A joining replica loads a peer's state before its first step. This undoes what the script has done to
        that state in the meantime.
        """
        if self._cached_peer_state is not None:
            self._pending_parts = set()
            self.load(_copy_containers(self._cached_peer_state))
        return self._cached_peer_state is not None

    def _adapt_peer_state(self, state: Any) -> Any:
        """Rebuild a peer's DTensors on this rank's device meshes, and keep local ``may_differ`` values."""
        if not self._may_differ and not any(map(needs_unpacking, by_path(state).values())):
            return state
        own = by_path(self._read())
        unpacker = Unpacker(own)

        def localize(path: str, value: Any) -> Any:
            if path in own and matches_any_key(path, self._may_differ):
                return own[path]
            return unpacker.unpack(path, value)

        parts = transform(state["user"], localize)
        unpacker.write()
        return {**state, "user": parts}

    def disallow_read(self) -> None:
        """Wait for any read in progress, then block ``save`` until ``allow_read``. Idempotent."""
        if not self._is_disallowed:
            self._read_lock.acquire()
            self._is_disallowed = True

    def allow_read(self) -> None:
        if self._is_disallowed:
            self._is_disallowed = False
            self._read_lock.release()


def _copy_containers(state: Any) -> Any:
    """Copy the containers but not the tensors, because ``load_state_dict`` may mutate its argument."""
    return transform(state, lambda path, value: value)


class Phases:
    """Tracks what the trainer is doing (its phase) and a progress counter. Heartbeats carry both.

    Phases can overlap, for example when one thread waits in a collective while another writes a checkpoint.
    The active ``Phase`` with the highest value is reported, or ``COMPUTE`` if none is active. Hang detection
    counts only the time spent in ``COMPUTE``.

    Args:
        update_status: called with the phase and the counter on every change.
    """

    def __init__(self, update_status: Callable[[Phase, int], None]) -> None:
        self._update_status = update_status
        self._lock = threading.RLock()  # reentrant, because a signal handler may report progress
        self._active: Counter[Phase] = Counter()
        self._reported_phase = Phase.COMPUTE
        self._progress_count = 0
        self._expects_steps = True

    def record_progress(self) -> None:
        with self._lock:
            self._progress_count += 1
            self._update_status(self._reported_phase, self._progress_count)

    def expect_steps(self, expects: bool) -> None:
        """Pass False after the last step to pause hang detection for the final checkpoint."""
        if expects is not self._expects_steps:
            self._expects_steps = expects
            self._count(Phase.PAUSED, -1 if expects else 1)

    @contextmanager
    def during(self, phase: Phase) -> Iterator[None]:
        """Mark a phase as active in a ``with`` block. Entering and leaving both count as progress."""
        self._count(phase, 1)
        try:
            yield
        finally:
            self._count(phase, -1)

    def _count(self, phase: Phase, change: int) -> None:
        with self._lock:
            self._active[phase] += change
            self._reported_phase = max(
                [key for key, count in self._active.items() if count], default=Phase.COMPUTE
            )
        self.record_progress()
