"""Identifies the ranks that caused a hang or failure (the culprits) from the states of all ranks. No I/O.

Suppose that rank 2 of four is stuck in its data loader. Each process group numbers its collectives, so the
states show that ranks 0, 1 and 3 wait in all_reduce #41, while rank 2's ``last`` number is 40. That is a
``Blockage``, with three ranks ``present`` and one ``absent``. The three eventually raise timeouts, but
waiting or losing a connection is never evidence against a rank. ``diagnose`` answers "rank 2 did not enter
all_reduce #41". ``_find_cause`` lists all explanations in the order in which they are tried.

Of a ``RankState``, ``error`` is the uncaught exception, ``caught`` the last exception that the script
handled, and ``cause`` that same exception if it plausibly explains the failure. ``lost_peer`` means that
``error`` is a communication error. A rank has *departed* if it has finished, is exiting, or has destroyed its
process groups. An *aborted* rank died of a SIGABRT from a native thread, such as Gloo's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from procguard.agent.hangs.blockages import (
    Blockage,
    States,
    blocked_calls,
    call_name,
    find_blockages,
    group_members,
    is_in_cycle,
)
from procguard.agent.hangs.evidence import Call, CaughtException, RankState, library_frames, location
from procguard.agent.hangs.wording import (
    activity,
    at_location,
    describe_error,
    describe_ranks,
    grouped_stacks,
    join_truncated,
    locations,
    ranks_and_host,
)
from procguard.agent.spec import Diagnosis
from procguard.report.record import INTERNAL_ERROR

SAME_SHAPE_OPS = ("all_reduce", "broadcast", "reduce")
GLOO_SAME_SHAPE_OPS = (*SAME_SHAPE_OPS, "all_gather", "gather")
VARIABLE_SIZE_OPS = ("all_to_all", "all_to_all_single", "scatter", "recv")
"""Operations in which a size mismatch cannot be attributed to either the sender or the receiver."""
SYNCHRONIZING_OPS = ("all_reduce", "all_gather", "barrier")
"""Collectives that cannot complete on any rank until all ranks have entered them."""


def diagnose(ranks: Iterable[RankState], world_size: int, *, is_stalled: bool) -> Diagnosis:
    """Find the root cause. A rank can be blamed for being late only if the job has stalled."""
    ordered = sorted(ranks, key=lambda state: state.rank)
    states = _infer_communication_errors({state.rank: state for state in ordered}, world_size)
    found = _find_cause(states, world_size, is_stalled)
    # A lost node sends no report and may be the real cause, so name hosts only if all ranks have reported.
    culprits = found.culprits if len(states) == world_size else ()
    hosts = {states[rank].host for rank in culprits if not states[rank].internal_error}
    return replace(found, hosts=tuple(sorted(hosts)))


def _find_cause(states: States, world_size: int, is_stalled: bool) -> Diagnosis:
    """Try the explanations from the strongest evidence to the weakest, and return the first that fits.

    The order is: a rank's own error, mismatched collectives, ranks that are absent from an operation, a
    kernel that does not return, an abort, ranks that are still busy, caught exceptions, and a deadlock.
    """
    failed = [state for state in states.values() if (state.error or state.exit) and not state.lost_peer]
    # An abort is weaker evidence than other errors, because a peer's oversized tensor or delay can cause it.
    if certain := [state for state in failed if not state.aborted_in_background]:
        return _blame_first_failure(certain)
    # Only aborted ranks remain in ``failed``. NCCL's watchdog aborts a rank whose collective times out.
    nccl_timed_out = bool(failed) and any(call.backend == "nccl" for _, _, call in blocked_calls(states))
    is_stalled = is_stalled or nccl_timed_out or any(state.timed_out for state in states.values())
    blockages = find_blockages(states)
    found = _diagnose_mismatch(states) or _blame_absent_ranks(states, blockages, is_stalled)
    if found is None and is_stalled:
        found = _blame_running_kernels(states)
    if found is None and failed:
        found = _blame_exception_handlers(states) or _diagnose_gloo_abort(failed)
        if found is None:
            return _blame_first_failure(failed)
    if found is None and (is_stalled or any(state.lost_peer for state in states.values())):
        found = (
            (_blame_stragglers(states, blockages, is_stalled) if len(states) == world_size else None)
            or _blame_exception_handlers(states)
            or (_diagnose_deadlock(states, blockages) if is_stalled else None)
            or _diagnose_without_culprit(states, blockages, is_stalled)
        )
    if found is None:
        return Diagnosis(details=grouped_stacks(states.values()))
    unknown = [rank for rank in range(world_size) if rank not in states]
    missing = f"; no report from {describe_ranks(unknown)}" if unknown else ""
    details = [
        *_format_caught_exception(states[rank] for rank in found.culprits),
        grouped_stacks(states.values(), found.culprits),
    ]
    return replace(found, summary=found.summary + missing, details="\n".join(details).rstrip())


def _infer_communication_errors(states: States, world_size: int) -> States:
    """Infer a communication error for each rank that failed while waiting for an absent peer.

    For example, rank 1 exits after all_reduce #40. Rank 0's #41 then raises, and its script turns that into
    ``ValueError("bad batch")``. Rank 0 seems to have an error of its own, but is only a victim.
    """
    entered_by_all: dict[str, int] = {}
    # The first collective of each process group that a departed rank will never enter.
    abandoned: set[tuple[str, int]] = set()
    for state in states.values():
        for name, group in (state.groups or {}).items():
            entered_by_all[name] = min(group.last, entered_by_all.get(name, group.last))
            if state.has_departed and not state.error:
                abandoned.add((name, group.last + 1))

    def has_failed_without_peer(name: str, call: Call) -> bool:
        """A synchronizing call that a peer never entered cannot succeed, so if it has ended, it failed."""
        # Gloo may still record a failed call as pending.
        has_ended = not call.is_pending or (name, call.number) in abandoned
        return has_ended and call.backend == "gloo" and call.name in SYNCHRONIZING_OPS

    def was_blocked(state: RankState) -> bool:
        if state.by_watchdog and state.is_waiting and not state.cause:  # a timeout thread ended its wait
            return True
        latest = ((name, call) for name, group in (state.groups or {}).items() for call in group.calls[-1:])
        return any(
            has_failed_without_peer(name, call) or (call.is_pending and state.mentions_timeout)
            for name, call in latest
            if call.number == entered_by_all[name] + 1
        )

    stopped = {rank for rank, state in states.items() if state.error or state.exit or state.has_departed}
    victims = {
        rank
        for rank, state in states.items()
        if (state.error or state.is_exiting) and not state.lost_peer and was_blocked(state)
    }
    # If no rank is missing or has stopped for a reason of its own, the absent peer was merely late.
    stopped_by_themselves = [rank for rank in stopped - victims if not states[rank].lost_peer]
    is_peer_lost = len(states) < world_size or bool(stopped_by_themselves)
    error = f"DistBackendError: {'lost a peer' if is_peer_lost else 'timed out'}"
    return {
        rank: msgspec.structs.replace(state, error=error) if rank in victims else state
        for rank, state in states.items()
    }


def _blame_first_failure(failed: Sequence[RankState]) -> Diagnosis:
    first = min(
        failed, key=lambda state: state.cause.at if state.cause and not state.error else state.failed_at
    )
    details = first.traceback.rstrip()
    if first.internal_error:
        summary = f"{INTERNAL_ERROR} on rank {first.rank} ({first.internal_error})"
        return Diagnosis(summary, (first.rank,), details, is_failure=True)
    if first.error:
        what = describe_error(first.error, first.stack)
    elif first.cause:
        what = f"{describe_error(first.cause.error, first.cause.stack)}; it then failed with {first.exit}"
    else:
        stack = first.stack if first.by_watchdog else first.exit_call or first.stack
        what = f"failed{at_location(stack)}: {first.exit}"
    details = details or "\n".join([*_format_caught_exception([first]), grouped_stacks([first])]).rstrip()
    return Diagnosis(f"{ranks_and_host([first])} {what}", (first.rank,), details, is_failure=True)


def _credibility(states: States, ranks: Collection[int], call: Call | None) -> tuple[bool, int, bool]:
    """Score a set of ranks that disagrees with its peers about which collective to call.

    The set with the lowest score is blamed. In order of importance, a set scores lower if:

    1. All of its ranks caught an exception, which may have made them skip a collective.
    2. It has fewer ranks.
    3. Its call differs, in type or shape, from all of its earlier recorded calls in this process group.
    """
    has_raised = all(states[rank].cause for rank in ranks if rank in states)
    return not has_raised, len(ranks), not (call and call.is_unusual)


class _Collective(NamedTuple):
    """What the ranks of one process group have called as their collective with one number."""

    number: int
    group: str
    calls: dict[int, Call]
    """By rank."""
    unrecorded: list[int]
    """The members that aborted without recording a call, as Gloo does on receiving too much data."""

    def variants(self) -> dict[str, list[int]]:
        """Group the ranks by a description of their call, which has the shapes if those must be equal."""
        variants: dict[str, list[int]] = {}
        for rank, call in self.calls.items():
            same_shape_ops = GLOO_SAME_SHAPE_OPS if call.backend == "gloo" else SAME_SHAPE_OPS
            tensors = f" with {call.tensors}" if call.name in same_shape_ops else ""
            variants.setdefault(f"{call_name(call, self.group)}{tensors}", []).append(rank)
        return variants


def _diagnose_mismatch(states: States) -> Diagnosis | None:
    """Find the first collective in which the ranks of a blocked process group made different calls."""
    aborted = [state.rank for state in states.values() if state.aborted_in_background]
    for collective in _collectives_of_blocked_groups(states, aborted):
        if len(collective.variants()) > 1:
            return _blame_minority(states, collective)
        if (found := _blame_oversized_tensor(states, collective, aborted)) is not None:
            return found
    return None


def _collectives_of_blocked_groups(states: States, aborted: Sequence[int]) -> Iterator[_Collective]:
    calls: dict[tuple[int, str, tuple[int, ...]], dict[int, Call]] = {}
    members = group_members(states)
    blocked = {name for _, name, _ in blocked_calls(states)}
    # Also check the process groups of aborted ranks, whose peers may not have noticed the abort yet.
    blocked |= {name for name, ranks in members.items() if not set(aborted).isdisjoint(ranks)}
    for state in states.values():
        for name, group in (state.groups or {}).items():
            for call in group.calls if name in blocked else ():
                key = call.number, name, group.members or members[name]
                calls.setdefault(key, {})[state.rank] = call
    for (number, name, group_ranks), by_rank in sorted(calls.items()):
        unrecorded = [rank for rank in aborted if rank in group_ranks and rank not in by_rank]
        yield _Collective(number, name, by_rank, unrecorded)


def _blame_minority(states: States, collective: _Collective) -> Diagnosis:
    """Blame all but the most credible variant, such as one rank's barrier among three all_reduces."""
    calls = collective.calls
    variants = collective.variants()
    voters = dict(variants)
    # If the calls differ only in size, the aborted ranks expected less data, so they vote for the smallest.
    if len({call.name for call in calls.values()}) == 1:
        smallest = min(variants, key=lambda variant: calls[variants[variant][0]].size)
        voters[smallest] = variants[smallest] + collective.unrecorded
    scores = {variant: _credibility(states, ranks, calls[ranks[0]]) for variant, ranks in voters.items()}
    *losers, winner = sorted(variants, key=scores.__getitem__)

    def with_location(variant: str) -> str:
        rank = variants[variant][0]
        return variant + at_location(calls[rank].stack or states[rank].stack)

    def with_callers(variant: str) -> str:
        return (
            f"{ranks_and_host([states[rank] for rank in variants[variant]])} called {with_location(variant)}"
        )

    if scores[losers[-1]] == scores[winner]:  # a tie blames no rank
        all_calls = join_truncated([with_location(variant) for variant in variants], " and ")
        return Diagnosis(f"mismatched collectives: {all_calls}")
    culprits = sorted(rank for variant in losers for rank in variants[variant])
    wrong_calls = join_truncated([with_callers(variant) for variant in losers])
    summary = f"mismatched collectives: {wrong_calls}, but {with_callers(winner)}"
    return _blame_exceptions(states, culprits) or Diagnosis(summary, tuple(culprits))


def _blame_oversized_tensor(
    states: States, collective: _Collective, aborted: Sequence[int]
) -> Diagnosis | None:
    """Blame the only rank that has recorded a call, if the call is unlike its earlier ones.

    With Gloo, a rank that sends an oversized tensor crashes its peers before they can record their calls.
    """
    if len(collective.calls) > 1 or not collective.unrecorded:
        return None
    ((rank, call),) = collective.calls.items()
    if not (call.backend == "gloo" and call.name in GLOO_SAME_SHAPE_OPS and call.is_unusual):
        return None
    # A gather or broadcast can complete on the sender even though the receiver aborts, so the sender may
    # already be in its next collective.
    peer_frames = (frame for peer in collective.unrecorded for frame in library_frames(states[peer].stack))
    may_complete = call.name != "all_reduce" and any(call.name in frame.function for frame in peer_frames)
    sender = states[rank]
    later_calls = (sender.groups or {})[collective.group].last - collective.number
    if later_calls > (1 if may_complete else 0):
        return None
    (variant,) = collective.variants()
    called = f"{ranks_and_host([sender])} called {variant}{at_location(call.stack or sender.stack)}"
    consequence = f"unlike its earlier calls, and {describe_ranks(aborted)} aborted"
    return Diagnosis(f"mismatched collectives: {called}, {consequence}", (rank,))


def _blame_absent_ranks(states: States, blockages: Sequence[Blockage], is_stalled: bool) -> Diagnosis | None:
    """Blame the ranks that others wait for, unless they are waiting too.

    A blockage without a ``name`` is a send or receive.
    """
    faults: dict[int, str] = {}
    for blockage in blockages:
        absent = [states[rank] for rank in sorted(blockage.absent) if not states[rank].is_waiting]
        gone = [state.rank for state in absent if state.has_departed]
        if blockage.name and gone and _is_extra_call(states, blockage, gone):
            return _blame_callers(states, blockage, f"{describe_ranks(gone)} had finished")
        for state in absent:
            if is_stalled or state.has_departed:
                waiting = f"is keeping {describe_ranks(blockage.present)} waiting"
                faults.setdefault(state.rank, f"did not enter {blockage.name}" if blockage.name else waiting)
    # Blame an unresponsive rank only as a last resort: its machine may just be overloaded.
    proven = {rank: fault for rank, fault in faults.items() if not _is_unresponsive(states[rank])}
    return _blame(states, proven or faults) if faults else None


def _blame_running_kernels(states: States) -> Diagnosis | None:
    """Blame the ranks whose GPU has not reached a collective in which that of a peer waits.

    The host runs ahead of its GPU, so such a rank has called the collective like all others.
    """
    pending = [(states[rank], name, call) for rank, name, call in blocked_calls(states) if call.is_pending]
    begun = {(name, call.number) for state, name, call in pending if state.is_communicating}
    faults = {
        state.rank: f"has a GPU kernel that does not return, so {call_name(call, name)} cannot begin"
        for state, name, call in pending
        if call.backend == "nccl" and not state.is_communicating and (name, call.number) in begun
    }
    return _blame(states, faults) if faults else None


def _is_extra_call(states: States, blockage: Blockage, exited_ranks: Sequence[int]) -> bool:
    """Whether the blocked ranks made one call too many, as opposed to ``exited_ranks`` finishing early."""
    if any(states[rank].cause for rank in exited_ranks):
        return False
    # The majority is presumably right. If the call is unlike the callers' earlier ones, a tie is enough.
    has_majority_exited = 2 * len(exited_ranks) > len(blockage.members)
    is_unusual = bool(blockage.call and blockage.call.is_unusual)
    return has_majority_exited or (is_unusual and len(exited_ranks) >= len(blockage.present))


def _is_unresponsive(state: RankState) -> bool:
    return state.condition == "is unresponsive" and not state.stack


def _blame_stragglers(states: States, blockages: Sequence[Blockage], is_stalled: bool) -> Diagnosis | None:
    """Blame the ranks that are still busy although the others have finished or are waiting."""
    if any(state.is_waiting for state in states.values()):
        return _blame_by_elimination(states, blockages, is_stalled)
    # No rank waits. For example, rank 0 hangs in its final upload, and the others have exited.
    running = [state for state in states.values() if not state.has_succeeded]
    if running and len(states) == 1:
        return _blame(states, {running[0].rank: "made no progress"})
    last = _prefer(running, lambda state: state.stack or not state.is_exiting)
    faults = {state.rank: "is still running after the others have finished" for state in last}
    return _blame(states, faults) if 0 < len(last) < len(states) else None


def _blame_by_elimination(
    states: States, blockages: Sequence[Blockage], is_stalled: bool
) -> Diagnosis | None:
    """Find the culprit of a wait that names no peer, such as ``store.get()``, among the other ranks."""
    # A collective or a blockage names its peers, so ``_blame_absent_ranks`` has already judged that wait.
    explained = {rank for blockage in blockages for rank in blockage.present}
    waiting = [
        rank
        for rank, state in states.items()
        if state.is_waiting and not state.has_pending_call and rank not in explained
    ]
    not_waiting = [state for state in states.values() if not state.is_waiting]
    running = [state for state in not_waiting if not state.has_succeeded]
    busy = [state for state in running if state.stack or state.condition] if is_stalled else []
    if busy:
        suspects = _prefer(busy, lambda state: not state.has_departed)
        suspects = _prefer(suspects, lambda state: not _is_unresponsive(state))
    else:
        suspects = [state for state in not_waiting if state.has_departed]
    suspects = _prefer(suspects, lambda state: state.cause)
    are_at_same_line = bool(busy) and len({location(state.stack) for state in suspects}) == 1
    if not (waiting and (len(suspects) == 1 or are_at_same_line)):
        return None
    return _blame(states, {state.rank: f"is keeping {describe_ranks(waiting)} waiting" for state in suspects})


def _prefer(suspects: list[RankState], condition: Callable[[RankState], object]) -> list[RankState]:
    """Narrow the suspects to those that meet the condition, unless none does."""
    return [state for state in suspects if condition(state)] or suspects


def _blame_exception_handlers(states: States) -> Diagnosis | None:
    """Blame the ranks that raised an exception and then blocked or exited while handling it."""
    suspects = [
        rank for rank, state in states.items() if state.cause and (state.is_waiting or state.has_departed)
    ]
    has_victim = any(
        not state.cause and (state.is_waiting or state.aborted_in_background) for state in states.values()
    )
    return _blame_exceptions(states, suspects) if suspects and has_victim else None


def _diagnose_gloo_abort(aborted: Sequence[RankState]) -> Diagnosis | None:
    if all(any(f.function in VARIABLE_SIZE_OPS for f in library_frames(state.stack)) for state in aborted):
        return Diagnosis(
            f"a worker was aborted {locations(aborted)}, as Gloo does if it receives too large a tensor"
        )
    return None


def _diagnose_deadlock(states: States, blockages: Sequence[Blockage]) -> Diagnosis | None:
    """In a deadlock, blame either the ranks that entered an operation or those that skipped it.

    Only the smallest deadlocked process group is considered. ``_credibility`` decides between the two sets.
    """

    def sort_key(blockage: Blockage) -> tuple[int, bool, int, int]:
        """Among groups of one size, ``new_group()`` calls come first: most callers, then newest.

        All ranks must make those calls, so the few that are absent are at fault. Of other operations, the one
        with the fewest callers is the likeliest stray call.
        """
        number = int(blockage.new_group) if blockage.new_group.isdigit() else 0
        callers = -len(blockage.present) if blockage.new_group else len(blockage.present)
        return len(blockage.members), not blockage.new_group, callers, -number

    blockage = next(
        (blockage for blockage in sorted(blockages, key=sort_key) if is_in_cycle(blockage, blockages)), None
    )
    if blockage is None or not blockage.name:  # in a cycle of sends and receives, any rank may be wrong
        return None
    entered = _credibility(states, blockage.members - blockage.absent, blockage.call)
    skipped = _credibility(states, blockage.absent, None)
    others = [states[rank] for rank in sorted(blockage.absent)]
    if entered < skipped:
        verb = "is" if len(others) == 1 else "are"
        return _blame_callers(
            states, blockage, f"{describe_ranks(blockage.absent)} {verb} waiting {locations(others)}"
        )
    # On a tie, blame no rank, unless the operation is new_group(). Every rank must call new_group(), so the
    # ranks that skipped it are at fault.
    if entered == skipped and not blockage.new_group:
        return None
    callers = describe_ranks(blockage.present)
    fault = (
        f"skipped {blockage.name}, which {callers} called{at_location(states[min(blockage.present)].stack)}"
    )
    if blockage.new_group and all(state.wait and state.wait.new_group for state in others):
        fault = f"has called new_group() fewer times than {callers}, but all ranks must make the same calls"
    return _blame(states, dict.fromkeys(blockage.absent, fault))


def _diagnose_without_culprit(
    states: States, blockages: Sequence[Blockage], is_stalled: bool
) -> Diagnosis | None:
    waiting = [state for state in states.values() if state.is_waiting]
    if not is_stalled:
        return Diagnosis("the failed ranks only lost their connection to a peer")
    what = "each other" if blockages and len(waiting) == len(states) else "a peer or the network"
    return Diagnosis(f"the workers waited for {what} {locations(waiting)}".rstrip()) if waiting else None


def _blame_callers(states: States, blockage: Blockage, peer_activity: str) -> Diagnosis:
    callers = [states[rank] for rank in sorted(blockage.present)]
    where = at_location((blockage.call and blockage.call.stack) or callers[0].stack)
    summary = f"{ranks_and_host(callers)} called {blockage.name}{where}, but {peer_activity}"
    return _blame_exceptions(states, blockage.present) or Diagnosis(summary, tuple(sorted(blockage.present)))


def _blame_exceptions(states: States, culprits: Collection[int]) -> Diagnosis | None:
    has_causes = all(states[rank].cause for rank in culprits) and _describe_exceptions(states, culprits)
    return _blame(states, dict.fromkeys(culprits, "raised an exception")) if has_causes else None


def _is_caught_by_healthy_rank(states: States, caught: CaughtException, culprits: Collection[int]) -> bool:
    """An exception that a healthy rank also caught is probably harmless."""
    return any(
        state.caught and state.caught.stack == caught.stack
        for rank, state in states.items()
        if rank not in culprits
    )


def _describe_exceptions(states: States, culprits: Collection[int]) -> dict[int, str]:
    blamed = set(culprits)
    texts = {}
    for rank in culprits:
        cause = states[rank].cause
        if cause and not _is_caught_by_healthy_rank(states, cause, blamed):
            thread = f" (in thread {cause.thread})" if cause.thread else ""
            texts[rank] = describe_error(cause.error, cause.stack) + thread
    return texts


def _blame(states: States, faults: Mapping[int, str]) -> Diagnosis:
    """Return a diagnosis from each culprit's fault. Ranks with the same fault and activity share a clause."""
    findings: dict[tuple[str, str], list[RankState]] = {}
    for rank, fault in sorted({**faults, **_describe_exceptions(states, faults)}.items()):
        findings.setdefault((fault, activity(states[rank])), []).append(states[rank])
    texts = []
    for (fault, own_activity), group in findings.items():
        text = f"{ranks_and_host(group)} {fault}"
        doing = own_activity if len(group) == 1 else activity(group[0], "each")
        texts.append(f"{text}; {doing}" if doing else text)
    # If the first culprit finished early, mention any exception that it caught, which may have made it skip a
    # batch.
    first = states[min(faults)]
    if (
        first.has_departed
        and first.caught
        and not first.cause
        and not _is_caught_by_healthy_rank(states, first.caught, faults)
    ):
        texts[0] += f"; earlier, it {describe_error(first.caught.error, first.caught.stack)}"
    return Diagnosis(join_truncated(texts), tuple(sorted(faults)))


def _format_caught_exception(culprits: Iterable[RankState]) -> list[str]:
    for state in culprits:
        if state.caught and state.caught.traceback:
            kind = "Exception" if state.cause else "Last caught exception"
            return [f"{kind} of rank {state.rank}:", state.caught.traceback.rstrip()]
    return []
