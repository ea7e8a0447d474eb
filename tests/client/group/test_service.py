"""``GroupService`` opens the group server for a multi-rank replica and routes the server's messages.

The group server combines the quorum requests and commit votes of a replica group's ranks. The tests replace
its socket with a fake.
"""

from __future__ import annotations

from math import inf

from procguard.client.group.service import GroupService
from procguard.transport.base import Frame
from procguard.wire.group_messages import GROUP, CommitDecision, GroupWaiting, RankRequest, Vote
from procguard.wire.messages import AnswerWanted, QuorumWaiting, Rank, Reason
from tests.client.fakes import EPOCH, TOKEN, incarnation_id, joined, participant


class FakeServer:
    """A fake group server socket whose incoming frames the test supplies."""

    def __init__(self, host: str) -> None:
        self.address = f"{host}:1"
        self.arrived: list[Frame] = []
        self.answers: list[tuple[bytes, object]] = []
        self.is_closed = False

    def fileno(self) -> int:
        return 99

    def has_input(self) -> bool:
        return bool(self.arrived)

    def drain(self, count_max: int) -> list[Frame]:
        taken, self.arrived = self.arrived[:count_max], self.arrived[count_max:]
        return taken

    def send(self, peer: bytes, frame: bytes) -> bool:
        self.answers.append((peer, GROUP.decode(frame)))
        return True

    def close(self) -> None:
        self.is_closed = True


class Harness:
    def __init__(self) -> None:
        self.opened: list[FakeServer] = []
        self.service = GroupService(self._open)

    def _open(self, host: str) -> FakeServer:
        self.opened.append(FakeServer(host))
        return self.opened[-1]

    def serve(self) -> FakeServer:
        plain = joined()
        hello = plain.hello._replace(group_world_size=2)
        outgoing = self.service.on_joined(plain._replace(hello=hello, serve_at="node0"))
        assert outgoing.hello == hello._replace(group_address="node0:1")
        return self.opened[-1]


ASKS = RankRequest(1, 60.0, EPOCH, participant("a", round=1, ranks=(Rank("", ""),)), None, None)


def test_a_single_rank_replica_opens_no_group_server() -> None:
    harness = Harness()
    assert harness.service.on_joined(joined()) == joined()
    assert (harness.opened, harness.service.fds(), harness.service.next_deadline()) == ([], (), inf)
    assert harness.service.run_once(0.0) == []
    assert harness.service.receive(QuorumWaiting(Reason.SETTLING, 0, 1, ()), 0.0) == []
    harness.service.close()


def test_a_ranks_request_triggers_a_lighthouse_query_and_a_reply_that_lists_the_missing_ranks() -> None:
    harness = Harness()
    server = harness.serve()
    assert harness.service.fds() == (99,)
    server.arrived.append(Frame(b"one", GROUP.encode(ASKS)))
    assert harness.service.next_deadline() == 0.0
    assert harness.service.run_once(1.0) == [AnswerWanted(TOKEN, incarnation_id(1), 1)]
    assert 1.0 < harness.service.next_deadline() < 2.0
    harness.service.run_once(2.0)
    assert server.answers == [(b"one", GroupWaiting(1, (0,), None))]
    harness.service.close()
    assert server.is_closed


def test_invalid_frames_are_dropped_and_the_votes_between_them_are_still_counted() -> None:
    harness = Harness()
    server = harness.serve()
    votes = [GROUP.encode(Vote(rank, incarnation_id(1), 1, True)) for rank in (0, 1)]
    noise = [b"garbage", GROUP.encode(CommitDecision(incarnation_id(1), 1, True))]
    server.arrived += [Frame(b"one", frame) for frame in (*noise, votes[0], *noise, votes[1])]
    assert harness.service.run_once(1.0) == []
    assert [answer for _, answer in server.answers] == [CommitDecision(incarnation_id(1), 1, True)] * 2


def test_rejoining_the_lighthouse_reuses_the_open_group_server() -> None:
    harness = Harness()
    harness.serve()
    harness.serve()
    assert len(harness.opened) == 1
