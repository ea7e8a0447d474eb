"""Identifies the ranks that caused a hang or failure (the culprits) from the states of all ranks. No I/O.

A rank is blamed only if it failed with an error of its own, called a different collective than its peers, is
still busy after its peers have finished, or never entered an operation in which its peers are blocked (a
``Blockage``). Waiting or losing a connection is not evidence against a rank. If no rank is blamed, the
summary names only the ranks that sent no report. An *aborted* rank died of a SIGABRT from a native thread,
such as Gloo's.

Of a ``RankState`` (see ``evidence``), ``error`` is the uncaught exception, ``caught`` the last exception that
the script handled, and ``cause`` that same exception if it plausibly explains the failure. ``lost_peer``
means that ``error`` is a communication error. A rank has *departed* if it has finished, is exiting, or has
destroyed its process groups. Each process group numbers its collectives, and ``last`` is a rank's latest
number.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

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
    hosts = {states[rank].host for rank in found.culprits} if len(states) == world_size else ()
    return replace(found, hosts=tuple(sorted(hosts)))


def _find_cause(states: States, world_size: int, is_stalled: bool) -> Diagnosis:
    """Try the explanations from the strongest evidence to the weakest, and return the first that fits.

    The order is: a rank's own error, mismatched collectives, ranks that are absent from an operation, an
    abort, ranks that are still busy, caught exceptions, and a deadlock.
    """
    failed = [state for state in states.values() if (state.error or state.exit) and not state.lost_peer]
    if certain := [state for state in failed if not state.aborted_in_background]:
        return _blame_first_failure(certain)
    # Only aborted ranks remain in ``failed``. NCCL's watchdog aborts a rank whose collective times out.
    nccl_timed_out = bool(failed) and any(call.backend == "nccl" for _, _, call in blocked_calls(states))
    is_stalled = is_stalled or nccl_timed_out or any(state.timed_out for state in states.values())
    blockages = find_blockages(states)
    found = _diagnose_mismatch(states) or _blame_absent_ranks(states, blockages, is_stalled)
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

    Such a rank must not be blamed, even if its script swallowed the real error, raised a different one, or
    enforced its own timeout.
    """
    lowest: dict[str, int] = {}
    abandoned: set[tuple[str, int]] = set()
    for state in states.values():
        for name, group in (state.groups or {}).items():
            lowest[name] = min(group.last, lowest.get(name, group.last))
            if state.has_departed and not state.error:
                abandoned.add((name, group.last + 1))

    def has_failed(name: str, call: Call) -> bool:
        """A failed Gloo call may still be recorded as pending."""
        has_ended = not call.is_pending or (name, call.number) in abandoned
        return has_ended and call.backend == "gloo" and call.name in SYNCHRONIZING_OPS

    def was_blocked(state: RankState) -> bool:
        """Whether the rank gave up waiting, or its last call is one that the slowest rank never entered.

        A synchronizing call cannot have succeeded without that rank.
        """
        latest = ((name, call) for name, group in (state.groups or {}).items() for call in group.calls[-1:])
        return (state.by_watchdog and state.is_waiting and not state.cause) or any(
            has_failed(name, call) or (call.is_pending and state.mentions_timeout)
            for name, call in latest
            if call.number == lowest[name] + 1
        )

    stopped = {rank for rank, state in states.items() if state.error or state.exit or state.has_departed}
    victims = {
        rank
        for rank, state in states.items()
        if (state.error or state.is_exiting) and not state.lost_peer and was_blocked(state)
    }
    is_peer_lost = len(states) < world_size or any(not states[rank].lost_peer for rank in stopped - victims)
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


def _diagnose_mismatch(states: States) -> Diagnosis | None:
    """Find the first collective in which the ranks of a blocked group made different calls.

    The ranks are grouped by the *variant* that they called. All but the most credible variant are blamed.
    """
    calls: dict[tuple[int, str, tuple[int, ...]], dict[int, Call]] = {}
    members = group_members(states)
    aborted = [state.rank for state in states.values() if state.aborted_in_background]
    blocked = {name for _, name, _ in blocked_calls(states)}
    # Also check the process groups of aborted ranks, whose peers may not have noticed the abort yet.
    blocked |= {name for name, ranks in members.items() if not set(aborted).isdisjoint(ranks)}
    for state in states.values():
        for name, group in (state.groups or {}).items():
            for call in group.calls if name in blocked else ():
                key = call.number, name, group.members or members[name]
                calls.setdefault(key, {})[state.rank] = call
    for (number, name, group_ranks), by_rank in sorted(calls.items()):
        variants: dict[str, list[int]] = {}
        for rank, call in by_rank.items():
            same = GLOO_SAME_SHAPE_OPS if call.backend == "gloo" else SAME_SHAPE_OPS
            tensors = f" with {call.tensors}" if call.name in same else ""
            variants.setdefault(f"{call_name(call, name)}{tensors}", []).append(rank)
        # Gloo aborts a rank that receives more data than it expects, and that rank's call goes unrecorded. If
        # the recorded calls differ only in size, count the aborted ranks as having made the smallest call.
        unrecorded = [rank for rank in aborted if rank in group_ranks and rank not in by_rank]
        smallest = min(variants, key=lambda text: by_rank[variants[text][0]].size)
        is_same_operation = len({call.name for call in by_rank.values()}) == 1
        weights = {
            text: _credibility(
                states,
                ranks + unrecorded if is_same_operation and text == smallest else ranks,
                by_rank[ranks[0]],
            )
            for text, ranks in variants.items()
        }
        *others, usual = sorted(variants, key=weights.__getitem__)
        placed = {
            variant: variant + at_location(by_rank[ranks[0]].stack or states[ranks[0]].stack)
            for variant, ranks in variants.items()
        }
        called = {
            variant: f"{ranks_and_host([states[rank] for rank in ranks])} called {placed[variant]}"
            for variant, ranks in variants.items()
        }
        if others and weights[others[-1]] == weights[usual]:
            return Diagnosis(f"mismatched collectives: {join_truncated(list(placed.values()), ' and ')}")
        if others:
            culprits = sorted(rank for text in others for rank in variants[text])
            wrong_calls = join_truncated([called[variant] for variant in others])
            summary = f"mismatched collectives: {wrong_calls}, but {called[usual]}"
            return _blame_exceptions(states, culprits) or Diagnosis(summary, tuple(culprits))
        # With Gloo, a rank that sends an oversized tensor crashes its peers before they can record the call.
        # If only one rank recorded this call, and the call is unlike that rank's earlier ones, blame that
        # rank.
        rank, *more = variants[usual]
        call = by_rank[rank]
        group = (states[rank].groups or {})[name]
        is_suspect = call.backend == "gloo" and call.name in GLOO_SAME_SHAPE_OPS and call.is_unusual
        # A gather or broadcast can complete on the sender even though the receiver aborts, so the sender may
        # already be in its next collective.
        functions = (frame.function for rank in unrecorded for frame in library_frames(states[rank].stack))
        may_complete = call.name != "all_reduce" and any(call.name in function for function in functions)
        later_calls_max = 1 if may_complete else 0
        if is_suspect and not more and unrecorded and group.last - number <= later_calls_max:
            consequence = f"unlike its earlier calls, and {describe_ranks(aborted)} aborted"
            return Diagnosis(f"mismatched collectives: {called[usual]}, {consequence}", (rank,))
    return None


def _blame_absent_ranks(states: States, blockages: Sequence[Blockage], is_stalled: bool) -> Diagnosis | None:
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


def _is_extra_call(states: States, blockage: Blockage, exited_ranks: Sequence[int]) -> bool:
    """Whether the blocked ranks made one call too many, as opposed to ``exited_ranks`` finishing early."""
    if any(states[rank].cause for rank in exited_ranks):
        return False
    is_unusual = bool(blockage.call and blockage.call.is_unusual) and len(exited_ranks) >= len(
        blockage.present
    )
    return is_unusual or 2 * len(exited_ranks) > len(blockage.members)


def _is_unresponsive(state: RankState) -> bool:
    return state.condition == "is unresponsive" and not state.stack


def _blame_stragglers(states: States, blockages: Sequence[Blockage], is_stalled: bool) -> Diagnosis | None:
    """Blame the ranks that are still busy although the others have finished or are waiting."""
    idle = [state for state in states.values() if not state.is_waiting]
    running = [state for state in idle if not state.has_succeeded]
    if len(idle) == len(states):
        if running and len(states) == 1:
            return _blame(states, {running[0].rank: "made no progress"})
        # Prefer to blame ranks that are still working. Blame ranks that are merely exiting as a last resort.
        last = [state for state in running if state.stack or not state.is_exiting] or running
        faults = {state.rank: "is still running after the others have finished" for state in last}
        return _blame(states, faults) if 0 < len(last) < len(states) else None
    explained = {rank for blockage in blockages for rank in blockage.present}
    waiting = [
        rank
        for rank, state in states.items()
        if state.is_waiting and not state.has_pending_call and rank not in explained
    ]
    busy = [state for state in running if state.stack or state.condition] if is_stalled else []
    busy = [state for state in busy if not state.has_departed] or busy
    suspects = (
        [state for state in busy if not _is_unresponsive(state)]
        or busy
        or [state for state in idle if state.has_departed]
    )
    suspects = [state for state in suspects if state.cause] or suspects
    is_clear = len(suspects) == 1 or (bool(busy) and len({location(state.stack) for state in suspects}) == 1)
    if not (waiting and is_clear):
        return None
    return _blame(states, {state.rank: f"is keeping {describe_ranks(waiting)} waiting" for state in suspects})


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
        number = int(blockage.new_group) if blockage.new_group.isdigit() else 0
        callers = -len(blockage.present) if blockage.new_group else len(blockage.present)
        return len(blockage.members), not blockage.new_group, callers, -number

    blockage = next(
        (blockage for blockage in sorted(blockages, key=sort_key) if is_in_cycle(blockage, blockages)), None
    )
    if blockage is None or not blockage.name:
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
