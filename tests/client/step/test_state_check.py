"""State checks, which detect a replica whose training state has silently diverged from its peers' state.

Every N steps, the replicas send checksums of their training state with their quorum requests. A replica has
diverged if its checksum differs from the majority's. It can then heal, which means loading the state of a
peer.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.client.step.replica import Replica
from procguard.client.step.state_check import StateCheck
from procguard.wire.divergence import StateChecksum, append_checksum, split_checksum
from procguard.wire.messages import Divergence, Participant
from tests.client.step.test_replica import Harness, quorum_with, synced_peers

OTHER = append_checksum(b"", StateChecksum(True, (1,)))
"""The checksum data of peers that agree with each other but not with this replica."""


def others(*names: str, step: int = 10) -> list[Participant]:
    return [peer._replace(data=OTHER) for peer in synced_peers(*names, step=step)]


def harness_with(check: StateCheck, step: int = 10, **rules: Any) -> Harness:
    return Harness(step, state_check=check, **rules)


def close(replica: Replica) -> None:
    replica.shutdown()


def test_a_state_check_is_due_every_n_steps_but_not_at_step_0() -> None:
    check = StateCheck(5)
    assert [step for step in range(16) if check.checksum_if_due(step, dict)] == [5, 10, 15]
    assert StateCheck().checksum_if_due(5, dict) is None


def test_a_quorum_request_includes_the_checksum_only_when_a_state_check_is_due() -> None:
    harness = harness_with(StateCheck(10))
    assert harness.start(quorum_with(1)).should_commit()
    assert harness.start(quorum_with(1)).should_commit()
    first, second = [split_checksum(asked.data)[1] for asked in harness.membership.asked]
    assert first is not None and not first.heals
    assert second is None
    close(harness.replica)


@pytest.mark.parametrize("use_async_quorum", [True, False])
def test_a_diverged_replica_heals_in_the_step_that_detects_it(use_async_quorum: bool) -> None:
    harness = harness_with(StateCheck(10, heal_on_divergence=True), use_async_quorum=use_async_quorum)
    harness.serve("b", 10)
    reported: list[Divergence] = []
    harness.replica.on_divergence(reported.append)
    replica = harness.start(quorum_with(1, *others("b", "c")))
    assert reported == replica.divergences() == [Divergence(10, ("a",), ("b", "c"), ("a",))]
    assert replica.is_participating() is not use_async_quorum, "gradients from before the heal are not used"
    assert replica.should_commit()
    assert (harness.weights, replica.current_step()) == ("theirs", 11)
    close(replica)


def test_a_diverged_replica_retries_a_failed_heal_and_reports_the_divergence_once() -> None:
    harness = harness_with(StateCheck(10, heal_on_divergence=True))
    reported: list[Divergence] = []
    harness.replica.on_divergence(reported.append)
    assert not harness.start(quorum_with(1, *others("b", "c"))).should_commit()
    assert harness.weights == "own"
    harness.serve("b", 10)
    harness.serve("c", 10)
    assert harness.start(quorum_with(2, *others("b", "c"))).should_commit()
    assert harness.weights == "theirs"
    assert len(reported) == 1, "the divergence is reported once"
    close(harness.replica)


@pytest.mark.parametrize(("healing_enabled", "peers"), [(False, ("b", "c")), (True, ("b",))])
def test_a_mismatch_is_recorded_without_a_heal_if_healing_is_disabled_or_there_is_no_majority(
    healing_enabled: bool, peers: tuple[str, ...]
) -> None:
    harness = harness_with(StateCheck(10, heal_on_divergence=healing_enabled))
    replica = harness.start(quorum_with(1, *others(*peers)))
    assert replica.is_participating() and replica.should_commit()
    assert harness.weights == "own" and len(replica.divergences()) == 1
    close(replica)


def test_a_replica_in_the_majority_sends_its_state_to_the_diverged_replica() -> None:
    harness = harness_with(StateCheck(10, heal_on_divergence=True))
    like_ours = harness.replica._state_check.checksum_if_due(10, harness.replica._state.parts)
    b, c = others("b", "c")
    replica = harness.start(quorum_with(1, b, c._replace(data=append_checksum(b"", like_ours))))
    ((_, ranks, step),) = harness.transport.sent
    assert (ranks, step) == ([1], 10)
    assert replica.num_participants() == 2 and replica.should_commit()
    close(replica)


def test_an_exception_in_an_on_divergence_callback_is_logged_and_the_step_still_commits(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = harness_with(StateCheck(10))
    harness.replica.on_divergence(lambda divergence: 1 / 0)
    assert harness.start(quorum_with(1, *others("b"))).should_commit()
    assert "An on_divergence callback raised" in caplog.text
    close(harness.replica)
