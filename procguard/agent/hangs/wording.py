"""Formats the message that tells the user which ranks caused a hang or failure (the culprits). No I/O.

A rank's *helpers* are its other threads and child processes, such as a loader's workers. Its *blocker* is the
helper for which its main thread waits. That stack is preferred, because the main thread's shows only the
wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby

from procguard.agent.hangs.evidence import RankState, Stack, has_user_code, location

FINDINGS_MAX = 4
STACKS_MAX = 8
FRAMES_MAX = 12


def describe_ranks(ranks: Iterable[int]) -> str:
    """Return text such as "rank 2" or "ranks 0-3, 7"."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ordered), lambda at: at[1] - at[0])]
    parts = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    return f"rank{'s' if len(ordered) > 1 else ''} {', '.join(parts)}"


def ranks_and_host(states: Sequence[RankState]) -> str:
    """Return text such as "rank 2 on node-b"."""
    hosts = {state.host for state in states}
    return describe_ranks(state.rank for state in states) + (f" on {hosts.pop()}" if len(hosts) == 1 else "")


def at_location(stack: Stack) -> str:
    """Return text such as " in load (data.py:88)", or "" for an empty stack."""
    return f" in {location(stack)}" if stack else ""


def describe_error(error: str, stack: Stack) -> str:
    """Return text such as "raised ValueError in load (data.py:88): corrupt sample"."""
    kind, _, message = error.splitlines()[0].partition(": ")
    return f"raised {kind}{at_location(stack)}{': ' if message else ''}{message}"


def activity(state: RankState, subject: str = "it") -> str:
    """Return text such as "it is exiting in main (train.py:40)". ``subject`` replaces the word "it"."""
    if state.has_succeeded:
        return f"{subject} has exited with code 0{at_location(state.exit_call)}"
    if blocker := state.blocker:
        main = f", and its main thread{at_location(state.stack)}" if has_user_code(state.stack) else ""
        where = (
            f" is{at_location(blocker.stack)}{main}"
            if blocker.stack
            else f", and its main thread is{at_location(state.stack)}"
        )
        return f"{f'{subject} is exiting, but ' if state.is_exiting else ''}its {blocker.name}{where}"
    if state.is_exiting:
        is_stuck = has_user_code(state.stack) or not state.exit_call
        return f"{subject} is exiting{at_location(state.stack if is_stuck else state.exit_call)}"
    parts = [
        state.condition,
        "has called destroy_process_group()" if state.has_left else "",
        state.stack and f"is{at_location(state.stack)}",
    ]
    return f"{subject} {' and '.join(part for part in parts if part)}" if any(parts) else ""


def locations(states: Iterable[RankState]) -> str:
    """Return the ranks' current source lines, most common first, such as "in load (data.py:88)"."""
    stacks = (state.blocker.stack if state.blocker else state.stack for state in states)
    counts = Counter(at_location(stack).lstrip() for stack in stacks if stack)
    return join_truncated([text for text, _ in counts.most_common()], " and ")


def describe_stall(states: Sequence[RankState]) -> str:
    """Summarize a hang in which no rank is known to be waiting for another."""
    where = locations(states)
    return (
        f"no rank is known to wait for another; they are {where}"
        if where
        else "the workers' stacks are unknown"
    )


def join_truncated(texts: Sequence[str], separator: str = "; ") -> str:
    more = f" and {len(texts) - FINDINGS_MAX} more" if len(texts) > FINDINGS_MAX else ""
    return separator.join(texts[:FINDINGS_MAX]) + more


def grouped_stacks(states: Iterable[RankState], culprits: Sequence[int] = ()) -> str:
    """Format distinct stacks: the relevant helpers', the culprits', and then the rest, rarest first."""
    states = list(states)
    ranks: dict[Stack, list[int]] = {}
    for state in states:
        if state.stack:
            ranks.setdefault(state.stack, []).append(state.rank)
    helpers = {
        helper.stack: f"rank {state.rank}, {helper.name}"
        for state in reversed(states)
        for helper in state.helpers
        if helper.stack and (state.rank in culprits or helper is state.blocker or len(states) == 1)
    }
    blamed = set(culprits)
    ordered = sorted(ranks, key=lambda stack: (blamed.isdisjoint(ranks[stack]), len(ranks[stack])))
    titled = [(title, stack) for stack, title in helpers.items()][: STACKS_MAX // 2]
    titled += [(describe_ranks(ranks[stack]), stack) for stack in ordered]
    lines = []
    for title, stack in titled[:STACKS_MAX]:
        lines.append(f"Stack of {title} (most recent call last):")
        shown = [f for index, f in enumerate(stack) if not f.is_library or index >= len(stack) - FRAMES_MAX]
        lines += [f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in shown]
    if len(titled) > STACKS_MAX:
        lines.append(f"{len(titled) - STACKS_MAX} more stacks are not shown")
    return "\n".join(lines)
