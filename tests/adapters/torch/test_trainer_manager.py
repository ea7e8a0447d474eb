"""Checkpoint writer election as each replica sees it, and random state during evaluation."""

from __future__ import annotations

import importlib.util
import random
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any

import pytest

if importlib.util.find_spec("torch") is None:
    pytest.skip("PyTorch is not installed: pip install 'procguard[torch]'", allow_module_level=True)

import numpy as np
import torch

from procguard.adapters.torch import trainer_manager
from procguard.adapters.torch.trainer_manager import Succession, evaluation
from procguard.wire.messages import Notice
from tests.client.fakes import KILLED, LEFT, TOLD_TO_END, notice, participant

MINUTE = timedelta(seconds=60)


class Member:
    """A fake Manager for replica c, after a step with replicas a and b."""

    def __init__(self) -> None:
        self.present = [participant(name) for name in "abc"]
        self.heard: list[Notice] = []
        self.hears, self.stops = True, False

    def replica_id(self) -> str:
        return "c"

    def members(self) -> Any:
        return tuple(self.present)

    def failures(self) -> list[Notice]:
        return self.heard

    def hears_of_peers(self) -> bool:
        return self.hears

    def should_stop(self) -> bool:
        return self.stops

    def pause_progress(self, why: str) -> Any:
        return nullcontext()


class Time:
    """A fake ``time`` module. Each sleep advances the clock and delivers one failure notification."""

    def __init__(self, member: Member, *notices: Notice) -> None:
        self.now = 0.0
        self._member, self._notices = member, [*notices]

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self._member.heard += self._notices[:1]
        del self._notices[:1]


class Pauses:
    def __init__(self) -> None:
        self.is_paused = False

    @contextmanager
    def pause_progress(self, why: str) -> Iterator[None]:
        self.is_paused = True
        yield
        self.is_paused = False


def drawn() -> tuple[float, float, float]:
    return random.random(), float(np.random.random()), torch.rand(()).item()


def seed(number: int) -> None:
    random.seed(number)
    np.random.seed(number)
    torch.manual_seed(number)


def test_evaluation_uses_a_common_seed_and_restores_the_random_state() -> None:
    manager, found = Pauses(), []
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


def test_the_first_surviving_replica_is_the_writer() -> None:
    member = Member()
    succession = Succession(member)  # type: ignore[arg-type]
    member.heard.append(notice("a", cause=KILLED))
    assert not succession.is_ours(), "b lives"
    member.heard.append(notice("b", cause=TOLD_TO_END))
    assert succession.is_ours()


@pytest.mark.parametrize("is_written", [True, False])
def test_a_writer_that_left_gracefully_may_not_have_written(is_written: bool) -> None:
    """Its disk may have been full, or it was asked to stop while another replica was writing."""
    member = Member()
    succession = Succession(member, lambda: is_written)  # type: ignore[arg-type]
    member.heard += [notice("a", cause=KILLED), notice("b", cause=LEFT)]
    assert succession.is_ours() is not is_written


def test_saving_after_training_is_left_to_the_first_replica_that_finished() -> None:
    member = Member()
    succession = Succession(member)  # type: ignore[arg-type]
    member.heard += [notice("a", cause=KILLED), notice("b", cause=LEFT)]
    assert not succession.is_first_alive()
    succession.has_written = True
    assert succession.is_first_alive(), "b left without"


def test_a_restarted_replica_is_not_the_writer_of_earlier_checkpoints() -> None:
    member = Member()
    succession = Succession(member)  # type: ignore[arg-type]
    member.heard += [notice("a", cause=KILLED), notice("b", cause=KILLED)]
    member.present = [participant("a", 2), participant("c")]
    assert succession.is_ours()
    assert not Succession(member).is_ours(), "what is to be written from now on"  # type: ignore[arg-type]


@pytest.mark.parametrize("hears", [True, False])
def test_a_writer_missing_from_the_quorum_is_replaced_only_without_notifications(hears: bool) -> None:
    member = Member()
    succession = Succession(member)  # type: ignore[arg-type]
    member.hears = hears
    assert not succession.is_ours()
    member.present = [participant("c")]
    assert succession.is_ours() is not hears


@pytest.mark.parametrize(
    ("told", "is_ours", "waits_s"),
    [
        ([notice("a", cause=KILLED), notice("b", cause=LEFT)], True, 0.1),
        ([], False, 60),
    ],
)
def test_a_replica_waits_until_the_writers_ahead_of_it_exit_or_time_out(
    told: list[Notice], is_ours: bool, waits_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member()
    monkeypatch.setattr(trainer_manager, "time", time := Time(member, *told))
    succession = Succession(member)  # type: ignore[arg-type]
    succession.await_writer(MINUTE)
    assert succession.is_ours() is is_ours
    assert time.now == pytest.approx(waits_s, abs=0.06)


@pytest.mark.parametrize(("why", "waits_s"), [("written", 0), ("deaf", 0), ("stops", 5)])
def test_the_wait_for_the_writer_ends_early_when_it_cannot_help(
    why: str, waits_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A stopping replica still waits briefly, because its peers may be stopping too."""
    member = Member()
    member.stops, member.hears = why == "stops", why != "deaf"
    monkeypatch.setattr(trainer_manager, "time", time := Time(member))
    Succession(member, lambda: why == "written").await_writer(MINUTE)  # type: ignore[arg-type]
    assert time.now == pytest.approx(waits_s, abs=0.06)
