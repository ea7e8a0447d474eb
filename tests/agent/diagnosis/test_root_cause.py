"""Which rank is blamed for which evidence."""

from __future__ import annotations

import os

from msgspec.structs import replace

from procguard.agent.diagnosis.evidence import Call, Frame, Group, NodeNote, RankState, decode, encode
from procguard.agent.diagnosis.root_cause import describe_ranks, diagnose
from procguard.wire.messages import DATA_BYTES_MAX

TORCH = "/venv/site-packages/torch/distributed/distributed_c10d.py"
WAITING = (Frame("/job/train.py", 20, "main"), Frame(TORCH, 1, "all_reduce"))
LOADING = (Frame("/job/data.py", 88, "load_batch"), Frame("/venv/site-packages/PIL/Image.py", 5, "open"))
LOST = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer"
TIMED_OUT = "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 100ms"
ALL = (0, 1, 2, 3)


def waiting(rank, name="all_reduce", tensors="Float[4]", group="0", members=ALL, **call):
    calls = (Call(41, name, tensors, is_pending=True, **call),)
    return RankState(rank, f"node-{'ab'[rank // 2]}", WAITING, {group: Group(members, 41, calls)})


def loading(rank, group="0", members=ALL):
    groups = {group: Group(members, 40, (Call(40, "all_reduce", "Float[4]"),))}
    return RankState(rank, f"node-{'ab'[rank // 2]}", LOADING, groups)


def stalled(*states):
    return diagnose(states, len(states), is_stalled=True)


def failed(*states):
    return diagnose(states, len(states), is_stalled=False)


def test_absent_rank_is_named_and_identical_stacks_are_grouped():
    found = stalled(waiting(0), waiting(1), loading(2), waiting(3))
    assert found.summary == "rank 2 on node-b did not enter all_reduce #41; it is in load_batch (data.py:88)"
    assert found.culprits == (2,)
    assert found.details.count("Stack of") == 2
    assert "ranks 0-1, 3" in found.details


def test_rank_that_waits_in_another_group_is_not_blamed():
    relay = replace(loading(1), groups={**loading(1).groups, **waiting(1, group="tp", members=(1, 2)).groups})
    assert stalled(waiting(0), relay, loading(2), waiting(3)).culprits == (2,)


def test_deadlock_between_groups_names_both_ranks():
    pair = (0, 1)
    assert stalled(waiting(0, members=pair), waiting(1, group="1", members=pair)).culprits == pair


def test_ranks_outside_the_group_are_not_blamed():
    pair = {"group": "1", "members": (0, 1)}
    assert stalled(waiting(0, **pair), loading(1, **pair), loading(2), loading(3)).culprits == (1,)


def test_minority_is_blamed_for_a_mismatch():
    for odd in (waiting(0, "broadcast"), waiting(0, tensors="Float[5]")):
        found = stalled(odd, waiting(1), waiting(2), waiting(3))
        assert found.culprits == (0,)
        assert "mismatched" in found.summary


def test_tie_blames_the_unusual_call_or_else_both():
    assert stalled(waiting(0), waiting(1, "barrier", is_unusual=True)).culprits == (1,)
    assert stalled(waiting(0), waiting(1, "barrier")).culprits == (0, 1)


def test_nobody_is_blamed_without_evidence():
    uneven = [waiting(rank, "all_to_all", f"Float[{rank}]") for rank in ALL]
    assert stalled(*uneven).culprits == ()
    assert stalled(*map(loading, ALL)).culprits == ()
    found = diagnose([replace(waiting(0), error=LOST, exit="exit code 1"), loading(1)], 4, is_stalled=False)
    assert found.culprits == ()
    assert "ranks 2-3" in found.summary


def test_lost_connection_is_not_the_cause_even_if_it_came_first():
    victim = replace(waiting(0), error=LOST, exit="exit code 1", failed_at=1.0)
    cause = replace(loading(1), error="ConnectionResetError: the bucket", traceback="trace", failed_at=2.0)
    found = failed(victim, cause, loading(2))
    assert (found.culprits, found.details) == ((1,), "trace")


def test_collective_timeout_blames_the_absent_rank():
    assert failed(replace(waiting(0), error=TIMED_OUT), loading(1)).culprits == (1,)
    watchdog = RankState(0, "a", WAITING, exit="SIGABRT", aborted_in_background=True)
    assert failed(watchdog, waiting(1, backend="nccl"), loading(2)).culprits == (2,)
    assert failed(watchdog, waiting(1), loading(2)).culprits == (0,), "Gloo does not abort on a timeout"


def test_early_exit_and_suspension_are_named():
    assert failed(replace(waiting(0), error=LOST), RankState(1, "a", has_succeeded=True)).culprits == (1,)
    assert stalled(waiting(0), RankState(1, "a", condition="is suspended")).culprits == (1,)


def test_stacks_decide_before_the_first_collective():
    assert stalled(RankState(0, "a", WAITING), RankState(1, "a", LOADING)).culprits == (1,)


def test_notes_are_bounded_and_unreadable_ones_are_skipped():
    note = NodeNote((waiting(0), loading(1)), is_final=True)
    assert decode([b"", b"junk", encode(note)]) == [note]
    large = encode(NodeNote((replace(waiting(0), traceback=os.urandom(DATA_BYTES_MAX).hex()),)))
    assert len(large) <= DATA_BYTES_MAX
    assert decode([large])[0].ranks[0].stack == WAITING


def test_ranks_are_listed_as_ranges():
    assert describe_ranks([7, 0, 2, 1]) == "ranks 0-2, 7"
