"""State checks, which detect a replica whose training state has silently diverged from its peers' state.

Every N steps, the replicas send checksums of their training state with their quorum requests. A replica has
diverged if its checksum differs from the majority's. It can then heal, which means loading the state of a
peer.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.client.step.description import Description, state_notes
from procguard.client.step.heal_plan import recovery_plan
from procguard.client.step.replica import Replica
from procguard.client.step.state_check import StateCheck
from procguard.lighthouse.incidents.feed_events import _heal_sources
from procguard.wire.divergence import StateChecksum, append_checksum, outvoted_among, split_checksum
from procguard.wire.messages import Divergence, Participant
from tests.client.fakes import participant, quorum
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


OUTVOTED = Description(state_notes(None, is_outvoted=True)).encode()


@pytest.mark.parametrize("group_rank", [0, 1])
@pytest.mark.parametrize(("second", "sources"), [(b"", {1}), (OUTVOTED, {0, 1})])
def test_an_outvoted_replica_is_a_source_only_if_there_is_no_other(group_rank, second, sources):
    members = participant("a", step=9, data=OUTVOTED), participant("b", step=9, data=second), participant("c")
    assert recovery_plan(quorum(1, *members), "c", group_rank, init_sync=False).source in sources


def test_the_lighthouse_names_the_source_that_replaces_an_outvoted_replica():
    members = participant("a", step=9, data=OUTVOTED), participant("b", step=9), participant("c")
    assert _heal_sources(quorum(1, *members)) == {"c": "b"}


def test_a_replica_is_not_a_source_in_the_step_that_outvotes_it():
    odd = participant("a", step=9, data=append_checksum(b"", StateChecksum(False, (2,))))
    members = odd, *[participant(name, step=9, data=OTHER) for name in "bc"], participant("d")
    sources = {recovery_plan(quorum(1, *members), "d", rank, init_sync=False).source for rank in range(3)}
    assert sources == {1, 2}


def test_an_outvoted_replica_is_the_last_member_until_its_state_matches_again():
    harness = harness_with(StateCheck(2))

    def step(peer_data, *names):
        """Commit a step. ``peer_data`` maps this replica's request to the data of its peers."""

        def answer(request):
            peers = [request._replace(replica_id=name, data=peer_data(request)) for name in names]
            return quorum(1, request, *peers)

        replica = harness.start(answer)
        assert replica.should_commit()
        return "".join(each.replica_id for each in replica.members())

    def same_checksum(request):
        return append_checksum(b"", split_checksum(request.data)[1])

    assert step(lambda request: OTHER, "b", "c") == "bca"
    assert step(lambda request: b"", "b", "c") == "bca"
    assert step(lambda request: OTHER, "b") == "ba"  # two replicas have no majority
    assert step(lambda request: b"", "b") == "ba"
    step(same_checksum, "b")
    assert step(lambda request: b"", "b") == "ab"
    assert not outvoted_among(harness.membership.asked[-1:], None)
    close(harness.replica)
