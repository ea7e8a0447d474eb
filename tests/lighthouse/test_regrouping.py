"""Which nodes move to complete a replica: the pure rule, and the node list that applies it."""

from __future__ import annotations

from itertools import product

import pytest

from procguard.lighthouse.node_list import REGROUP_S
from procguard.lighthouse.outcome.launch import LAUNCHER_SILENCE_S
from procguard.lighthouse.regrouping import RankState, moves
from procguard.wire.node_list_messages import Presence
from procguard.wire.outcome_messages import GroupReport, LaunchReport
from tests.lighthouse.test_node_list import Lighthouse

STATES = dict(zip("-xipu", RankState, strict=True))
"""Vacant, barred, idle, pinned and unavailable."""


@pytest.mark.parametrize(
    ("replicas", "steps", "expected"),
    [
        pytest.param("i- i-", [9, 5], {2: 1}, id="the newest state stays"),
        pytest.param("i- -i", [5, 9], {0: 2}, id="the newest state stays in a later replica"),
        pytest.param("i- p-", [9, 5], {0: 3}, id="a pinned node stays"),
        pytest.param("p- p-", [9, 5], {}, id="all are pinned"),
        pytest.param("ii i-", [5, 9], {}, id="a complete replica that restarts"),
        pytest.param("u- i-", [9, 5], {}, id="a node that is unavailable"),
        pytest.param("ix i-", [9, 5], {0: 3}, id="a rank on which the script failed"),
        pytest.param("-- i- i-", [9, 5, 1], {4: 3}, id="an empty replica has no state to keep"),
        pytest.param("i-- i--", [9, 5], {}, id="too few nodes"),
        pytest.param("i-- ii-", [9, 5], {3: 1, 4: 2}, id="several move to the newest state"),
        pytest.param("i-- ii-", [0, 0], {0: 5}, id="the fewest move if the steps are unknown"),
    ],
)
def test_moves(replicas, steps, expected):
    assert moves([STATES[each] for each in replicas.replace(" ", "")], steps) == expected


@pytest.mark.parametrize(("count", "span"), [(4, 2), (2, 3)])
def test_repeated_moves_end_with_as_many_complete_replicas_as_the_nodes_allow(count, span):
    for ranks in map(list, product([RankState.VACANT, RankState.IDLE], repeat=count * span)):
        nodes = ranks.count(RankState.IDLE)
        for _ in range(count):
            for old, new in moves(ranks, range(count)).items():
                ranks[old], ranks[new] = ranks[new], ranks[old]
        complete = [RankState.VACANT not in ranks[at : at + span] for at in range(0, len(ranks), span)]
        assert sum(complete) == nodes // span and not moves(ranks, range(count))


class Job(Lighthouse):
    """Two replicas on the launchers ``a`` to ``d``, none of whose workers have joined."""

    def __init__(self, pinned=""):
        super().__init__()
        self.pinned, self.answers = pinned, {}
        self.poll("abcd", 0.0)

    def poll(self, tokens, now, *, ended="", **fields):
        """Send each launcher's report and request, and return the ranks in the answers."""
        for token in tokens:
            last = self.answers.get(token)
            rank, grant = (last.rank, last.grant) if last else (None, None)
            if rank is not None:
                group = GroupReport(str(rank // 2), exit_code=1 if token in ended else None)
                self.send(LaunchReport("job", "launch", 1, 2, rank, False, (group,)), now)
            if is_fixed := token in self.pinned:
                rank = "abcd".index(token)
            self.answers[token] = self.ask(
                token, now, node_count=4, is_rank_fixed=is_fixed, rank=rank, grant=grant, **fields
            )
        return [self.answers[token].rank for token in tokens]

    def settle(self, tokens, now, **options):
        """Return the ranks after a decision at about ``now``."""
        for at in (now - REGROUP_S, now, now):
            ranks = self.poll(tokens, at, **options)
        return ranks


@pytest.mark.parametrize(("now", "ranks"), [(LAUNCHER_SILENCE_S - 0.1, [0, 2]), (LAUNCHER_SILENCE_S, [0, 1])])
def test_a_node_moves_once_the_lost_ones_have_been_silent_for_long(now, ranks):
    assert Job().settle("ac", now) == ranks


def test_nodes_that_have_left_get_as_long_to_be_replaced_as_silent_ones():
    job = Job()
    job.poll("bd", 100.0, presence=Presence.LEAVING)
    assert job.settle("ac", 99.0 + LAUNCHER_SILENCE_S) == [0, 2]
    assert job.settle("ac", 101.0 + LAUNCHER_SILENCE_S) == [0, 1]


@pytest.mark.parametrize(("pinned", "ranks"), [("a", [0, 1]), ("c", [3, 2]), ("ac", [0, 2])])
def test_a_node_with_a_fixed_rank_never_moves(pinned, ranks):
    assert Job(pinned).settle("ac", LAUNCHER_SILENCE_S) == ranks


def test_a_spare_fills_a_gap_before_any_node_moves():
    assert Job().settle("ace", LAUNCHER_SILENCE_S) == [0, 2, 1]


def test_a_launcher_whose_replica_has_ended_is_not_regrouped():
    assert Job().settle("ac", LAUNCHER_SILENCE_S, ended="a") == [0, 2]


def test_no_node_moves_to_a_rank_on_which_the_script_failed():
    job = Job()
    job.poll("b", 0.0, presence=Presence.FAILED)
    assert job.settle("ac", LAUNCHER_SILENCE_S) == [3, 2]


def test_replacements_take_the_ranks_that_a_move_has_left_vacant():
    job = Job()
    job.settle("ac", LAUNCHER_SILENCE_S)
    assert job.settle("acef", LAUNCHER_SILENCE_S + 2) == [0, 1, 2, 3]


def test_a_returning_node_gets_its_rank_back_if_the_moved_one_has_not_trained():
    job = Job()
    job.settle("ac", LAUNCHER_SILENCE_S)
    assert job.settle("abc", LAUNCHER_SILENCE_S + 2) == [0, 1, 2]
