"""Collects a local worker's stacks, collectives and exceptions, to diagnose a hang or failure.

The data comes from the hook, which is code that ProcGuard loads into each Python worker. The hook answers
queries while the worker runs, and saves the worker's final state to a file when it exits.

``hook.inspector`` describes the files next to the hook's socket. If the hook does not answer, a signal makes
``faulthandler`` dump the stacks. Such a dump lists the main thread last.

A ``Helper`` is another thread or a child process that may explain why the main thread waits. A ``state_code``
is the letter in ``/proc``, where ``S`` means asleep, and therefore safe to signal.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from procguard.agent.hangs.evidence import (
    Frame,
    Helper,
    RankState,
    Stack,
    has_user_code,
    is_communication_error,
    library_frames,
    printable,
)
from procguard.agent.hangs.positions import ANSWER_TIMEOUT_S, positions  # noqa: F401 - its released path
from procguard.agent.workers.hook import WorkerHook, query_hook
from procguard.containment.causes import is_device_fault
from procguard.hook import gil
from procguard.process.health.process_tree import descendants
from procguard.process.health.stacks import dump_via_signal
from procguard.system import proc, stacks
from procguard.system.decoding import resolved
from procguard.system.text import abridge

EXIT_GRACE_S = 1.0
"""How long a process may take to exit before it is considered stuck and its stack is dumped."""
CHILDREN_MAX = 64
CHILDREN_TIMEOUT_S = 2.0
ERROR_CHARS_MAX = 1_000
_PROC_STATE_TEXT = {"T": "is suspended", "t": "is suspended", "D": "is blocked in a system call"}
_DATA_LOADER = "/torch/utils/data/"
_WAITS_FOR_CHILD = re.compile(rf"{_DATA_LOADER}dataloader\.py|/multiprocessing/|/concurrent/futures/")
_FROM_DATA_LOADER = re.compile(r"\A\w+: Caught \w+ in DataLoader worker process \d+")


def live_state(
    hook: WorkerHook, local_rank: int, root_pid: int, empty_state: RankState, *, dump_busy_stacks: bool
) -> RankState:
    """Query the state of a running worker.

    If a wrapper script has started several Python processes, prefer the one that runs collectives.

    Args:
        root_pid: The PID of the worker's top-level process.
        empty_state: A state with only the rank and host set. Returned if no process is found.
        dump_busy_stacks: Whether to signal busy processes, as well as blocked ones, to dump their stacks. The
            signal can crash a busy process, so pass True only if the worker is about to be terminated.
    """
    found = []
    for pid, path in hook.sockets_by_pid(local_rank).items():
        state = _examine(pid, path, empty_state, dump_busy_stacks)
        if state is None and pid == root_pid:
            state = _load_saved_state(path, empty_state)
        if state and state.error:
            return state
        if state:
            found.append(state)
    # ``groups`` is None if a process's collectives are unknown. A ``condition`` is why it did not answer.
    return max(
        found, key=lambda state: (state.groups is not None, bool(state.condition)), default=empty_state
    )


def final_state(
    hook: WorkerHook, local_rank: int, last_state: RankState, *, may_have_crashed: bool = False
) -> RankState:
    """Return the state that the worker saved when it exited or crashed, falling back to ``last_state``."""
    path = next(iter(hook.sockets_by_pid(local_rank).values()), None)
    if path is None:
        return last_state
    state = _load_saved_state(path, last_state) or last_state
    with suppress(OSError):
        _, fatal, dump = path.with_suffix(".stacks").read_text(errors="replace").rpartition("Fatal Python")
        if fatal and may_have_crashed and not (state.error or state.exit_call):
            return _with_crash(state, dump)
    return state


def _with_crash(state: RankState, dump: str) -> RankState:
    """Add the stack of a crash. ``dump`` is what follows "Fatal Python" in ``faulthandler``'s output::

        Fatal Python error: Aborted

        Current thread 0x7f01 (most recent call first):
          File "train.py", line 12 in <module>

    No thread is "Current" if a native one, such as Gloo's, has crashed. The main thread's stack is then used.
    From Python 3.14 on, every dump also ends with "Current thread's C stack trace".
    """
    _, current, rest = dump.partition("Current thread 0x")
    threads = list(stacks.parse_dump(current + rest if current else dump).values()) or [[]]
    return replace(
        state,
        stack=_frames(threads[0] if current else threads[-1]),
        helpers=(),
        # The crash explains the failure, unless the script was already exiting, perhaps over that exception.
        caught=state.caught if state.is_exiting else None,
        aborted_in_background=dump.startswith(" error: Aborted") and not current,
    )


def parse(answer: dict[str, Any], base_state: RankState) -> RankState:
    """Convert the hook's JSON report to a ``RankState``, taking the rank and host from ``base_state``.

    The report has the fields of ``RankState``, except that an exception comes with its causes, oldest first::

        "exception": {"when": "uncaught", "chain": [{"error": "KeyError: 'x'", "stack": [...]}, ...]}

    ``when`` can also be "now" (being handled), or "recently" or "earlier" (logged).
    """
    # Undecodable file names contain lone surrogates, which cannot be sent. Turn them into literal text.
    fields = json.loads(printable(json.dumps(answer, ensure_ascii=False)).replace("\\udc", "\\\\udc"))
    if exception := fields.pop("exception", None):
        # ``has_left`` means that the rank has called ``destroy_process_group()``.
        is_leaving = bool(fields.get("is_exiting") or fields.get("has_left"))
        fields.update(_exception_fields(exception, is_leaving=is_leaving))
    return msgspec.convert({**fields, "rank": base_state.rank, "host": base_state.host}, resolved(RankState))


def _exception_fields(exception: dict[str, Any], *, is_leaving: bool) -> dict[str, Any]:
    """Return ``error`` and ``stack`` for an exception that stopped the rank, and ``caught`` for another."""
    chain = list(_with_remote_frames(exception.pop("chain")))
    when = exception["when"]
    # A communication error is only a symptom of another rank's failure or delay. An exception before it in
    # the chain may be the real cause, so it is reported separately, as ``caught``.
    handled = list(takewhile(lambda link: not is_communication_error(link["error"]), chain))
    fields: dict[str, Any] = {}
    if len(handled) < len(chain):
        communication_error = chain[len(handled)]  # later exceptions are only its side effects
        if when in ("now", "uncaught") or (when == "recently" and is_leaving):
            fields = {**communication_error, "helpers": ()}
        if when == "uncaught":  # the earlier ones were being handled, as by a barrier in an ``except`` block
            when = "now"
    elif when == "uncaught" and chain:
        # After a fault of the device, every cleanup raises the same error again, in another place.
        faults = [link for link in chain if is_device_fault(link["error"])]
        return faults[0] if faults and faults[-1] is chain[-1] else chain[-1]
    if errors := [link for link in handled if not link["error"].startswith("SystemExit:")] or handled:
        fields["caught"] = {**exception, **errors[-1], "when": when}
    return fields


def _with_remote_frames(chain: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Add the child process's frames to an exception that a ``DataLoader`` or process pool re-raised."""
    remote: stacks.Stack = []
    for link in chain:
        error = link["error"]
        if error.lstrip("_").startswith("RemoteTraceback:"):
            remote = stacks.parse_traceback(error)
            continue
        if _FROM_DATA_LOADER.match(error):
            remote = stacks.parse_traceback(error)
            kind = error.partition(":")[0]
            originals = re.findall(rf"^(?:\w+\.)*({kind}: .*)", error, re.MULTILINE)
            error = f"{originals[-1]} (in a DataLoader worker)" if len(originals) > 1 else error
        yield {**link, "error": abridge(error, ERROR_CHARS_MAX), "stack": [*link["stack"], *remote]}
        remote = []


def _load_saved_state(path: Path, base_state: RankState) -> RankState | None:
    with suppress(OSError, ValueError):
        return parse(json.loads(path.with_suffix(".json").read_bytes()), base_state)
    return None


def _examine(pid: int, path: Path, empty_state: RankState, dump_busy_stacks: bool) -> RankState | None:
    """Return the state of one process, or None if it has exited."""
    if (stat := proc.find_stat(pid)) is None or stat.ended:
        return None
    # Do not query a process that has saved its final state: the hook's thread may already have exited.
    if state := _load_saved_state(path, empty_state):
        with suppress(OSError):
            is_stuck = (
                not state.error and time.time() > path.with_suffix(".json").stat().st_mtime + EXIT_GRACE_S
            )
            if is_stuck and (dump_busy_stacks or stat.state_code == "S"):
                return replace(state, stack=_main_stack(_dump(pid, path.with_suffix(".stacks"))))
        return state
    return _query_or_dump(pid, path, stat.state_code, empty_state, dump_busy_stacks)


def _query_or_dump(
    pid: int, path: Path, state_code: str, empty_state: RankState, dump_busy_stacks: bool
) -> RankState | None:
    """Query the hook of a running process. If it does not answer, dump the stacks where that is safe."""
    file = path.with_suffix(".stacks")
    # The hook has saved its own thread's IDs, and where to find the GIL in the process's memory.
    threads = {}
    with suppress(OSError, ValueError):
        threads = json.loads(path.with_suffix(".threads").read_bytes())
    # If this is unchanged after the timeout, one call has held the GIL throughout. No Python frame is
    # changing then, so a dump is safe.
    before = gil.holder(pid, threads.get("gil"))
    try:
        state = parse(query_hook(path, "state", ANSWER_TIMEOUT_S), empty_state)
    except (TimeoutError, BlockingIOError):
        holder = gil.holder(pid, threads.get("gil"))
        state = replace(empty_state, condition=_PROC_STATE_TEXT.get(state_code, "is unresponsive"))
        if state_code in "Tt" or not (dump_busy_stacks or (holder and holder == before)):
            return state
        # The "monitor" is the hook's own thread. Signaling it leaves the script's threads undisturbed.
        dumped = _dump(threads.get("monitor_task", pid), file)
        dumped.pop(threads.get("monitor", 0), None)
        return _with_dump(state, dumped, holder.thread if holder and holder == before else 0)
    except OSError:
        return None
    if any(_WAITS_FOR_CHILD.search(frame.file) for frame in library_frames(state.stack)):
        return replace(state, helpers=(*_busy_children(pid, file, dump_busy_stacks), *state.helpers))
    return state


def _with_dump(state: RankState, dumped: dict[int, Stack], gil_holder: int) -> RankState:
    """Add the dumped stacks to ``state``. ``gil_holder`` is a thread ID, or 0 if unknown."""
    helpers = tuple(
        Helper(
            "thread that holds the GIL" if thread == gil_holder else f"thread {thread}",
            stack,
            is_blocking=thread == gil_holder,
        )
        for thread, stack in list(dumped.items())[:-1]
        if thread == gil_holder or has_user_code(stack)
    )
    condition = "holds the GIL" if gil_holder in list(dumped)[-1:] else state.condition
    return replace(state, stack=_main_stack(dumped), helpers=helpers, condition=condition)


def _busy_children(pid: int, file: Path, dump_busy_stacks: bool) -> Iterator[Helper]:
    """Yield the child processes that are not idle, such as a DataLoader worker that is fetching a batch.

    All children dump their stacks to the same file, so they are signaled one at a time.
    """
    deadline = time.monotonic() + CHILDREN_TIMEOUT_S
    for child in descendants(pid)[:CHILDREN_MAX]:
        stat = proc.find_stat(child)
        if time.monotonic() > deadline or stat is None or not proc.signal_in_mask(child, stacks.HOOK_SIGNAL):
            continue
        if stat.state_code in _PROC_STATE_TEXT or not (dump_busy_stacks or stat.state_code == "S"):
            yield Helper(
                f"child process {child} {_PROC_STATE_TEXT.get(stat.state_code, 'is running')}",
                (),
                is_blocking=True,
            )
            continue
        stack = _main_stack(_dump(child, file))
        # Drop the frames that a forked child inherited from its parent.
        starts = [at for at, frame in enumerate(stack) if frame.function in ("_bootstrap", "_worker_loop")]
        stack = stack[max(starts, default=0) :]
        is_loader = any(_DATA_LOADER in frame.file for frame in stack)
        is_fetching = any(frame.file.endswith(f"{_DATA_LOADER}_utils/fetch.py") for frame in stack)
        if has_user_code(stack) or is_fetching:
            yield Helper(
                f"{'DataLoader worker' if is_loader else 'child process'} (pid {child})",
                stack,
                is_blocking=True,
            )


def _dump(thread: int, file: Path) -> dict[int, Stack]:
    text = dump_via_signal(thread, stacks.HOOK_SIGNAL, file)
    return {ident: _frames(stack) for ident, stack in stacks.parse_dump(text).items()}


def stack_of_traceback(text: str) -> Stack:
    return _frames(stacks.parse_traceback(text))


def _frames(stack: stacks.Stack) -> Stack:
    return tuple(Frame(printable(file), line, function) for file, line, function in stack)


def _main_stack(dumped: dict[int, Stack]) -> Stack:
    return next(reversed(dumped.values()), ())
