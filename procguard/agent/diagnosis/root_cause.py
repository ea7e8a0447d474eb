"""Names the ranks that caused a hang or failure, from the states of all ranks. Pure.

A rank is blamed only with evidence: it failed for its own reason, called a different collective than its
peers, or did not enter one that they are waiting in. Waiting and losing a connection are not evidence.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from procguard.agent.diagnosis.evidence import Call, RankState, Stack, location
from procguard.agent.spec import Diagnosis

FINDINGS_MAX = 4
STACKS_MAX = 8
FRAMES_MAX = 12
DEFAULT_GROUP = "0"
SAME_INPUTS = ("all_reduce", "broadcast", "reduce")
"""Collectives whose input shapes must be equal on all ranks."""

States = Mapping[int, RankState]


def diagnose(ranks: Iterable[RankState], world_size: int, *, is_stalled: bool) -> Diagnosis:
    """Find the root cause. ``is_stalled`` means that an absent rank is not merely late."""
    states = {state.rank: state for state in sorted(ranks, key=lambda state: state.rank)}
    unknown = [rank for rank in range(world_size) if rank not in states]
    failed = [state for state in states.values() if (state.error or state.exit) and not state.lost_peer]
    if certain := [state for state in failed if not state.aborted_in_background]:
        return _failure(certain)
    nccl_timed_out = bool(failed) and any(call.backend == "nccl" for _, call in _blocked_calls(states))
    is_stalled = is_stalled or nccl_timed_out or any(state.timed_out for state in states.values())
    found = _mismatch(states) or _absent(states, is_stalled)
    if found is None and failed:
        return _failure(failed)
    if found is None and is_stalled:
        found = _not_waiting(states, world_size)
    if found is None:
        if not any(state.lost_peer for state in states.values()):
            return Diagnosis(details=grouped_stacks(states.values()))
        found = Diagnosis("the failed ranks only lost their connection to a peer")
    missing = f"; no report from {describe_ranks(unknown)}" if unknown else ""
    return replace(found, summary=found.summary + missing, details=grouped_stacks(states.values()))


def grouped_stacks(states: Iterable[RankState]) -> str:
    """Format each distinct stack once, rarest first."""
    ranks: dict[Stack, list[int]] = {}
    for state in states:
        if state.stack:
            ranks.setdefault(state.stack, []).append(state.rank)
    lines = []
    for stack in sorted(ranks, key=lambda stack: len(ranks[stack]))[:STACKS_MAX]:
        lines.append(f"Stack of {describe_ranks(ranks[stack])} (most recent call last):")
        shown = [f for index, f in enumerate(stack) if not f.is_library or index >= len(stack) - FRAMES_MAX]
        lines += [f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in shown]
    if len(ranks) > STACKS_MAX:
        lines.append(f"{len(ranks) - STACKS_MAX} more stacks are not shown")
    return "\n".join(lines)


def describe_ranks(ranks: Iterable[int]) -> str:
    """Return text such as "rank 2" or "ranks 0-3, 7"."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ordered), lambda at: at[1] - at[0])]
    parts = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    return f"rank{'s' if len(ordered) > 1 else ''} {', '.join(parts)}"


def _failure(failed: Sequence[RankState]) -> Diagnosis:
    first = min(failed, key=lambda state: state.failed_at)
    where = f" in {location(first.stack)}" if first.stack else ""
    if first.error:
        kind, _, message = first.error.splitlines()[0].partition(": ")
        what = f"raised {kind}{where}{': ' if message else ''}{message}"
    else:
        what = f"failed{where}: {first.exit}"
    details = first.traceback.rstrip() or grouped_stacks([first])
    return Diagnosis(f"{_who([first])} {what}", (first.rank,), details, is_failure=True)


def _blocked_calls(states: States) -> Iterator[tuple[str, Call]]:
    """Yield the first collective of each group that a rank could not complete, with the group's name."""
    for state in states.values():
        for name, group in (state.groups or {}).items():
            if pending := next((call for call in group.calls if call.is_pending), None):
                yield name, pending
            elif state.lost_peer and group.calls:
                yield name, group.calls[-1]


def _mismatch(states: States) -> Diagnosis | None:
    calls: dict[tuple[int, str], dict[int, Call]] = {}
    blocked = {name for name, _ in _blocked_calls(states)}
    for state in states.values():
        for name, group in (state.groups or {}).items():
            for call in group.calls if name in blocked else ():
                calls.setdefault((call.number, name), {})[state.rank] = call
    aborted = [state.rank for state in states.values() if state.aborted_in_background]
    for (number, name), by_rank in sorted(calls.items()):
        variants: dict[str, list[int]] = {}
        for rank, call in by_rank.items():
            tensors = f" with {call.tensors}" if call.name in SAME_INPUTS else ""
            variants.setdefault(f"{call.name} {_number(number, name)}{tensors}", []).append(rank)
        # The majority is presumed right. In a tie, so is the call that was made before.
        weights = {text: (len(ranks), not by_rank[ranks[0]].is_unusual) for text, ranks in variants.items()}
        *others, usual = sorted(variants, key=weights.__getitem__)

        def called(text: str, ranks: Sequence[int], by_rank: Mapping[int, Call] = by_rank) -> str:
            frame = location(by_rank[ranks[0]].stack or states[ranks[0]].stack)
            return f"{_who([states[rank] for rank in ranks])} called {text}{f' in {frame}' if frame else ''}"

        if others:
            odd = "; ".join(called(text, variants[text]) for text in others[:FINDINGS_MAX])
            is_tie = weights[others[-1]] == weights[usual]
            culprits = by_rank if is_tie else [rank for text in others for rank in variants[text]]
            summary = f"mismatched collectives: {odd}, but {called(usual, variants[usual])}"
            return Diagnosis(summary, tuple(sorted(culprits)))
        # Gloo aborts the rank that receives too much data, so that rank's own call is not on record.
        rank, *more = variants[usual]
        call, group = by_rank[rank], (states[rank].groups or {})[name]
        is_suspect = call.backend == "gloo" and call.name in SAME_INPUTS and call.is_unusual
        if is_suspect and not more and number == group.last and set(aborted) & set(group.members):
            consequence = f"unlike its earlier calls, and {describe_ranks(aborted)} aborted"
            return Diagnosis(f"mismatched collectives: {called(usual, [rank])}, {consequence}", (rank,))
    return None


def _absent(states: States, is_stalled: bool) -> Diagnosis | None:
    missed: dict[int, str] = {}
    blocked = {(call.number, name): call for name, call in _blocked_calls(states)}
    members = {
        name: group.members for state in states.values() for name, group in (state.groups or {}).items()
    }
    for (number, name), call in sorted(blocked.items()):
        for state in (states[rank] for rank in members[name] if rank in states):
            if state.groups is None:
                is_absent = not (state.is_waiting or state.exit) and bool(state.stack or state.condition)
            else:
                is_absent = name not in state.groups or state.groups[name].last < number
            if state.has_succeeded or (is_absent and is_stalled):
                missed.setdefault(state.rank, f"did not enter {call.name} {_number(number, name)}")
    if not missed:
        return None
    culprits = [rank for rank in missed if not states[rank].is_waiting] or list(missed)
    return _blame(states, {rank: missed[rank] for rank in culprits})


def _not_waiting(states: States, world_size: int) -> Diagnosis | None:
    """Fall back on stacks, which also cover ``init_process_group`` and point-to-point operations."""
    waiting = [state for state in states.values() if state.is_waiting]
    busy = [s for s in states.values() if not s.is_waiting and (s.stack or s.condition or s.has_succeeded)]
    if world_size == 1 and busy and not busy[0].has_succeeded:
        return _blame(states, {busy[0].rank: "made no progress"})
    if not waiting:
        return None
    peers = describe_ranks(state.rank for state in waiting)
    if busy and len(states) == world_size:
        return _blame(states, {state.rank: f"is keeping {peers} waiting" for state in busy})
    return Diagnosis(f"{peers} waited for a peer or the network")


def _blame(states: States, faults: Mapping[int, str]) -> Diagnosis:
    findings: dict[tuple[str, str], list[RankState]] = {}
    for rank, fault in sorted(faults.items()):
        state = states[rank]
        frame = location(state.stack)
        parts = [part for part in (state.condition, f"is in {frame}" if frame else "") if part]
        now = "has exited with code 0" if state.has_succeeded else " and ".join(parts)
        findings.setdefault((fault, now), []).append(state)
    texts = [
        f"{_who(group)} {fault}" + (f"; {'it' if len(group) == 1 else 'each'} {now}" if now else "")
        for (fault, now), group in findings.items()
    ]
    more = [f"and {len(texts) - FINDINGS_MAX} more"] if len(texts) > FINDINGS_MAX else []
    return Diagnosis("; ".join([*texts[:FINDINGS_MAX], *more]), tuple(sorted(faults)))


def _who(states: Sequence[RankState]) -> str:
    hosts = {state.host for state in states}
    return describe_ranks(state.rank for state in states) + (f" on {hosts.pop()}" if len(hosts) == 1 else "")


def _number(number: int, group: str) -> str:
    return f"#{number}" if group == DEFAULT_GROUP else f"#{number} of group {group}"
