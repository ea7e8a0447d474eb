"""Obtains the state of one local worker from its hook."""

from __future__ import annotations

import json
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from procguard.agent.diagnosis.evidence import Frame, RankState, Stack, printable
from procguard.agent.hook.inspector import DUMP_SIGNAL
from procguard.agent.worker_hook import WorkerHook, ask
from procguard.system import proc

ANSWER_TIMEOUT_S = 2.0
DUMP_TIMEOUT_S = 1.0
POLL_S = 0.05
ERROR_CHARS_MAX = 1_000
_CONDITIONS = {"T": "is suspended", "t": "is suspended", "D": "is blocked in a system call"}
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_THREAD = re.compile(r"^(?:Current thread|Thread) 0x.*$", re.MULTILINE)


def live_state(hook: WorkerHook, local_rank: int, blank: RankState, *, may_signal: bool) -> RankState:
    """Query a running worker. Behind a wrapper script, prefer the Python process that runs collectives.

    Args:
        may_signal: Get the stack of an unresponsive worker with a signal. That can crash an interpreter
            that is still running, so it is only for workers that are about to be terminated.
    """
    found = []
    for pid, path in hook.processes(local_rank).items():
        if (stat := proc.find_stat(pid)) is None or stat.ended:
            continue
        with suppress(OSError, ValueError):  # it raised an exception and has not exited yet
            return _parse(json.loads(path.with_suffix(".json").read_bytes()), blank)
        try:
            found.append(_parse(ask(path, "state", ANSWER_TIMEOUT_S), blank))
        except (TimeoutError, BlockingIOError):
            is_running = stat.letter not in _CONDITIONS
            stack = _signaled_stack(pid, path.with_suffix(".stacks")) if may_signal and is_running else ()
            condition = _CONDITIONS.get(stat.letter, "is unresponsive")
            found.append(msgspec.structs.replace(blank, stack=stack, condition=condition))
        except OSError:  # it has just exited
            continue
    return max(found, key=lambda state: (state.groups is not None, bool(state.condition)), default=blank)


def final_state(hook: WorkerHook, local_rank: int, known: RankState, *, has_failed: bool) -> RankState:
    """Add what the worker wrote when it raised an exception or crashed."""
    for path in list(hook.processes(local_rank).values())[:1] if has_failed else ():
        with suppress(OSError, ValueError):
            return _parse(json.loads(path.with_suffix(".json").read_bytes()), known)
        with suppress(OSError):
            _, fatal, dump = (
                path.with_suffix(".stacks").read_text(errors="replace").rpartition("Fatal Python")
            )
            if fatal:
                in_background = dump.startswith(" error: Aborted") and "Current thread" not in dump
                return msgspec.structs.replace(
                    known, stack=_main_stack(dump), aborted_in_background=in_background
                )
    return known


def _parse(answer: dict[str, Any], known: RankState) -> RankState:
    answer = json.loads(printable(json.dumps(answer, ensure_ascii=False)).replace("\\udc", "\\\\udc"))
    state = msgspec.convert({**answer, "rank": known.rank, "host": known.host}, RankState)
    return msgspec.structs.replace(state, error=state.error[:ERROR_CHARS_MAX])


def _signaled_stack(pid: int, path: Path) -> Stack:
    dump = ""
    with suppress(OSError), path.open(errors="replace") as file:
        file.seek(0, os.SEEK_END)
        if proc.catches(pid, DUMP_SIGNAL):
            os.kill(pid, DUMP_SIGNAL)
            deadline = time.monotonic() + DUMP_TIMEOUT_S
            while time.monotonic() < deadline:
                time.sleep(POLL_S)
                chunk = file.read()
                if dump and not chunk:
                    break
                dump += chunk
    return _main_stack(dump)


def _main_stack(dump: str) -> Stack:
    """Parse ``faulthandler`` output, which lists the main thread last."""
    frames = _FRAME.findall(_THREAD.split(dump)[-1])
    return tuple(Frame(file, int(line), function) for file, line, function in reversed(frames))
