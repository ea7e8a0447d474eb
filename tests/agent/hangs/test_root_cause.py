"""Root cause diagnosis: finding the ranks that caused a distributed job to hang or fail.

The input is a synthetic snapshot of each rank's stack, collective calls and exceptions. A rank is blamed when
the diagnosis names it as the root cause. A rank is absent if it has not entered the collective in which other
ranks wait. A group is a process group. In a tie, the ranks disagree about which collective to call, and
neither side has a majority.
"""

from __future__ import annotations

import os
import random
import re

from msgspec.structs import replace

from procguard.agent.hangs.evidence import (
    Call,
    CaughtException,
    Frame,
    Group,
    Helper,
    NodeReport,
    RankState,
    Wait,
    decode,
    encode,
)
from procguard.agent.hangs.probe import parse
from procguard.agent.hangs.root_cause import diagnose
from procguard.agent.hangs.wording import describe_ranks
from procguard.wire.messages import DATA_BYTES_MAX

TORCH = "/venv/site-packages/torch/distributed/distributed_c10d.py"
WAITING = (Frame("/job/train.py", 20, "main"), Frame(TORCH, 1, "all_reduce"))
LOADING = (Frame("/job/data.py", 88, "load_batch"), Frame("/venv/site-packages/PIL/Image.py", 5, "open"))
LOST = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer"
TIMED_OUT = "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 100ms"
ALL = (0, 1, 2, 3)


def waiting(rank, name="all_reduce", tensors="Float[4]", group="0", members=ALL, **call):
    """Return the state of a rank that is waiting in a collective."""
    calls = (Call(41, name, tensors, is_pending=True, **call),)
    return RankState(rank, f"node-{'ab'[rank // 2]}", WAITING, {group: Group(members, 41, calls)})


def loading(rank, group="0", members=ALL):
    """Return the state of a rank that is still loading data and has not entered the collective."""
    groups = {group: Group(members, 40, (Call(40, "all_reduce", "Float[4]"),))}
    return RankState(rank, f"node-{'ab'[rank // 2]}", LOADING, groups)


def stalled(*states):
    """Diagnose a job that hangs."""
    return diagnose(states, len(states), is_stalled=True)


def failed(*states):
    """Diagnose a job in which a rank has failed."""
    return diagnose(states, len(states), is_stalled=False)


def test_a_hang_report_blames_the_absent_rank_and_prints_identical_stacks_only_once():
    found = stalled(waiting(0), waiting(1), loading(2), waiting(3))
    assert found.summary == "rank 2 on node-b did not enter all_reduce #41; it is in load_batch (data.py:88)"
    assert found.culprits == (2,)
    assert found.details.count("Stack of") == 2
    assert "ranks 0-1, 3" in found.details


def test_a_rank_whose_gpu_has_not_reached_the_collective_is_blamed_only_if_a_peers_gpu_has():
    queued = [waiting(rank, backend="nccl") for rank in ALL]
    reached = [replace(state, is_communicating=True) for state in queued]
    found = stalled(reached[0], queued[1], reached[2], reached[3])
    assert found.culprits == (1,)
    assert "has a GPU kernel that does not return, so all_reduce #41 cannot begin" in found.summary
    assert stalled(*queued).culprits == stalled(*reached).culprits == ()


def test_a_host_is_blamed_only_if_all_ranks_have_reported():
    states = waiting(0), waiting(1), RankState(2, "node-b", error="OSError: disk"), waiting(3)
    assert failed(*states).hosts == ("node-b",)
    assert diagnose(states[2:], 4, is_stalled=False).hosts == ()


def test_an_absent_rank_is_not_blamed_if_it_is_itself_waiting_for_a_rank_in_another_group():
    relay = replace(loading(1), groups={**loading(1).groups, **waiting(1, group="tp", members=(1, 2)).groups})
    assert stalled(waiting(0), relay, loading(2), waiting(3)).culprits == (2,)


def test_a_deadlock_between_two_groups_blames_the_minority_and_no_rank_in_a_tie():
    pair = (0, 1)
    assert stalled(waiting(0, members=pair), waiting(1, group="1", members=pair)).culprits == ()
    assert stalled(waiting(0), waiting(1, group="1"), waiting(2), waiting(3)).culprits == (1,)


def test_ranks_that_belong_to_only_one_of_two_deadlocked_groups_do_not_count_toward_a_majority():
    """Ranks 0 and 1 wait for each other in different groups, so neither of them is blamed."""
    assert stalled(waiting(0, group="1", members=(0, 1)), waiting(1), waiting(2), waiting(3)).culprits == ()


def test_ranks_outside_the_stalled_group_are_not_blamed():
    pair = {"group": "1", "members": (0, 1)}
    assert stalled(waiting(0, **pair), loading(1, **pair), loading(2), loading(3)).culprits == (1,)


def test_minority_is_blamed_for_mismatched_collective_calls():
    for odd in (waiting(0, "broadcast"), waiting(0, tensors="Float[5]")):
        found = stalled(odd, waiting(1), waiting(2), waiting(3))
        assert found.culprits == (0,)
        assert "mismatched" in found.summary


def test_in_a_tie_only_a_rank_with_an_unusual_collective_call_is_blamed():
    assert stalled(waiting(0), waiting(1, "barrier", is_unusual=True)).culprits == (1,)
    assert stalled(waiting(0), waiting(1, "barrier")).culprits == ()


def test_no_rank_is_blamed_if_the_evidence_is_inconclusive():
    """The cases are uneven ``all_to_all`` sizes, no waiting rank, and ranks whose state is missing."""
    uneven = [waiting(rank, "all_to_all", f"Float[{rank}]") for rank in ALL]
    assert stalled(*uneven).culprits == ()
    assert stalled(*map(loading, ALL)).culprits == ()
    found = diagnose([replace(waiting(0), error=LOST, exit="exit code 1"), loading(1)], 4, is_stalled=False)
    assert found.culprits == ()
    assert "ranks 2-3" in found.summary


def test_a_rank_with_an_application_error_is_blamed_rather_than_one_that_lost_its_connection_first():
    victim = replace(waiting(0), error=LOST, exit="exit code 1", failed_at=1.0)
    cause = replace(loading(1), error="ConnectionResetError: the bucket", traceback="trace", failed_at=2.0)
    found = failed(victim, cause, loading(2))
    assert (found.culprits, found.details) == ((1,), "trace")


def test_collective_timeout_blames_the_absent_rank():
    assert failed(replace(waiting(0), error=TIMED_OUT), loading(1)).culprits == (1,)
    watchdog = RankState(0, "a", WAITING, exit="SIGABRT", aborted_in_background=True)
    assert failed(watchdog, waiting(1, backend="nccl"), loading(2)).culprits == (2,)
    assert failed(watchdog, waiting(1), loading(2)).culprits == (0,), "Gloo does not abort on a timeout"


def test_a_rank_that_exited_early_or_is_suspended_is_blamed_for_leaving_its_peer_waiting():
    assert failed(replace(waiting(0), error=LOST), RankState(1, "a", has_succeeded=True)).culprits == (1,)
    assert stalled(waiting(0), RankState(1, "a", condition="is suspended")).culprits == (1,)


def test_before_the_first_collective_the_rank_whose_stack_is_not_waiting_is_blamed():
    assert stalled(RankState(0, "a", WAITING), RankState(1, "a", LOADING)).culprits == (1,)


def test_encoding_a_node_report_respects_the_size_limit_and_decoding_skips_corrupt_reports():
    """A node report holds the states of one node's ranks. An oversized one keeps its stacks."""
    note = NodeReport((waiting(0), loading(1)), is_final=True)
    assert decode([b"", b"junk", encode(note)]) == [note]
    large = encode(NodeReport((replace(waiting(0), traceback=os.urandom(DATA_BYTES_MAX).hex()),)))
    assert len(large) <= DATA_BYTES_MAX
    assert decode([large])[0].ranks[0].stack == WAITING


def test_consecutive_rank_numbers_are_formatted_as_ranges():
    assert describe_ranks([7, 0, 2, 1]) == "ranks 0-2, 7"


def blocked(rank, *members, new_group=""):
    """Return the state of a rank that waits for ``members`` outside a collective."""
    return replace(loading(rank), stack=(Frame("/job/train.py", 30, "main"),), wait=Wait(members, new_group))


def test_a_rank_that_skipped_a_new_group_call_is_blamed_even_in_a_tie():
    """Conversely, a rank that is the only one to call ``new_group`` for all ranks is blamed."""
    creating = [blocked(rank, *ALL, new_group="1") for rank in ALL]
    found = stalled(creating[0], waiting(1), creating[2], creating[3])
    assert (found.culprits, "train.py:30" in found.summary) == ((1,), True)
    assert stalled(blocked(0, 0, 1, new_group="1"), waiting(1), waiting(2), waiting(3)).culprits == (1,)
    assert stalled(blocked(0, 0, 1, new_group="2"), blocked(1, 0, 1, new_group="1")).culprits == (1,)
    assert stalled(creating[0], waiting(1), waiting(2), waiting(3)).culprits == (0,)


def test_rank_that_waits_on_a_store_or_a_work_handle_is_not_blamed():
    assert stalled(blocked(0), loading(1), waiting(2), blocked(3)).culprits == (1,)
    assert stalled(blocked(0), waiting(1), waiting(2), waiting(3)).culprits == ()


def test_the_peer_that_a_blocked_rank_is_waiting_for_is_blamed():
    """If the peer is unknown, a rank is blamed only if no other running rank could be that peer."""
    elsewhere = replace(loading(2), stack=(Frame("/job/train.py", 9, "evaluate"),))
    assert stalled(blocked(0, 1), loading(1), elsewhere).culprits == (1,)
    assert stalled(blocked(0), loading(1), elsewhere).culprits == ()
    assert stalled(blocked(0), loading(1), RankState(2, "a", has_succeeded=True)).culprits == (1,)


def test_ranks_that_reach_a_barrier_while_handling_an_exception_are_blamed_even_as_the_majority():
    raising = [
        replace(waiting(rank, "barrier"), caught=CaughtException("KeyError: 7", LOADING, "trace"))
        for rank in ALL
    ]
    found = stalled(waiting(0), *raising[1:])
    assert found.culprits == (1, 2, 3)
    assert "raised KeyError in load_batch (data.py:88): 7" in found.summary
    assert "trace" in found.details


def test_rank_is_not_blamed_merely_for_being_in_an_exception_handler():
    caught = CaughtException("FileNotFoundError: cache", WAITING[:1])
    found = stalled(replace(waiting(0), caught=caught), loading(1))
    assert found.culprits == (1,)
    found = stalled(replace(waiting(0), caught=caught), replace(loading(1), caught=caught))
    assert (found.culprits, "raised" in found.summary) == ((1,), False)


def test_a_rank_that_exits_because_its_collective_failed_is_not_blamed():
    """The peer that missed the collective is blamed, unless a lost node could explain the failure."""
    groups = {"0": Group(ALL, 41, (Call(41, "all_reduce"),))}
    victim = RankState(0, "a", groups=groups, is_exiting=True, exit="exit code 1", failed_at=1.0)
    assert failed(
        victim, replace(loading(1), is_exiting=True, exit="exit code 1", failed_at=2.0)
    ).culprits == (1,)
    assert failed(victim, replace(loading(1), has_left=True), loading(2)).culprits == (1,)
    assert failed(victim, loading(1)).culprits == (1,), "only a timeout can explain the failure"
    assert diagnose([victim, loading(1)], 4, is_stalled=False).culprits == (), (
        "a lost node could also explain it"
    )
    replaced = replace(victim, is_exiting=False, error="ValueError: the step failed")
    assert failed(replaced, replace(loading(1), has_succeeded=True), loading(2)).culprits == (1,)


def test_a_timeout_error_raised_by_a_waiting_rank_blames_the_absent_rank():
    """If the waiting rank raises an unrelated error instead, it is blamed itself."""
    assert failed(replace(waiting(0), error="TimeoutError: too slow"), loading(1)).culprits == (1,)
    assert failed(replace(waiting(0), error="ValueError: in backward"), loading(1)).culprits == (0,)


def test_rank_that_calls_a_collective_after_most_ranks_have_finished_is_blamed():
    finished = [replace(loading(rank), stack=(), has_succeeded=True) for rank in ALL]
    assert failed(replace(waiting(0), error=LOST), *finished[1:]).culprits == (0,)
    assert failed(replace(waiting(0), error=LOST), finished[1], loading(2), loading(3)).culprits == (1,)


def test_an_unresponsive_rank_is_blamed_if_all_other_ranks_have_finished():
    assert stalled(
        RankState(0, "a", has_succeeded=True), RankState(1, "a", condition="is unresponsive")
    ).culprits == (1,)


def test_unresponsive_rank_is_not_blamed_if_another_rank_provably_missed_the_collective():
    assert stalled(waiting(0), RankState(1, "a", condition="is unresponsive"), loading(2)).culprits == (2,)


def test_rank_is_blamed_for_a_thread_that_holds_the_gil_even_if_its_main_thread_waits():
    held = RankState(1, "a", WAITING, helpers=(Helper("thread that holds the GIL", LOADING, True),))
    found = stalled(waiting(0), held)
    assert (found.culprits, re.findall(r"\w+\.py:\d+", found.summary)[0]) == ((1,), "data.py:88")


def test_parsing_an_exception_chain_separates_communication_errors_from_application_errors():
    """A communication error is found even if another exception wraps it.

    An application error that preceded it is kept as the cause. Without a communication error, the outermost
    exception is reported.
    """

    def parse_exception_chain(*errors):
        chain = [{"error": error, "stack": [list(LOADING[0])], "wait": None} for error in errors]
        return parse(
            {"exception": {"chain": chain, "traceback": "", "when": "uncaught", "at": 0}}, waiting(0)
        )

    assert (
        parse_exception_chain(LOST, "OSError: wrapped").error,
        parse_exception_chain(LOST, "OSError: wrapped").caught,
    ) == (LOST, None)
    assert parse_exception_chain("KeyError: 7", TIMED_OUT).cause.error == "KeyError: 7"
    assert parse_exception_chain("KeyError: 7", "OSError: wrapped").error == "OSError: wrapped"


def test_for_random_rank_states_the_summary_names_ranks_if_and_only_if_some_rank_is_blamed():
    rng = random.Random(0)
    kinds = [
        *(
            waiting,
            loading,
            blocked,
            lambda rank: waiting(rank, "barrier"),
            lambda rank: waiting(rank, group="1"),
        ),
        *(lambda rank: blocked(rank, (rank + 1) % 4), lambda rank: blocked(rank, *ALL, new_group="2")),
        lambda rank: RankState(rank, "a"),
    ]
    changes = [
        *[{}] * 6,
        *({"error": LOST}, {"error": TIMED_OUT}, {"is_exiting": True}, {"has_succeeded": True}),
        *(
            {"caught": CaughtException("KeyError: 7", LOADING)},
            {"exit": "SIGABRT", "aborted_in_background": True},
        ),
    ]
    for _ in range(3000):
        states = [replace(rng.choice(kinds)(rank), **rng.choice(changes)) for rank in ALL]
        found = diagnose(states, len(ALL), is_stalled=rng.random() < 0.7)
        assert bool(re.search(r"ranks? \d", found.summary)) == bool(found.culprits), states


def test_summary_shows_the_exception_that_a_rank_caught_before_finishing_early():
    caught = CaughtException("OutOfMemoryError: batch 7", LOADING, when="earlier")
    finished = replace(loading(1), stack=(), has_succeeded=True, caught=caught)
    assert "OutOfMemoryError in load_batch" in failed(replace(waiting(0), error=LOST), finished).summary
    assert "OutOfMemoryError" not in failed(replace(waiting(0), error=LOST, caught=caught), finished).summary


def test_a_rank_that_hangs_in_user_code_at_exit_is_blamed_rather_than_one_that_exits_slowly():
    """A slowly exiting rank is blamed if its peer has finished, but not if both are still exiting."""
    slow, hung = RankState(0, "a", is_exiting=True), RankState(1, "a", LOADING, is_exiting=True)
    assert stalled(slow, hung).culprits == (1,)
    assert stalled(slow, RankState(1, "a", has_succeeded=True)).culprits == (0,)
    assert stalled(slow, replace(slow, rank=1)).culprits == ()


def test_a_tensor_size_mismatch_blames_the_sender_and_not_the_receiver_that_gloo_aborted():
    """No rank is blamed where sizes may differ, as in ``all_to_all`` or an NCCL ``all_gather``."""
    aborted = RankState(2, "a", WAITING, exit="SIGABRT", aborted_in_background=True)
    usual, odd = waiting(0, "all_gather"), waiting(1, "all_gather", "Float[5]", is_unusual=True)
    assert failed(usual, odd, aborted).culprits == (1,)
    first = waiting(0, "all_gather", is_unusual=True)
    assert failed(first, odd, aborted).culprits == (1,)
    assert stalled(*(waiting(r, "all_gather", f"Float[{r}]", backend="nccl") for r in ALL)).culprits == ()
    exchanging = replace(aborted, stack=(WAITING[0], Frame(TORCH, 1, "all_to_all_single")))
    found = failed(waiting(0, "all_to_all"), waiting(1, "all_to_all"), exchanging)
    assert (found.culprits, "train.py:20" in found.summary) == ((), True)


def test_a_rank_terminated_by_its_watchdog_thread_is_blamed_unless_it_was_waiting_in_a_collective():
    """If its main thread was waiting in a collective, the absent rank is blamed instead."""
    exited = RankState(0, "a", WAITING, exit="exit code 1", is_exiting=True, by_watchdog=True)
    assert failed(exited, loading(1)).culprits == (1,)
    assert failed(exited, loading(1), waiting(2)).culprits == (1,)
    found = failed(replace(exited, stack=LOADING, exit_call=WAITING[:1]), waiting(1))
    assert (found.culprits, "data.py:88" in found.summary) == ((0,), True)


def test_sender_of_an_oversized_tensor_is_blamed_even_if_its_own_call_completed():
    stack = (WAITING[0], Frame(TORCH, 1, "all_gather"))
    aborted = RankState(0, "a", stack, exit="SIGABRT", aborted_in_background=True)
    odd, following = Call(40, "all_gather", "Float[5]", is_unusual=True), Call(41, "barrier", is_pending=True)
    for calls in ((odd,), (odd, following)):
        sender = RankState(1, "a", LOADING, {"0": Group((0, 1), calls[-1].number, calls)})
        assert failed(aborted, sender).culprits == (1,)
    assert failed(replace(aborted, stack=LOADING), sender).culprits == (0,)


def test_a_stale_pending_collective_does_not_prevent_blaming_a_rank_that_failed_or_hangs_at_exit():
    """The rank's last collective is still recorded as pending, but the rank is no longer waiting in it.

    However, a failed rank is not blamed if its peer finished without entering that collective.
    """
    replaced = replace(waiting(0), error="ValueError: the step failed", exit="exit code 1")
    assert failed(replaced, replace(loading(1), has_succeeded=True)).culprits == (1,)
    assert failed(replaced, replace(loading(1), error=LOST, is_exiting=True)).culprits == (0,)
    hung_at_exit = replace(waiting(1), stack=LOADING, is_exiting=True)
    assert stalled(RankState(0, "a", has_succeeded=True), hung_at_exit).culprits == (1,)
