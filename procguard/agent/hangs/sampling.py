"""Obtains a local worker's evidence for ``deadlocks`` and ``stragglers``.

The worker is probably healthy, so unlike ``probe``, this module never sends it a signal.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from procguard.agent.hangs.deadlocks import Sample
from procguard.agent.hangs.evidence import RankState
from procguard.agent.hangs.positions import ANSWER_TIMEOUT_S
from procguard.agent.hangs.probe import parse
from procguard.agent.workers.hook import WorkerHook, query_hook
from procguard.system import proc
from procguard.system.network.connections import Connection, connections_of

STOPPED_STATES = "Tt"
EXITED_STATE = "X"
"""The letters of process states in ``/proc``."""


def sample(
    hook: WorkerHook, local_rank: int, root_pid: int, empty_state: RankState, world_size: int
) -> tuple[Sample, list[Connection]]:
    """Return a worker's current stack and collectives, and its TCP connections if it waits for peers.

    A worker that does not answer gives an empty sample. For one that SIGSTOP has stopped, the sample has its
    CPU time, which still advances if the process is only being throttled. A stop in a debugger is not a hang,
    so it is not recorded.
    """
    hook_sockets = _live_hook_sockets(hook, local_rank)
    stopped_at_cpu_s = None
    with suppress(OSError, ValueError):
        # A wrapper script may have started several Python processes. Prefer the one that runs collectives.
        for pid in hook_sockets or [root_pid]:
            if proc.state_of(pid) in STOPPED_STATES:
                stopped_at_cpu_s = _cpu_s_unless_traced(pid)
            elif pid in hook_sockets:
                answer = query_hook(hook_sockets[pid], "sample", ANSWER_TIMEOUT_S)
                state = _without_full_member_lists(parse(answer, empty_state), world_size)
                if state.groups is not None or state.is_waiting:
                    connections = connections_of(pid) if state.is_waiting else []
                    is_sending = any(connection.unsent_bytes for connection in connections)
                    return Sample(state, answer.get("is_blocked", False), is_sending), connections
        return Sample(empty_state, stopped_at_cpu_s=stopped_at_cpu_s), []
    return Sample(empty_state), []


def take_wait_counts(hook: WorkerHook, local_rank: int) -> tuple[int, float]:
    """Return how often a worker has sampled itself since the last call, and how often it was waiting."""
    counts = [(0, 0.0)]
    for path in _live_hook_sockets(hook, local_rank).values():
        with suppress(OSError, ValueError):
            samples, waiting = query_hook(path, "wait counts", ANSWER_TIMEOUT_S)
            counts.append((samples, waiting))
    return max(counts)  # of a wrapper script's processes, use the one with the most samples


def _live_hook_sockets(hook: WorkerHook, local_rank: int) -> dict[int, Path]:
    return {
        pid: path
        for pid, path in hook.sockets_by_pid(local_rank).items()
        if proc.state_of(pid) != EXITED_STATE
    }


def _cpu_s_unless_traced(pid: int) -> float | None:
    if b"\nTracerPid:\t0\n" not in Path(f"/proc/{pid}/status").read_bytes():
        return None
    # A debugger in another PID namespace shows only in the state, as a lowercase t.
    stat = Path(f"/proc/{pid}/stat").read_bytes()
    return proc.parse_usage(stat)[0] if proc.parse_stat(stat).state_code == "T" else None


def _without_full_member_lists(state: RankState, world_size: int) -> RankState:
    """Such lists would make the samples of a world quadratic in its size. ``blockages`` restores them."""
    if not state.groups:
        return state
    groups = {
        name: replace(group, members=()) if len(group.members) == world_size else group
        for name, group in state.groups.items()
    }
    return replace(state, groups=groups)
