"""Ends the steps of an epoch loop whose ranks have passes of different lengths.

A *pass* is one iteration over the training loader. A step ends at the request for the next batch, with the
*vote*: an all-reduce in which the ranks decide whether to save it. A rank that has no next batch is *absent*,
and would make that vote hang. Suppose that rank 0 has 3 batches and rank 1 has 5, inside DDP's ``join()``:

1. Both ranks end steps 1 and 2 (``end_step``).
2. Rank 0 runs out of batches (``leave``). It starts a thread, and waits for rank 1 in ``join()``.
3. Rank 1 votes on step 3. The vote is late, so rank 1 writes a *call* to the job's store.
4. Rank 0's thread answers with a vote that *discards* the step. The step stays trained, but is *skipped*: no
   rank saves it. The same happens to step 4.
5. Rank 1 runs out of batches too. All ranks have now left, at different steps, so the epoch was *uneven*.
6. Both begin the next epoch (``come_back``), and end one step together. It gets the higher number, 5.

Without ``join()``, rank 0 begins its next epoch while rank 1 still trains, and DDP pairs their batches. The
ranks are never all absent, so their step counts stay equal. Once it is back, rank 0 skips the steps that its
thread has discarded, and then votes again.

``EpochLoop`` makes these calls. ``_AbsenceCounter`` tells the two cases apart.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import NamedTuple

import msgspec
import torch.distributed as dist

from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.rank_group import POLL
from procguard.adapters.torch.one_world.session import Session
from procguard.errors import ReplicaGroupLost
from procguard.system.threads import start_thread

FIRST_STEPS = 2
"""In these steps, the resume check may run collectives before the vote. An absent rank cannot answer them."""
CALL_KEYS = 16
"""Reusing a few keys keeps the store from growing with each slow step."""
INTERVAL_MIN_S = 0.002
INTERVAL_MAX_S = 1.0
CLOSE_TIMEOUT_S = 2.0
FIRST_UPDATE_S = 1.0
"""How long a call waits for a rank that has begun another pass, and may be about to end the same step."""


class _Call(NamedTuple):
    vote: int
    step: int


class _Absence(NamedTuple):
    epoch: int
    step: int

    @property
    def epoch_key(self) -> str:
        return f"absent/{self.epoch}"

    @property
    def step_key(self) -> str:
        return f"absent/{self.epoch}/{self.step}"


class _AbsenceCounter:
    """Counts the absent ranks in the job's store, per epoch and per step at which they have left."""

    def __init__(self, store: dist.Store, world_size: int) -> None:
        self._store = store
        self._world_size = world_size
        self.own: _Absence | None = None
        """Where this rank has left, while it is counted."""

    def add(self, absence: _Absence) -> None:
        self.own = absence
        with suppress(RuntimeError):
            # In this order, a peer that finds all ranks in the epoch's count also finds them in the steps'.
            self._store.add(absence.step_key, 1)
            self._store.add(absence.epoch_key, 1)

    def remove(self, votes: int) -> int | None:
        """Stop counting this rank. Return the epoch that it had left if that was uneven, and else None."""
        absence, self.own = self.own, None
        assert absence is not None
        store = self._store
        with suppress(RuntimeError):
            absent = store.add(absence.epoch_key, 0)
            at_same_step = store.add(absence.step_key, 0)
            is_uneven = absent == self._world_size and at_same_step < absent
            # Only the first rank to return sees the full counts, so it decides for all: ``compare_set``
            # writes only an unset key, and returns the stored value. ``votes`` gives each decision a new key.
            decision = store.compare_set(f"different/{absence.epoch}/{votes}", "", str(is_uneven))
            store.add(absence.epoch_key, -1)
            store.add(absence.step_key, -1)
            if decision == b"True":
                return absence.epoch
        return None


class Attendance:
    """One rank's side of the exchange between ranks that still train and ranks that are absent.

    The constructor is a collective call. Errors of the store are ignored, since passes of equal length do not
    need it.

    Attributes:
        has_skipped: whether the ranks have skipped a step since the last one that they ended together.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ranks = session.ranks
        self._store = None
        self._absences: _AbsenceCounter | None = None
        if self._ranks.size > 1:
            name = self._ranks.gather(uuid.uuid4().hex)[0]  # a store can outlive an attempt
            self._store = dist.PrefixStore(f"procguard/attendance/{name}", internals.default_store())
            self._absences = _AbsenceCounter(self._store, self._ranks.size)
        self.has_skipped = False
        self._pid = os.getpid()
        self._votes = 0
        """The votes that this rank has cast or discarded.

        A call names its vote by this count.
        """
        self._ended_steps = 0
        self._skips_until = -1
        """Steps up to this one are skipped without a vote, because the peers have already passed them."""
        self._is_in_undecided_pass = False
        """Whether this rank has begun a pass that may turn out to be an evaluation or a training pass."""
        self._left_at_step = 0
        self._uneven_epoch: int | None = None
        """The epoch that all ranks have left at different steps, until they end a step together."""
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._is_back = threading.Event()
        self._is_back.set()

    # --- with batches -------------------------------------------------------------------------------

    def end_step(self, step: int, *, is_inside_pass: bool) -> None:
        """End the step on all ranks, or else on none. Their count then continues from the highest one."""
        session = self._session
        if step <= self._skips_until:
            session.skip_step(step)
            return
        session.collect_discarded_vote()  # the thread does not wait for its last vote
        self._votes += 1
        self._uneven_epoch = None
        before = session.step
        # Between two passes, this rank just waits, because its peers may still be in their validation.
        with self._calling(_Call(self._votes, step)) if is_inside_pass else nullcontext():
            if self._ended_steps < FIRST_STEPS or self.has_skipped:
                self._meet_and_end_step(step)
            else:
                session.end_step(step, copies_in_background=True)
        # The session's count stays the same if a rank has discarded the vote.
        self.has_skipped = session.step == before
        if not self.has_skipped:
            self._ended_steps += 1

    def _meet_and_end_step(self, step: int) -> None:
        """Vote first, and end the step only if no rank is absent."""
        self._session.vote(step)
        if self._session.is_vote_discarded():
            self._session.skip_step(step)
            return
        if self.has_skipped:
            # The ranks have trained different numbers of steps since they last ended one together.
            (step,) = self._ranks.begin_max([step])()
        self._session.end_step(step, copies_in_background=True)

    @contextmanager
    def _calling(self, call: _Call) -> Iterator[None]:
        """Send the call once a collective is late. After a skipped step, a rank is probably still absent."""
        is_sent = False

        def send() -> None:
            nonlocal is_sent
            if self._store is not None and not is_sent:
                is_sent = True
                with suppress(RuntimeError):
                    self._store.set(_call_key(call.vote), msgspec.json.encode(call).decode())

        if self.has_skipped:
            send()
        # The group calls ``check`` at intervals while it waits for a collective.
        with replaced(vars(self._ranks), {"check": send}):
            yield

    # --- without batches ----------------------------------------------------------------------------

    def leave(self, epoch: int, step: int) -> None:
        """This rank's training pass is over. Answer its peers' calls until ``come_back``."""
        if self._store is None or os.getpid() != self._pid:  # a loader's worker has copies of the iterators
            return
        assert self._absences is not None
        if self._absences.own is None:
            self._left_at_step = step
            self._absences.add(_Absence(epoch, step))
        if self._is_back.is_set():
            self._is_back = threading.Event()
            self._thread = start_thread("procguard-attendance", self._answer, self._store, self._is_back)

    def come_back(self, epoch: int, step: int, *, may_evaluate: bool) -> bool:
        """Record that this rank reads a loader again. Return whether all ranks must now end a step together.

        That is so at the start of the epoch after an uneven one. A pass that ``may_evaluate`` casts no vote
        until it trains, so the thread keeps answering calls during it.
        """
        self._is_in_undecided_pass = may_evaluate
        if not may_evaluate:
            self._stop_answering()
        if self._absences is not None and self._absences.own is not None:
            uneven_epoch = self._absences.remove(self._votes)
            if uneven_epoch is not None:
                self._record_uneven_epoch(uneven_epoch, step)
        # A pass in the uneven epoch itself, such as its validation, is too early for the common step.
        if self._uneven_epoch is None or self._uneven_epoch == epoch:
            return False
        self._skips_until = -1  # no rank may skip the common step
        self._uneven_epoch = None
        return True

    def _record_uneven_epoch(self, epoch: int, own_step: int) -> None:
        self._stop_answering()
        # This rank will not catch up with its peers. If it trains again in this epoch, its next step needs a
        # vote, even though the thread has discarded a peer's step with that number.
        self._skips_until = own_step
        self._uneven_epoch = epoch
        self.has_skipped = True

    def close(self) -> None:
        """Training is over, so this rank takes part in every further vote itself."""
        self._stop_answering()
        self._skips_until = -1
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _stop_answering(self) -> None:
        if not self._is_back.is_set():
            with self._lock:
                self._is_back.set()

    # --- on the thread of an absent rank ------------------------------------------------------------

    def _answer(self, store: dist.Store, is_back: threading.Event) -> None:
        """Poll the store for calls, ever less often, until this rank is back. Runs on its own thread."""
        is_back.wait(POLL.total_seconds())
        since = time.monotonic()
        with suppress(RuntimeError, ReplicaGroupLost):  # the training thread finds a failed peer itself
            while not is_back.wait(min(INTERVAL_MAX_S, INTERVAL_MIN_S + (time.monotonic() - since) / 10)):
                if (call := _call_for(store, self._votes + 1)) is not None:
                    self._discard(call, is_back)
                    since = time.monotonic()

    def _discard(self, call: _Call, is_back: threading.Event) -> None:
        """Answer a call by discarding its vote, unless the training thread comes back to cast it."""
        # The peer has trained a further step. If the new pass trains too, this rank is about to vote on that
        # step itself. Wait for that only once, so that an evaluation does not delay each step of the peer.
        if self._is_in_undecided_pass and call.step > self._left_at_step:
            self._is_in_undecided_pass = False
            is_back.wait(FIRST_UPDATE_S)
        with self._lock:
            if not is_back.is_set():
                self._session.discard_vote()
                self._votes = call.vote
                self._skips_until = call.step
                self.has_skipped = True


def _call_key(vote: int) -> str:
    return f"call/{vote % CALL_KEYS}"


def _call_for(store: dist.Store, vote: int) -> _Call | None:
    if not store.check([_call_key(vote)]):
        return None
    call = _Call(*msgspec.json.decode(store.get(_call_key(vote))))
    return call if call.vote == vote else None
