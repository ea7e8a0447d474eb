"""Helpers for framework trainers: electing the checkpoint writer, and seeding during evaluation.

The writer is the one replica that writes checkpoints: the first live replica of the quorum (the replicas that
train together). The election tests run as replica c in the quorum a, b, c. A failure notification reports
that another replica has exited.
"""

from __future__ import annotations

import importlib.util
import random
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any

import pytest

if importlib.util.find_spec("torch") is None:
    pytest.skip("PyTorch is not installed: pip install '.[torch]'", allow_module_level=True)

import numpy as np
import torch

from procguard.adapters.torch.replicas.trainers.evaluation import evaluation
from procguard.client import writer_election
from procguard.client.writer_election import WriterElection
from procguard.wire.messages import Notice
from tests.client.fakes import KILLED, LEFT, TERMINATED, notice, participant

MINUTE = timedelta(seconds=60)


class FakeManager:
    """A fake Manager for replica c, after a step with replicas a and b."""

    def __init__(self) -> None:
        self.present = [participant(name) for name in "abc"]
        self.notifications: list[Notice] = []
        self.notifications_enabled, self.stops = True, False

    def replica_id(self) -> str:
        return "c"

    def members(self) -> Any:
        return tuple(self.present)

    def failures(self) -> list[Notice]:
        return self.notifications

    def receives_peer_failures(self) -> bool:
        return self.notifications_enabled

    def should_stop(self) -> bool:
        return self.stops

    def pause_progress(self, why: str) -> Any:
        return nullcontext()


class FakeTime:
    """A fake ``time`` module. Each sleep advances the clock and delivers one failure notification."""

    def __init__(self, member: FakeManager, *notifications: Notice) -> None:
        self.now = 0.0
        self._member, self._notices = member, [*notifications]

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self._member.notifications += self._notices[:1]
        del self._notices[:1]


class PauseRecorder:
    """A fake Manager that records whether the progress timeout is paused."""

    def __init__(self) -> None:
        self.is_paused = False

    @contextmanager
    def pause_progress(self, why: str) -> Iterator[None]:
        self.is_paused = True
        yield
        self.is_paused = False


def drawn() -> tuple[float, float, float]:
    """Draw one random number each from Python, NumPy and torch."""
    return random.random(), float(np.random.random()), torch.rand(()).item()


def seed(number: int) -> None:
    random.seed(number)
    np.random.seed(number)
    torch.manual_seed(number)


def test_evaluation_uses_the_same_seed_on_all_replicas_and_restores_the_training_rng_state() -> None:
    manager, found = PauseRecorder(), []
    for replica in (1, 2):
        seed(replica)
        next_in_training = drawn()
        seed(replica)
        with evaluation(manager, torch.device("cpu")):  # type: ignore[arg-type]
            assert manager.is_paused
            found.append(drawn())
        assert drawn() == next_in_training
        assert not manager.is_paused
    assert found[0] == found[1]
    for ours, theirs in zip(next_in_training, found[0], strict=True):
        assert ours != theirs


def test_a_replica_becomes_the_writer_only_after_all_replicas_before_it_have_exited() -> None:
    member = FakeManager()
    election = WriterElection(member)  # type: ignore[arg-type]
    member.notifications.append(notice("a", cause=KILLED))
    assert not election.must_write(), "b is still alive"
    member.notifications.append(notice("b", cause=TERMINATED))
    assert election.must_write()


@pytest.mark.parametrize("is_written", [True, False])
def test_after_the_writer_exits_gracefully_the_next_replica_writes_only_a_missing_checkpoint(
    is_written: bool,
) -> None:
    """A graceful exit does not prove that the writer saved the checkpoint: its disk may have been full."""
    member = FakeManager()
    election = WriterElection(member, lambda: is_written)  # type: ignore[arg-type]
    member.notifications += [notice("a", cause=KILLED), notice("b", cause=LEFT)]
    assert election.must_write() is not is_written


def test_a_replica_leaves_saving_the_final_model_to_an_earlier_replica_that_exited_gracefully() -> None:
    """Replica c saves the final model only if it already had to write a checkpoint in place of replica b."""
    member = FakeManager()
    election = WriterElection(member)  # type: ignore[arg-type]
    member.notifications += [notice("a", cause=KILLED), notice("b", cause=LEFT)]
    assert not election.is_first_alive()
    election.has_written = True
    assert election.is_first_alive(), "b left without writing"


def test_a_restarted_replica_does_not_become_the_writer_of_a_checkpoint_that_was_already_due() -> None:
    """Replica a is killed and rejoins. Replica c writes the pending checkpoint, but not later ones."""
    member = FakeManager()
    election = WriterElection(member)  # type: ignore[arg-type]
    member.notifications += [notice("a", cause=KILLED), notice("b", cause=KILLED)]
    member.present = [participant("a", 2), participant("c")]
    assert election.must_write()
    assert not WriterElection(member).must_write(), "the restarted replica a writes later checkpoints"  # type: ignore[arg-type]


@pytest.mark.parametrize("notifications_enabled", [True, False])
def test_a_writer_missing_from_the_quorum_is_replaced_only_if_failure_notifications_are_off(
    notifications_enabled: bool,
) -> None:
    member = FakeManager()
    election = WriterElection(member)  # type: ignore[arg-type]
    member.notifications_enabled = notifications_enabled
    assert not election.must_write()
    member.present = [participant("c")]
    assert election.must_write() is not notifications_enabled


@pytest.mark.parametrize(
    ("notifications", "must_write", "waits_s"),
    [
        ([notice("a", cause=KILLED), notice("b", cause=LEFT)], True, 0.1),
        ([], False, 60),
    ],
)
def test_await_writer_returns_when_all_earlier_replicas_have_exited_or_the_timeout_expires(
    notifications: list[Notice], must_write: bool, waits_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This replica must then write the checkpoint in the first case, but not after a timeout."""
    member = FakeManager()
    monkeypatch.setattr(writer_election, "time", time := FakeTime(member, *notifications))
    election = WriterElection(member)  # type: ignore[arg-type]
    election.await_writer(MINUTE)
    assert election.must_write() is must_write
    assert time.now == pytest.approx(waits_s, abs=0.06)


@pytest.mark.parametrize(("reason", "waits_s"), [("written", 0), ("not notified", 0), ("stops", 5)])
def test_await_writer_returns_early_if_there_is_no_reason_to_wait_for_the_full_timeout(
    reason: str, waits_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It returns immediately if the checkpoint exists or failure notifications are disabled.

    After a stop request, it waits only 5 of the 60 seconds, in case the other replicas are stopping too.
    """
    member = FakeManager()
    member.stops, member.notifications_enabled = reason == "stops", reason != "not notified"
    monkeypatch.setattr(writer_election, "time", time := FakeTime(member))
    WriterElection(member, lambda: reason == "written").await_writer(MINUTE)  # type: ignore[arg-type]
    assert time.now == pytest.approx(waits_s, abs=0.06)
