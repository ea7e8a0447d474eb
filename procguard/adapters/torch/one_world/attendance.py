"""Ends the steps of an epoch loop whose ranks have passes of different lengths.

Ending a step is a collective. A rank whose pass is over is *absent*: it requests no more batches, and may
wait for its peers in a collective of the script, such as that of DDP's ``join()``. So a peer whose vote is
late *calls* through the job's store, and a thread of the absent rank answers by discarding the vote. That
step is skipped, which means that it is not saved.

A *pass* is one iteration over the training loader. The *vote* is the all-reduce in which the ranks decide
after each step whether to save it. ``EpochLoop`` calls ``leave`` and ``come_back`` around each absence.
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
"""Before their vote, these steps have collectives that an absent rank could not answer."""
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
    def counters(self) -> tuple[str, str]:
        """The keys that count the absent ranks of this epoch, and those among them with the same step."""
        return f"absent/{self.epoch}", f"absent/{self.epoch}/{self.step}"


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
        if self._ranks.size > 1:
            name = self._ranks.gather(uuid.uuid4().hex)[0]  # a store can outlive an attempt
            self._store = dist.PrefixStore(f"procguard/attendance/{name}", internals.default_store())
        self.has_skipped = False
        self._pid = os.getpid()
        self._votes = 0
        """The votes that this rank has cast or discarded.

        A call names its vote by this count.
        """
        self._ended_steps = 0
        self._skips_until = -1
        """Steps up to this one are skipped without a vote, because the peers have already passed them."""
        self._has_begun_pass = False
        """Whether this rank is in a pass that may be an evaluation, during which it still answers calls."""
        self._left_at_step = 0
        self._uneven_epoch: int | None = None
        """The epoch that all ranks have left at different steps, until they end a step together."""
        self._absence: _Absence | None = None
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
        session.is_vote_discarded()  # collects the thread's last vote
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
        if self._absence is None:
            self._absence = _Absence(epoch, step)
            self._left_at_step = step
            with suppress(RuntimeError):
                for key in reversed(self._absence.counters):  # a full count implies that the other is final
                    self._store.add(key, 1)
        if self._is_back.is_set():
            self._is_back = threading.Event()
            self._thread = start_thread("procguard-attendance", self._answer, self._store, self._is_back)

    def come_back(self, epoch: int, step: int, *, may_evaluate: bool) -> bool:
        """This rank reads a loader again. A pass that ``may_evaluate`` ends no step before it has trained.

        Returns True if all ranks now end a step, in place of the last ones of an earlier, uneven epoch.
        """
        self._has_begun_pass = may_evaluate
        if not may_evaluate:
            self._stop_answering()
        absence, self._absence = self._absence, None
        if absence is not None and self._have_all_left_at_different_steps(absence):
            # The peers' further steps were their own, so this rank must not wait until it has trained them.
            self._stop_answering()
            self._skips_until = step
            self._uneven_epoch = absence.epoch
            self.has_skipped = True
        if self._uneven_epoch is None or self._uneven_epoch == epoch:
            return False
        self._skips_until = -1
        self._uneven_epoch = None
        return True

    def close(self) -> None:
        """Training is over, so this rank takes part in every further vote itself."""
        self._stop_answering()
        self._skips_until = -1
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _have_all_left_at_different_steps(self, absence: _Absence) -> bool:
        """End the absence. The first rank to return decides for all, before it lowers the counts."""
        store = self._store
        assert store is not None
        with suppress(RuntimeError):
            absent, at_this_step = (store.add(key, 0) for key in absence.counters)
            # True if all ranks are absent, and some have left at another step than this rank.
            proposal = str(at_this_step < absent == self._ranks.size)
            # This writes only if the key is unset, and returns the stored value either way.
            decision = store.compare_set(f"different/{absence.epoch}/{self._votes}", "", proposal)
            for key in absence.counters:
                store.add(key, -1)
            return bool(decision == b"True")
        return False

    def _stop_answering(self) -> None:
        if not self._is_back.is_set():
            with self._lock:
                self._is_back.set()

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
        if self._has_begun_pass and call.step > self._left_at_step:
            self._has_begun_pass = False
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
