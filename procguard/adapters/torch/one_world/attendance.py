"""Ends the steps of an epoch loop whose ranks have passes of different lengths.

Ending a step is a collective. A rank whose pass is over requests no more batches, and may instead wait for
its peers in a collective of the script, such as that of DDP's ``join()``. So a peer that still has batches
*calls* it through the job's store, and a thread of the absent rank answers by discarding the vote. That step
is not saved. If all passes end together, or the rank begins its next one immediately, no vote is discarded.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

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
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.002, 1.0
CLOSE_TIMEOUT_S = 2.0


class Attendance:
    """The constructor is a collective call.

    Attributes:
        has_skipped: whether the ranks have skipped a step since the last one that they ended together.
    """

    def __init__(self, session: Session) -> None:
        self._session, self._ranks, self._store = session, session.ranks, None
        if self._ranks.size > 1:
            name = self._ranks.gather(uuid.uuid4().hex)[0]  # a store can outlive an attempt
            self._store = dist.PrefixStore(f"procguard/attendance/{name}", internals.default_store())
        self.has_skipped = False
        self._votes = self._ended_steps = 0
        self._skips_until = -1
        """The last step for which this rank's thread has answered."""
        self._is_apart = False
        """Whether a vote was discarded, and the ranks have neither met nor all ended their passes since."""
        self._epoch, self._is_counted, self._pid = 0, False, os.getpid()
        self._lock, self._is_back = threading.Lock(), threading.Event()
        self._is_back.set()
        self._thread: threading.Thread | None = None

    # --- with batches -------------------------------------------------------------------------------

    def end_step(self, step: int, *, is_inside_pass: bool) -> None:
        """End the step on all ranks, or else on none. Their count then continues from the highest one."""
        session = self._session
        if step <= self._skips_until:
            session.skip_step(step)
            return
        session.is_vote_discarded()  # collects the thread's last vote
        self._votes += 1
        before = session.step
        with self._calling(step, is_inside_pass):
            if self._ended_steps < FIRST_STEPS or self.has_skipped:
                self._meet_and_end_step(step)
            else:
                session.end_step(step, copies_in_background=True)
        self.has_skipped = self._is_apart = session.step == before
        self._ended_steps += not self.has_skipped

    def _meet_and_end_step(self, step: int) -> None:
        self._session.vote(step)
        if self._session.is_vote_discarded():
            self._session.skip_step(step)
            return
        if self.has_skipped:
            (step,) = self._ranks.begin_max([step])()
        self._session.end_step(step, copies_in_background=True)

    @contextmanager
    def _calling(self, step: int, is_inside_pass: bool) -> Iterator[None]:
        """Between two passes, this rank just waits, because a peer may still be in its validation."""

        @cache
        def call() -> None:
            if is_inside_pass and self._store is not None:
                with suppress(RuntimeError):  # a job whose votes are only slow needs no store
                    self._store.set(_call_key(self._votes), f"{self._votes} {step}")

        if self._is_apart:
            call()
        with replaced(vars(self._ranks), {"check": call}):
            yield

    # --- without batches ----------------------------------------------------------------------------

    def leave(self, epoch: int) -> None:
        """This rank's training pass is over. Answer its peers' calls until ``come_back``."""
        if self._store is None or not self._is_back.is_set() or os.getpid() != self._pid:
            return
        self._epoch, self._is_back = epoch, threading.Event()
        if self._is_apart:
            self._count_as_absent(self._store)
        self._thread = start_thread("procguard-attendance", self._answer, self._store, self._is_back)

    def come_back(self, step: int) -> None:
        """This rank, which has trained ``step``, is about to train again."""
        with self._lock:
            self._is_back.set()
        if self._store is None or not self._is_counted:
            return
        # The first rank to return decides for all, before it lowers the count.
        self._is_counted, key = False, f"absent/{self._epoch}"
        are_all_absent = self._store.add(key, 0) == self._ranks.size
        decision = self._store.compare_set(f"all absent/{self._votes}", "", str(are_all_absent))
        self._store.add(key, -1)
        if decision == b"True":  # so the peers' further steps were their own, and this rank never trains them
            self._skips_until, self._is_apart = step, False

    def stop_answering(self) -> None:
        """Training is over, so this rank takes part in every further vote itself."""
        with self._lock:
            self._is_back.set()
        self._skips_until, self._is_counted = -1, False
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _answer(self, store: dist.Store, is_back: threading.Event) -> None:
        is_back.wait(POLL.total_seconds())
        since = time.monotonic()
        with suppress(RuntimeError, ReplicaGroupLost):  # the training thread finds a failed peer itself
            while not is_back.wait(min(INTERVAL_MAX_S, INTERVAL_MIN_S + (time.monotonic() - since) / 10)):
                if (step := _called_for(store, self._votes + 1)) is not None:
                    self._discard_vote(store, is_back, step)
                    since = time.monotonic()

    def _discard_vote(self, store: dist.Store, is_back: threading.Event, step: int) -> None:
        with self._lock:
            if not is_back.is_set():
                self._count_as_absent(store)
                self._session.discard_vote()
                self._votes, self._skips_until = self._votes + 1, step
                self.has_skipped = self._is_apart = True

    def _count_as_absent(self, store: dist.Store) -> None:
        if not self._is_counted:
            self._is_counted = True
            store.add(f"absent/{self._epoch}", 1)


def _call_key(vote: int) -> str:
    return f"call/{vote % CALL_KEYS}"


def _called_for(store: dist.Store, vote: int) -> int | None:
    """Return the step of a peer that waits for this vote, if one does."""
    if not store.check([_call_key(vote)]):
        return None
    called, step = map(int, store.get(_call_key(vote)).split())
    return step if called == vote else None
