"""All loaders of a hand-written loop. Their requests show where one step ends and the next one begins.

A *pass* is one iteration over a loader, and a *request* is one ``next`` call. If ``Checkpointer`` was given
both of these loaders, the script causes the calls on the right, some of them through ``EpochLoop``::

    for epoch in checkpointer.epochs(3):  # begin_epoch
        for batch in train:               # _begin_pass, then _request for each batch
            ...
            optimizer.step()              # updated, so the next _request ends the step
        for batch in validation:          # _begin_pass, as an evaluation, which ends no step
            ...                           # end_epoch

Of the loaders with an open pass, the one that was read first in this epoch is the *leader*: in ``zip(a, b)``,
that is ``a``. A request for its next batch is the top of the loop's body, which is the only place that a
restarted script can return to. So that is where a step ends, and where a snapshot calls ``save``.

After a restart, ``EpochLoop`` sets ``saved``, and the script runs the interrupted epoch from its top. At its
first request to ``train``, ``_approach_position`` returns all loaders to the saved batch.

Each loader has a ``FollowedLoader``, whose ``latest`` is the ``Pass`` with the counters. The script iterates
over a ``Batches``, which has the real iterator (``source``) and the batches that were fetched ahead
(``held``).
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

from procguard.adapters.torch.internals.frames import is_any_cycled, is_called_by_generator, next_index_of
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.data.caveats import CYCLE, UNFOLLOWED
from procguard.adapters.torch.state.data.followed import Batches, FollowedLoader, Pass, rescaled
from procguard.adapters.torch.state.data.interception import intercept, release
from procguard.adapters.torch.state.data.other_loaders import OtherLoaders
from procguard.adapters.torch.state.data.recording.dataset_history import DatasetHistory
from procguard.adapters.torch.state.data.records import DatasetChanges, FollowedRecord, ScriptLoadersRecord
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Loop(Protocol):
    """What the loaders need from the training loop."""

    @property
    def is_step_complete(self) -> bool:
        """Whether an update has followed the leader's latest training batch, and its step has not ended."""

    def poll_updates(self) -> None:
        """Call ``ScriptLoaders.updated`` for an update that could not report itself."""

    def is_evaluating(self) -> bool: ...

    def pass_ended(self) -> None:
        """Called when this rank has no further training batch, although other ranks may have."""

    def pass_continues(self, *, may_evaluate: bool = False) -> None:
        """Called when a pass begins, and at each request for a training batch."""

    def end_step(self, *, is_inside_pass: bool) -> None: ...

    def batch_fetched(self, batch: Any, *, is_leading: bool, is_evaluation: bool) -> None: ...

    def returning(self) -> AbstractContextManager[None]:
        """Wrap the return to the saved batch. Undoes what the restarted script has changed on its way."""


class _TrainingPass(NamedTuple):
    loader: FollowedLoader
    state: Pass


class _ResumedPass(NamedTuple):
    state: Pass
    first_batch: int


class ScriptLoaders:
    """Follows the loaders from ``add`` until ``close``.

    Attributes:
        saved: the position to which the loop has yet to return.
    """

    def __init__(
        self, loop: Loop, ranks: int, generators: Sequence[Any], report_progress: Callable[[], None]
    ) -> None:
        self.followed: list[FollowedLoader] = []
        self.saved: ScriptLoadersRecord | None = None
        self._loop = loop
        self._ranks = ranks
        self._generators = generators
        self._report_progress = report_progress
        self._thread = threading.get_ident()
        self._others = OtherLoaders()
        self._datasets = DatasetHistory()
        self._dataset_changes: dict[str, DatasetChanges] = {}
        self._loaders_before_epoch: int | None = None
        """How many loaders were added before this epoch. None between two epochs."""
        self._by_first_request: list[FollowedLoader] = []
        self._training: _TrainingPass | None = None
        """The leader of this epoch's latest step."""
        self._resumed: _ResumedPass | None = None
        self._unclaimed: dict[FollowedLoader, Batches] = {}
        """The restored passes that the script will begin inside the loop's body."""
        self._serial = 0
        """Numbers the passes of all loaders in the order of their start."""
        self._batches_per_step = 1
        self._was_left = False
        """Whether the script has left a training pass early. That pass is still saved as open."""
        self._is_cycled: bool | None = None
        """Whether ``itertools.cycle`` reads a loader. None until a snapshot has checked that."""

    def add(self, loader: Any) -> None:
        """Follow a loader. If it is added during an epoch, it is dropped at the end of that epoch."""
        if not any(followed.loader is loader for followed in self.followed):
            if self._loaders_before_epoch is not None:
                self._continue_datasets_of(loader)
            followed = FollowedLoader(loader, self._generators, self._report_progress)
            self.followed.append(followed)
            intercept(loader, partial(self._begin_pass, followed))

    def _continue_datasets_of(self, loader: Any) -> None:
        index = str(len(self.followed))
        saved: DatasetChanges = {}
        # With another number of ranks, the script may have given the dataset another shard.
        if self.saved is not None and self.saved["ranks"] == self._ranks:
            saved = self.saved.get("dataset_changes", {}).get(index, {})
        self._dataset_changes[index] = self._datasets.before_tracking([loader], saved)

    def begin_epoch(self) -> None:
        self._loaders_before_epoch = len(self.followed)
        self._by_first_request = []
        for followed in self.followed:
            followed.training_passes = []
            if (state := followed.latest) is not None:
                # An epoch numbers its own passes from 1.
                state.number = 0
                # If the pass continues into this epoch, its next batch has the index 0.
                state.offset = -state.fetched
                state.has_trained = False

    def end_epoch(self) -> None:
        if self._loaders_before_epoch is not None:
            self._drop_from(self._loaders_before_epoch)
        self._loaders_before_epoch = self._training = self._resumed = None
        self._consume_delivered_batches()

    def leave_pass(self) -> bool:
        """The script has left its loops. Return whether it has done so in the middle of a training pass."""
        if self._training is None:
            return False
        leader, state = self._training
        if self._loop.is_step_complete:
            self._consume_delivered_batches()
        is_at_end = state.is_exhausted or state.fetched - state.untrained == leader.length
        self._was_left = state is leader.latest and not (is_at_end or self._is_zip_at_end(state))
        return self._was_left

    def close(self) -> None:
        self._drop_from(0)
        self._unclaimed = {}
        self._training = None

    def _drop_from(self, index: int) -> None:
        for followed in self.followed[index:]:
            release(followed.loader)
            followed.latest = None
        self.followed = self.followed[:index]
        self._dataset_changes = {}
        self._by_first_request = []

    # --- following ----------------------------------------------------------------------------------

    def _begin_pass(self, owner: FollowedLoader) -> Iterator[Any]:
        """Handle ``iter(loader)``. A pass in another thread gets a plain iterator, and is not followed."""
        if threading.get_ident() != self._thread:
            return owner.iterate()
        self._loop.poll_updates()
        previous = owner.latest
        leader = self._leader()
        # The resume has restored a pass that the script opens inside the leader's loop.
        if (restored := self._unclaimed.pop(owner, None)) is not None and leader is not None:
            return restored
        has_trained = previous is not None and previous.has_trained
        # The body of ``for batch in train`` iterates over ``train`` too. The outer pass stays the followed
        # one.
        interrupts_own_pass = (
            previous and has_trained and owner is leader and previous.fetched != owner.length
        )
        if interrupts_own_pass:
            return owner.iterate()
        # A pass that only inspected or evaluated data does not keep its loader's claim to lead.
        if owner in self._by_first_request and not has_trained:
            self._by_first_request.remove(owner)
        state = self._new_pass(owner, is_inner=leader not in (None, owner))
        self._loop.pass_continues(may_evaluate=state.is_evaluation)
        batches = Batches(owner, state, self._request, self._dropped)
        # While a resume is pending, the pass begins only at its first request, which may return to the saved
        # batch instead.
        owner.latest = state
        if self.saved is None:
            owner.begin(batches)
        return batches

    def _new_pass(self, owner: FollowedLoader, *, is_inner: bool) -> Pass:
        """Number and classify a pass. ``is_inner`` means that it begins in the loop over another loader."""
        previous = owner.latest
        self._serial += 1
        state = Pass(number=previous.number + 1 if previous else 1, serial=self._serial, is_inner=is_inner)
        if previous and previous.is_exhausted and sys.exc_info()[0] is StopIteration:
            # The script runs ``except StopIteration: it = iter(loader); batch = next(it)``. A resume skips
            # earlier passes by making them empty, which would make that ``next`` raise. So this counts as the
            # same pass, whose batch indices continue.
            state.number = previous.number
            state.offset = previous.offset + previous.fetched
        elif owner.length and not is_inner and any(followed.training_passes for followed in self.followed):
            # After training, rank 0 alone may run ``next(iter(loader))`` to plot a batch. Ending a step needs
            # all ranks, so the pass counts as an evaluation until an update follows. But a new pass of
            # ``while True: yield from loader`` must end the step, as ranks with longer passes do.
            # The frames above are ``_begin_pass``, the intercepted ``__iter__``, and its caller.
            state.is_evaluation = not is_called_by_generator(depth=3)
        return state

    def _request(self, batches: Batches) -> Any:
        """Handle ``next(batches)``: finish a pending resume, end a complete step, and return a batch."""
        owner = batches.owner
        state = batches.state
        is_followed = state is owner.latest and threading.get_ident() == self._thread
        if not is_followed:
            if batches.source is None:
                batches.source = owner.iterate()
            return batches.held.popleft() if batches.held else next(batches.source)
        self._loop.poll_updates()
        is_in_epoch = self._loaders_before_epoch is not None
        # A pending resume ignores a look at the data before the loop.
        if self.saved is not None and is_in_epoch:
            self._approach_position(self.saved, owner, state)
        if batches.source is None:
            owner.begin(batches, self.saved and self._fitted(self.saved, self.followed.index(owner)))
        if owner not in self._by_first_request:
            self._by_first_request.append(owner)
        if not state.fetched:
            state.is_evaluation |= self._loop.is_evaluating()
        is_leading = owner is self._leader()
        is_resume_pending = self.saved is not None
        is_training = not (state.is_evaluation or is_resume_pending)
        try:
            if is_leading and is_training:
                self._training = _TrainingPass(owner, state)
                self._loop.pass_continues()
                if self._loop.is_step_complete:
                    self._end_step(batches)
            if not batches.held:
                owner.fetch(batches)
        except StopIteration:
            if is_training:
                self._pass_ended()
            raise
        self._loop.batch_fetched(batches.held[0], is_leading=is_leading, is_evaluation=state.is_evaluation)
        return batches.held.popleft()

    def updated(self) -> None:
        """Mark the leader's pass as a training pass.

        Call after the first update that follows a batch of the leader.
        """
        if (leader := self._leader()) is not None and (state := leader.latest) is not None:
            if not state.has_trained and state.number not in leader.training_passes:
                leader.training_passes.append(state.number)
            state.has_trained = True
            state.is_evaluation = False
            self._batches_per_step = max(1, state.untrained)

    def _end_step(self, batches: Batches) -> None:
        """End the step at the leader's request for its next batch.

        A step ends only if a batch follows, because scripts do not expect an empty pass after a resume.

        The exception is a pass that is empty anyway, since other ranks' passes may not be.
        """
        owner = batches.owner
        state = batches.state
        self._consume_delivered_batches()
        # A *stateful* loader saves its own position, which fetching ahead would move. So its length decides.
        is_stateful_at_end = owner.is_stateful and state.fetched == owner.length
        if self._is_zip_at_end(state) or is_stateful_at_end:
            return
        # A pass's first batch is fetched ahead despite a known length, so that a resume can compare it.
        is_in_middle = 0 < state.fetched < (owner.length or 0)
        expects_batch = owner.is_stateful or batches.held or is_in_middle
        if not expects_batch:
            with suppress(StopIteration):
                owner.fetch(batches, is_ahead=True)
        is_empty_pass = state.is_exhausted and not state.fetched
        if not state.is_exhausted or is_empty_pass:
            self._loop.end_step(is_inside_pass=state.fetched > len(batches.held))
        if state.is_exhausted:
            raise StopIteration

    def _is_zip_at_end(self, leading: Pass) -> bool:
        """Return whether ``zip`` is about to stop because of a shorter loader."""
        for followed in self.followed:
            state = followed.latest
            # ``zip`` begins its other passes in the same epoch, after the leader's and before any request.
            # They then advance with the leader, at most one batch behind.
            is_partner = state and state.number and state.serial > leading.serial and not state.is_inner
            if state and is_partner and state.fetched == followed.length:
                return 0 <= leading.fetched - state.fetched <= 1
        return False

    def _consume_delivered_batches(self) -> None:
        """Keep a resume from delivering the received batches again. It repeats the ``untrained`` ones."""
        for state in filter(None, (followed.latest for followed in self.followed)):
            batches = state.get_iterator()
            state.untrained = 0 if batches is None else len(batches.held)

    def _dropped(self) -> None:
        """Handle an iterator that the script has dropped.

        ``break``, ``islice`` and ``zip`` end a pass without exhausting it.
        """
        if self._training is not None and self._training.state.has_trained:
            self._pass_ended()

    def _pass_ended(self) -> None:
        if threading.get_ident() == self._thread and self._leader() is None:
            self._loop.pass_ended()

    def _leader(self) -> FollowedLoader | None:
        return next(
            (followed for followed in self._by_first_request if followed.latest and followed.latest.is_open),
            None,
        )

    # --- saving and resuming ------------------------------------------------------------------------

    def save(self) -> ScriptLoadersRecord:
        def is_open(state: Pass | None) -> bool:
            return state is not None and (state.is_open or (self._was_left and not state.is_exhausted))

        passes = [loader.latest for loader in self.followed if loader.latest is not None]
        if passes:
            self._others.find_unsaved_positions(
                [tracker for loader in self.followed for tracker in loader.trackers]
            )
            if self._is_cycled is None:
                self._is_cycled = is_any_cycled(state.get_iterator() for state in passes)
        return ScriptLoadersRecord(
            loaders=[followed.save(is_open=is_open(followed.latest)) for followed in self.followed],
            leader=None if self._training is None else self.followed.index(self._training.loader),
            others=self._others.save(except_for=()),
            ranks=self._ranks,
            batches_per_step=self._batches_per_step,
            dataset_changes=dict(self._dataset_changes),
        )

    @property
    def caveat(self) -> str:
        """Why a resume from the latest ``save`` may not be exact, or an empty string."""
        if self._is_cycled:
            return CYCLE
        for loader in self.followed:
            if loader.caveat:
                return loader.caveat
        return UNFOLLOWED if self._others.has_unsaved_position else ""

    @property
    def first_batch(self) -> int:
        """The loop's index for the first batch of a resumed pass, and 0 in any other pass."""
        if self.saved is None:
            return self._resumed.first_batch if self._resumed and self._resumed.state.is_open else 0
        leader = self.saved["leader"]
        record = None if leader is None else self._fitted(self.saved, leader)
        return max(0, record["offset"] + record["position"]["batches"] - record["untrained"]) if record else 0

    def _approach_position(self, saved: ScriptLoadersRecord, owner: FollowedLoader, state: Pass) -> None:
        """Return to the saved position if the restarted script has reached the interrupted pass.

        Of the passes before the interrupted one, those that have trained are empty. The rest run again.
        """
        index = self.followed.index(owner)
        if index >= len(saved["loaders"]) or (record := saved["loaders"][index]) is None:
            return
        if index == saved["leader"] and state.number >= record["number"]:
            self._resumed = _ResumedPass(state, self.first_batch)
            self._by_first_request = []
            self.return_to_position()
            _mention_restarted_index(state, self._resumed.first_batch)
        elif state.number in record["trained"]:
            state.is_exhausted = True
            raise StopIteration

    def return_to_position(self, *, trains: bool = True) -> None:
        """Return all loaders to the saved position.

        A job that ``trains`` no further may still read its loaders, as ``update_bn`` does. It returns only
        those that ``can_skip`` to their position without loading the earlier batches.
        """
        saved = self.saved
        assert saved is not None
        records = [(followed, self._fitted(saved, index)) for index, followed in enumerate(self.followed)]
        with self._loop.returning(), rng.preserved(self._generators):
            if saved["ranks"] == self._ranks:
                self._others.load(saved["others"])
            for owner, record in records:
                if record is not None and (trains or owner.can_skip):
                    self._return(owner, record)
                elif record is not None:
                    owner.restore_attributes(record)
        self.saved = None
        self._batches_per_step = saved["batches_per_step"]

    def _return(self, owner: FollowedLoader, record: FollowedRecord) -> None:
        batches = owner.latest.get_iterator() if owner.latest else None
        # The restarted script has no iterator over this loader yet. ``return_to`` fills in the new pass.
        if batches is None:
            batches = Batches(owner, Pass(number=0, serial=0, is_inner=False), self._request, self._dropped)
            if record["is_open"] and record["is_inner"]:
                self._unclaimed[owner] = batches
        owner.return_to(record, batches)
        self._serial = max(self._serial, record["serial"])

    def _fitted(self, saved: ScriptLoadersRecord, index: int) -> FollowedRecord | None:
        """Return the record of a loader, for this job's number of ranks and batch size.

        It keeps the same fraction of the pass: batch 100 on 2 ranks becomes batch 50 on 4.
        """
        if index >= len(saved["loaders"]) or (record := saved["loaders"][index]) is None:
            return None
        owner = self.followed[index] if index < len(self.followed) else None
        factor = saved["ranks"] / self._ranks
        if owner and owner.batch_size and record["batch_size"]:
            factor *= record["batch_size"] / owner.batch_size
        if factor == 1 and saved["ranks"] == self._ranks:
            return record
        length = owner.measure() if owner else None
        if length and record["length"]:  # the ranks need not divide the data
            factor = length / record["length"]
        return rescaled(record, length, factor, saved["batches_per_step"])


def _mention_restarted_index(state: Pass, first_batch: int) -> None:
    """Log a hint if ``enumerate`` has restarted its count in a resumed pass.

    This is not an error, because many loops only print their index. After a requested stop, no step is
    repeated that would reveal the difference.
    """
    index = next_index_of(state.get_iterator()) if first_batch else None
    if index is not None and index < first_batch:
        _log.warning(
            "Resuming at batch %d, which enumerate() numbers %d. If training depends on that index, use "
            "enumerate(loader, checkpointer.first_batch)",
            first_batch,
            index,
        )
