"""ProcGuard's replacements for torchft's ``ManagerServer`` and ``ManagerClient``, with a real lighthouse.

A group is a replica group: the ranks of one replica. In each step, the ranks request a quorum (the replicas
that train together) from the lighthouse, and then vote on whether to commit the step. A replica heals by
loading the state of a peer. A cached quorum is one that a replica reuses for its next step without contacting
the lighthouse.

Failure notifications are off unless a test enables them. ``tests/test_torchft.py`` covers complete jobs.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from procguard.adapters.torchft import LighthouseServer, ManagerClient, ManagerServer, QuorumResult
from procguard.adapters.torchft.rank_member import last_known_member
from procguard.client.membership import membership
from tests.harness.ports import reserve_ports
from tests.keys import Keys
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

SHORT = timedelta(milliseconds=50)
"""The timeout for calls that are expected to time out."""
LONG = timedelta(seconds=60)
"""The timeout for calls that are expected to succeed."""


class AbortRecorder:
    """A fake process group that records the aborted quorums."""

    def __init__(self) -> None:
        self.quorums: list[int] = []
        self.begun = 0
        self.news = threading.Condition()

    def abort(self, quorum_id: int) -> None:
        with self.news:
            self.quorums.append(quorum_id)
            self.news.notify_all()

    def wait_for(self, quorum_id: int) -> None:
        with self.news:
            assert self.news.wait_for(lambda: quorum_id in self.quorums, 60), "the quorum was not aborted"


class Groups:
    """The replica groups of one job. Their ranks request quorums and vote concurrently, in threads."""

    def __init__(self, lighthouse: LighthouseServer) -> None:
        self.lighthouse = lighthouse
        self.servers: dict[str, ManagerServer] = {}
        self.clients: dict[tuple[str, int], ManagerClient] = {}
        self._pool = ThreadPoolExecutor(16)

    def start(self, name: str, ranks: int = 1, **arguments: Any) -> None:
        self.servers[name] = ManagerServer(
            **{
                "replica_id": f"{name}:{secrets.token_hex(4)}",
                "lighthouse_addr": self.lighthouse.address(),
                "hostname": "localhost",
                "bind": "127.0.0.1:0",
                "store_addr": f"store-{name}",
                "world_size": ranks,
                "heartbeat_interval": SHORT,
                "connect_timeout": LONG,
                "quorum_retries": 0,
                **arguments,
            }
        )
        for rank in range(ranks):
            self.clients[name, rank] = ManagerClient(self.servers[name].address(), connect_timeout=LONG)

    def request_quorum(
        self, name: str, rank: int = 0, step: int = 0, **arguments: Any
    ) -> Future[QuorumResult]:
        return self._pool.submit(
            self.clients[name, rank]._quorum,
            **{
                "group_rank": rank,
                "step": step,
                "checkpoint_metadata": f"metadata-{name}-{rank}",
                "shrink_only": False,
                "timeout": LONG,
                "init_sync": True,
                "commit_failures": 0,
                "reconfigure_handle": f"handle-{name}-{rank}",
                **arguments,
            },
        )

    def vote(self, name: str, rank: int, step: int, commits: bool, timeout: timedelta = LONG) -> Future[bool]:
        return self._pool.submit(self.clients[name, rank].should_commit, rank, step, commits, timeout=timeout)

    def together(self, **steps: int) -> dict[str, QuorumResult]:
        """Request quorums for the named replicas at the given steps, until one quorum contains them all."""
        for _ in range(1_000):
            asked = {name: self.request_quorum(name, step=step) for name, step in steps.items()}
            results = {name: each.result(60) for name, each in asked.items()}
            if all(result.replica_world_size == len(steps) for result in results.values()):
                return results
        raise AssertionError("no quorum contained all replicas")

    def close(self) -> None:
        for client in self.clients.values():
            client.shutdown()
        for server in self.servers.values():
            server.shutdown()
        self._pool.shutdown()


@pytest.fixture
def lighthouse(monkeypatch: pytest.MonkeyPatch) -> Iterator[LighthouseServer]:
    """Yield a lighthouse that reuses quorums, like ``procguard-lighthouse``."""
    monkeypatch.setattr("procguard.adapters.torchft.lighthouse_server.QUORUM_CACHE_TTL_S", 45.0)
    server = LighthouseServer("127.0.0.1:0", 1, join_timeout_ms=60_000)
    yield server
    server.shutdown()


@pytest.fixture
def groups(lighthouse: LighthouseServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Groups]:
    monkeypatch.setenv("PROCGUARD_PROACTIVE_RECOVERY", "0")
    groups = Groups(lighthouse)
    yield groups
    groups.close()


def results(*futures: Future[Any]) -> list[Any]:
    return [future.result(60) for future in futures]


def test_a_single_replica_gets_a_quorum_of_one_and_its_vote_decides_the_commit(groups: Groups) -> None:
    groups.start("a")
    result = groups.request_quorum("a", step=7).result(60)
    assert (result.replica_rank, result.replica_world_size) == (0, 1)
    assert (result.heal, result.recover_src_replica_rank) == (False, None)
    assert result.recover_dst_replica_ranks == []
    assert (result.max_step, result.max_replica_rank, result.max_world_size) == (7, 0, 1)
    assert result.store_address == "store-a"
    assert [name.partition(":")[0] for name in result.replica_ids] == ["a"]
    assert result.reconfigure_handles == ["handle-a-0"]
    assert groups.vote("a", 0, 7, True).result(60) is True
    assert groups.vote("a", 0, 8, False).result(60) is False


def test_a_lagging_replica_heals_from_an_up_to_date_one(groups: Groups) -> None:
    for name in ("a", "b"):
        groups.start(name)
    both = groups.together(a=0, b=10)
    a, b = both["a"], both["b"]
    assert a.quorum_id == b.quorum_id
    assert (a.heal, a.recover_src_replica_rank) == (True, 1)
    assert a.recover_src_manager_address == groups.servers["b"].address()
    assert (a.max_step, a.max_replica_rank, a.max_world_size, a.store_address) == (10, None, 1, "store-b")
    assert (b.heal, b.recover_dst_replica_ranks, b.max_replica_rank) == (False, [0], 0)
    source = ManagerClient(a.recover_src_manager_address, connect_timeout=LONG)
    assert source._checkpoint_metadata(0, timeout=LONG) == "metadata-b-0"


def test_at_step_0_the_second_replica_heals_from_the_first_and_both_participate(groups: Groups) -> None:
    for name in ("a", "b"):
        groups.start(name)
    both = groups.together(a=0, b=0)
    assert [both[name].heal for name in "ab"] == [False, True]
    assert [both[name].max_world_size for name in "ab"] == [2, 2]


def test_a_commit_failure_causes_a_new_quorum_id(groups: Groups) -> None:
    groups.start("a")
    first = groups.request_quorum("a").result(60)
    assert groups.request_quorum("a").result(60).quorum_id == first.quorum_id
    failed = groups.request_quorum("a", commit_failures=2).result(60)
    assert failed.quorum_id > first.quorum_id
    assert failed.commit_failures == 2


def test_ranks_of_one_replica_get_the_same_quorum_but_per_rank_handles_and_checkpoint_metadata(
    groups: Groups,
) -> None:
    """A handle is the value that a rank publishes so that its peers can connect to its process group."""
    groups.start("a", ranks=2)
    first, second = results(groups.request_quorum("a", 0, step=3), groups.request_quorum("a", 1, step=3))
    assert (first.quorum_id, first.max_step) == (second.quorum_id, second.max_step)
    assert first.reconfigure_handles == ["handle-a-0"]
    assert second.reconfigure_handles == ["handle-a-1"]
    client = groups.clients["a", 0]
    assert [client._checkpoint_metadata(rank, LONG) for rank in (0, 1)] == ["metadata-a-0", "metadata-a-1"]
    with pytest.raises(RuntimeError, match=r"rank 2 .* quorum"):
        client._checkpoint_metadata(2, LONG)


@pytest.mark.parametrize("votes", [(True, True), (True, False), (False, True), (False, False)])
def test_a_step_commits_only_if_all_ranks_vote_for_it(groups: Groups, votes: tuple[bool, bool]) -> None:
    groups.start("a", ranks=2)
    for step in range(2):  # a vote does not require a preceding quorum request
        decisions = results(*[groups.vote("a", rank, step, commits) for rank, commits in enumerate(votes)])
        assert decisions == [all(votes)] * 2


def test_a_rank_can_retry_a_quorum_or_vote_after_a_timeout(groups: Groups) -> None:
    groups.start("a", ranks=2)
    groups.clients["a", 1].register_rank(1)
    with pytest.raises(TimeoutError, match="no quorum within"):
        groups.request_quorum("a", 0, timeout=SHORT).result(60)
    results(groups.request_quorum("a", 0), groups.request_quorum("a", 1))
    with pytest.raises(TimeoutError, match=r"not all 2 ranks of replica a:\w+ voted on step 0 within"):
        groups.vote("a", 0, 0, True, SHORT).result(60)
    assert results(groups.vote("a", 0, 0, True), groups.vote("a", 1, 0, True)) == [True, True]
    first, second = results(groups.request_quorum("a", 0, step=1), groups.request_quorum("a", 1, step=1))
    assert first.quorum_id == second.quorum_id


def test_a_replica_that_left_is_not_in_the_next_quorum(groups: Groups) -> None:
    for name in ("a", "b"):
        groups.start(name)
    both = groups.together(a=4, b=4)
    groups.servers["b"].shutdown()
    groups.servers["b"].shutdown()
    alone = groups.request_quorum("a", step=4).result(60)
    assert alone.quorum_id > both["a"].quorum_id
    assert (alone.replica_world_size, alone.replica_rank) == (1, 0)


def test_quorum_requests_votes_and_new_clients_raise_after_the_manager_server_shuts_down(
    groups: Groups,
) -> None:
    groups.start("a")
    groups.request_quorum("a").result(60)
    groups.servers["a"].shutdown()
    with pytest.raises(RuntimeError, match=r"replica a:\w+ has been shut down"):
        groups.request_quorum("a").result(60)
    with pytest.raises(RuntimeError, match="has been shut down"):
        groups.vote("a", 0, 0, True).result(60)
    with pytest.raises(RuntimeError, match=r"no manager .* within 0\.05 s"):
        ManagerClient(groups.servers["a"].address(), connect_timeout=SHORT)


def test_when_a_peer_exits_the_process_group_of_the_shared_quorum_is_aborted(
    groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PROCGUARD_PROACTIVE_RECOVERY", "1")
    for name in ("a", "b"):
        groups.start(name)
    recorder = AbortRecorder()
    groups.clients["a", 0].take_seat(0, recorder)
    both = groups.together(a=4, b=4)
    groups.servers["b"].shutdown()
    recorder.wait_for(both["a"].quorum_id)
    assert recorder.quorums == [both["a"].quorum_id]


def test_at_equal_steps_a_replica_that_did_not_commit_the_step_heals_from_one_that_did(
    groups: Groups,
) -> None:
    """Both replicas report step 1, but only "a" reached it by committing, so "b" heals from "a"."""
    for name in ("a", "b"):
        groups.start(name)
    groups.together(a=0, b=0)
    assert results(groups.vote("a", 0, 0, True), groups.vote("b", 0, 0, False)) == [True, False]
    waits_for_a = groups.request_quorum("b", step=0, commit_failures=1, timeout=SHORT)
    assert isinstance(waits_for_a.exception(60), TimeoutError)
    both = groups.together(a=1, b=1)  # "b" reports step 1 as if it had loaded a checkpoint
    assert (both["a"].heal, both["b"].heal) == (False, True)


@pytest.mark.parametrize(
    ("invalid_arguments", "message"),
    [
        ({"bind": "nonsense"}, "bind is 'nonsense'"),
        ({"world_size": 0}, "world_size is 0"),
        ({"replica_id": ""}, "is not a valid name"),
    ],
)
def test_invalid_manager_arguments_are_rejected(
    groups: Groups, invalid_arguments: dict[str, Any], message: str
) -> None:
    with pytest.raises(RuntimeError, match=message):
        groups.start("a", **invalid_arguments)


def test_creating_a_manager_server_raises_if_the_lighthouse_is_unreachable(groups: Groups) -> None:
    port = reserve_ports()
    with pytest.raises(RuntimeError, match="no lighthouse answered"):
        groups.start("a", lighthouse_addr=f"http://127.0.0.1:{port}", connect_timeout=SHORT)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client._quorum(1, 0, "", False, timeout=LONG), "group_rank 1 .*world_size"),
        (lambda client: client._quorum(0, -1, "", False, timeout=LONG), "step is -1"),
        (lambda client: client._quorum(0, 0, "x" * 5000, False, timeout=LONG), "checkpoint_metadata is"),
        (lambda client: client.should_commit(0, True, True, LONG), "step is True"),
        (lambda client: client._checkpoint_metadata(0, LONG), "not joined a quorum"),
    ],
)
def test_manager_client_calls_raise_for_invalid_arguments_or_metadata_requests_before_a_quorum(
    groups: Groups, call: Callable[[ManagerClient], object], message: str
) -> None:
    groups.start("a")
    with pytest.raises(RuntimeError, match=message):
        call(groups.clients["a", 0])


def test_all_ranks_of_a_replica_authenticate_to_the_lighthouse_with_a_key_from_the_key_directory(
    groups: Groups, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Each rank must find its replica's key, although torchft passes the replica ID only to rank 0."""
    keys = Keys(tmp_path / "keys")
    monkeypatch.setenv("PROCGUARD_KEYS", str(keys.directory))
    flags = "--port=0", f"--state-dir={tmp_path}", f"--keys={keys.directory}"
    with Lighthouse(*flags).listening() as lighthouse:
        groups.start("b", ranks=2, lighthouse_addr=lighthouse.address)
        both = results(groups.request_quorum("b", 0), groups.request_quorum("b", 1))
        assert [result.reconfigure_handles for result in both] == [["handle-b-0"], ["handle-b-1"]]
        groups.close()  # the replicas must shut down before the lighthouse does


def test_a_manager_server_binds_the_requested_port_and_raises_if_it_is_in_use(groups: Groups) -> None:
    groups.start("a")
    port = groups.servers["a"].address().rpartition(":")[2]
    with pytest.raises(RuntimeError, match=f"port {port} on 127.0.0.1 is in use"):
        groups.start("b", bind=f"127.0.0.1:{port}")
    groups.servers["a"].shutdown()
    groups.start("b", bind=f"127.0.0.1:{port}")
    assert groups.servers["b"].address() == f"http://localhost:{port}"


def test_looking_up_a_replica_by_its_manager_address_returns_none_after_it_shuts_down(groups: Groups) -> None:
    groups.start("a")
    address = groups.servers["a"].address()
    groups.request_quorum("a").result(60)
    assert last_known_member(address) is not None
    groups.servers["a"].shutdown()
    assert last_known_member(address) is None


# --- cached (standing) quorums ---


@pytest.fixture
def caching_groups(groups: Groups, monkeypatch: pytest.MonkeyPatch) -> Groups:
    """Enable failure notifications, which allow a replica to reuse its last quorum."""
    monkeypatch.setenv("PROCGUARD_PROACTIVE_RECOVERY", "1")
    return groups


def test_a_replica_keeps_committing_steps_with_its_cached_quorum_after_the_lighthouse_stops(
    caching_groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = form_standing_quorum(caching_groups)
    caching_groups.lighthouse.shutdown()
    # Keeps teardown from waiting for the stopped lighthouse
    monkeypatch.setattr(membership, "LEAVE_TIMEOUT_S", 0.1)
    for step in range(5, 8):
        result = caching_groups.request_quorum("a", step=step).result(60)
        assert (result.quorum_id, result.max_step, result.heal) == (first.quorum_id, step, False)
        assert caching_groups.vote("a", 0, step, True).result(60)


def form_standing_quorum(groups: Groups) -> QuorumResult:
    """Start one replica, commit steps 3 and 4, and return its cached quorum."""
    groups.start("a")
    for step in (3, 4):
        result = groups.request_quorum("a", step=step).result(60)
        assert groups.vote("a", 0, step, True).result(60)
    return result


def formation(groups: Groups, rank: int = 0) -> int:
    """Return the sequence number of a rank's cached quorum, or 0 if its last quorum cannot be reused."""
    quorum = groups.clients["a", rank]._member(rank).last_quorum
    assert quorum is not None
    return quorum.formation


@pytest.mark.parametrize("change", [{"shrink_only": True}, {"commit_failures": 1}, {"step": 9}])
def test_a_request_with_changed_arguments_bypasses_the_cached_quorum(
    caching_groups: Groups, change: dict[str, Any]
) -> None:
    """A request with ``shrink_only``, a commit failure or an unexpected step goes to the lighthouse."""
    form_standing_quorum(caching_groups)
    caching_groups.request_quorum("a", **{"step": 5, **change}).result(60)
    assert formation(caching_groups) == 2


def test_a_quorum_of_several_replicas_is_reused_only_if_the_previous_step_ran_a_collective(
    caching_groups: Groups,
) -> None:
    group = AbortRecorder()
    for name in "ab":
        caching_groups.start(name)
        caching_groups.clients[name, 0].register_rank(0, group)
    caching_groups.together(a=4, b=4)
    for step, collectives in ((4, 0), (5, 1)):
        group.begun += collectives
        for name in "ab":
            assert caching_groups.vote(name, 0, step, True).result(60)
        before = formation(caching_groups)
        caching_groups.together(a=step + 1, b=step + 1)
        assert (formation(caching_groups) == before) is bool(collectives)


def test_a_quorum_is_not_cached_if_one_replica_takes_a_minute_between_quorum_requests(
    caching_groups: Groups,
) -> None:
    """Such long intervals are normal with LocalSGD.

    With a cached quorum, the peers would not wait for the slow replica and would time out in a collective.
    """
    for name in "ab":
        caching_groups.start(name)
    later_s = 0.0
    caching_groups.clients["b", 0]._member(0)._clock = lambda: time.monotonic() + later_s
    caching_groups.together(a=4, b=4)
    for step in (4, 5):
        for name in "ab":
            assert caching_groups.vote(name, 0, step, True).result(60)
        later_s += 60
        caching_groups.together(a=step + 1, b=step + 1)
        assert formation(caching_groups) == 0, "the quorum is not reused"


def test_both_ranks_of_a_replica_reuse_the_cached_quorum_in_later_steps(caching_groups: Groups) -> None:
    caching_groups.start("a", ranks=2)
    for step in (4, 5, 6):
        both = results(
            caching_groups.request_quorum("a", 0, step=step), caching_groups.request_quorum("a", 1, step=step)
        )
        assert [result.max_step for result in both] == [step, step]
        assert results(caching_groups.vote("a", 0, step, True), caching_groups.vote("a", 1, step, True)) == [
            True,
            True,
        ]
    assert formation(caching_groups, 0) == formation(caching_groups, 1) == 1
