"""Finds the operations that ranks are blocked in, and the ranks that have not entered them. No I/O.

Each process group numbers its collectives, so a rank has not entered a collective if its ``last`` number is
lower. ``RankState.groups`` is None if a rank's collectives are unknown. ``RankState.wait`` is a blocking call
other than a collective.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from procguard.agent.hangs.evidence import Call, RankState, Wait

DEFAULT_GROUP = "0"

States = Mapping[int, RankState]


class Blockage(NamedTuple):
    """An operation in which some ranks wait for others.

    It is a collective if ``call`` is set, the creation of a process group if ``new_group`` is set, and
    otherwise a send or receive.
    """

    name: str
    members: frozenset[int]
    present: frozenset[int]
    """The ranks that are blocked in the operation or failed in it."""
    absent: frozenset[int]
    call: Call | None = None
    new_group: str = ""


def find_blockages(states: States) -> list[Blockage]:
    """Return the operations that are missing at least one rank, oldest collective first."""
    members_of = group_members(states)
    callers: dict[tuple[int, str, tuple[int, ...]], dict[int, Call]] = {}
    waiters: dict[Wait, set[int]] = {}
    for state in states.values():
        if state.wait and state.wait.members:
            waiters.setdefault(state.wait, set()).add(state.rank)
    for rank, name, call in blocked_calls(states):
        group = (states[rank].groups or {})[name]
        callers.setdefault((call.number, name, group.members or members_of[name]), {})[rank] = call
    found = []
    for (number, name, members), calls in sorted(callers.items()):
        call = next(iter(calls.values()))
        absent = frozenset(r for r in members if r in states and _is_absent(states[r], name, number))
        found.append(Blockage(call_name(call, name), frozenset(members), frozenset(calls), absent, call))
    for wait, ranks in waiters.items():
        others = [states[rank] for rank in wait.members if rank in states and rank not in ranks]
        if wait.new_group:
            absent = frozenset(state.rank for state in others if _lacks_group(state, wait))
            name = "init_process_group()" if wait.new_group == DEFAULT_GROUP else "new_group()"
            found.append(
                Blockage(name, frozenset(wait.members), frozenset(ranks), absent, None, wait.new_group)
            )
        else:
            absent = frozenset(state.rank for state in others)
            found += [Blockage("", absent | {rank}, frozenset([rank]), absent) for rank in sorted(ranks)]
    return [blockage for blockage in found if blockage.absent]


def group_members(states: States) -> dict[str, tuple[int, ...]]:
    """Return the members of each process group, merged from the states of all ranks.

    One rank's state is not enough: it may lack the members of a group that the rank has already destroyed.
    """
    known: dict[str, tuple[int, ...]] = {}
    seen: dict[str, list[int]] = {}
    for state in states.values():
        for name, group in (state.groups or {}).items():
            seen.setdefault(name, []).append(state.rank)
            known[name] = group.members or known.get(name, ())
    return {name: known[name] or tuple(states if name == DEFAULT_GROUP else seen[name]) for name in seen}


def blocked_calls(states: States) -> Iterator[tuple[int, str, Call]]:
    """Yield ``(rank, group name, call)`` for the first incomplete collective per rank and process group."""
    for state in (state for state in states.values() if state.is_waiting or not state.is_exiting):
        for name, group in (state.groups or {}).items():
            if pending := next((call for call in group.calls if call.is_pending), None):
                yield state.rank, name, pending
            elif state.lost_peer and group.calls and not (state.wait and state.wait.members):
                # The rank has failed with a communication error, so its call may no longer be pending.
                yield state.rank, name, group.calls[-1]


def is_in_cycle(start: Blockage, blockages: Sequence[Blockage]) -> bool:
    """Whether ``start`` is part of a deadlock, that is, a cycle of ranks that wait for each other."""
    awaited = set(start.absent)
    remaining = [blockage for blockage in blockages if blockage is not start]
    while reached := [blockage for blockage in remaining if blockage.present & awaited]:
        remaining = [blockage for blockage in remaining if not blockage.present & awaited]
        awaited.update(*(blockage.absent for blockage in reached))
    return bool(awaited & start.present)


def call_name(call: Call, group: str) -> str:
    """Return text such as "all_reduce #41 of group 2"."""
    return f"{call.name} #{call.number}" + ("" if group == DEFAULT_GROUP else f" of group {group}")


def _is_absent(state: RankState, group: str, number: int) -> bool:
    if state.groups is None:
        return _is_not_waiting(state)
    return group not in state.groups or state.groups[group].last < number


def _lacks_group(state: RankState, wait: Wait) -> bool:
    if state.groups is None:
        return _is_not_waiting(state)
    group = state.groups.get(wait.new_group)
    # Compare the members too, because a name can refer to different groups on different ranks. PyTorch names
    # groups with a counter, which falls behind on a rank that skips a ``new_group()`` call.
    return group is None or group.members not in ((), wait.members)


def _is_not_waiting(state: RankState) -> bool:
    """Whether there is evidence that a rank is doing something other than waiting for its peers."""
    return not (state.is_waiting or state.exit) and bool(state.stack or state.condition or state.has_departed)
