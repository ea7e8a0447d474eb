"""Inspects stack frames to find out what a thread is waiting for. Used to diagnose hangs and crashes."""

from __future__ import annotations

import linecache
import os
import re
import threading
from collections.abc import Sequence
from types import FrameType
from typing import Any

from .wait_counts import is_main_thread_parked

C10D = "/torch/distributed/distributed_c10d.py"
RANK_GROUP = "/adapters/torch/groups/rank_group.py"
PEER_ARGUMENTS = {"send": "dst", "recv": "src"}
"""Maps each point-to-point function of c10d to its argument that holds the peer's rank."""
_NATIVE_CALL = re.compile(r"([\w.]*)\.(wait|get|multi_get|queue_pop|check|add)\(")
_UNTIMED_WAIT = re.compile(r"([\w.]+)\.wait\(\)")
_POLLING_LOOP = re.compile(r"\s*(while .*):\s*(#.*)?\n.*\bsleep\(")

Frames = Sequence[tuple[FrameType, int]]
"""A thread's stack frames with their line numbers, innermost last."""


def detect_wait_for_ranks(frames: Frames, *, is_blocked: bool = True) -> dict[str, Any] | None:
    """Detect whether a thread is waiting for other ranks, for example in ``new_group`` or a store call.

    PyTorch's flight recorder misses these cases. Returns the fields of an ``evidence.Wait``, or None if the
    thread is not waiting. Pass ``is_blocked=False`` if the frames come from a traceback.

    An empty dictionary means that the thread waits for unknown peers.
    """
    for frame, _ in reversed(frames):
        name = frame.f_code.co_name if frame.f_code.co_filename.endswith(C10D) else ""
        if name == "_new_process_group_helper":
            arguments = frame.f_locals
            members = arguments.get("global_ranks_in_group") or range(arguments.get("group_size", 0))
            return {"new_group": str(arguments.get("group_name")), "members": sorted(map(int, members))}
        if name in PEER_ARGUMENTS and isinstance(peer := frame.f_locals.get(PEER_ARGUMENTS[name]), int):
            return {"members": [peer]}
    return {} if is_blocked and frames and _is_native_wait(*frames[-1]) else None


def is_blocked(main: Frames, *, has_gpu: bool = False) -> bool:
    """Whether the main thread certainly cannot continue until an operation of c10d completes.

    This is evidence of a deadlock, so it is stricter than ``detect_wait_for_ranks``.
    """
    frame, line = main[-1]
    file = frame.f_code.co_filename
    function = frame.f_code.co_name
    if file.endswith((C10D, RANK_GROUP)) and detect_wait_for_ranks(main) is not None:
        return True
    if function == "_engine_run_backward":  # DDP waits for its buckets at the end of the backward pass
        return not has_gpu and is_main_thread_parked()  # with a GPU, another thread runs the whole pass
    receivers = _UNTIMED_WAIT.findall(_running_source(frame, line))
    return any(_is_torch_object(frame, receiver, "Work") for receiver in receivers)


def _running_source(frame: FrameType, line: int) -> str:
    """Return the part of a line that is running, since the same line may also evaluate before it waits."""
    text = linecache.getline(frame.f_code.co_filename, line or 0)
    if not hasattr(frame.f_code, "co_positions"):  # Python 3.10
        return "" if ";" in text else text
    first_line, last_line, start, end = list(frame.f_code.co_positions())[frame.f_lasti // 2]
    return text.encode()[start:end].decode(errors="replace") if first_line == last_line else text


def joined_thread(frames: Frames) -> int | None:
    """Return the ID of the thread being joined, either by ``Thread.join()`` or by interpreter shutdown."""
    for frame, _ in reversed(frames):
        if frame.f_code.co_filename != threading.__file__:
            break
        if frame.f_code.co_name == "join":
            return getattr(frame.f_locals.get("self"), "ident", None)
        if frame.f_code.co_name == "_shutdown":
            others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
            return next((thread.ident for thread in others if not thread.daemon), None)
    return None


def _is_native_wait(frame: FrameType, line: int) -> bool:
    """Whether ``frame`` is waiting on a torch ``Work``, ``Future`` or ``Store``.

    Their methods are implemented in C++ and have no Python frames, so this inspects the caller's source line.
    A call such as ``threading.Event.wait()`` does not match, because it has a frame of its own.
    """
    before = linecache.getline(frame.f_code.co_filename, (line or 0) - 1).rstrip()
    text = linecache.getline(frame.f_code.co_filename, line or 0).rstrip()
    # If the thread sleeps in a polling loop, the loop's condition shows what it waits for.
    loop = _POLLING_LOOP.match(f"{before}\n{text}")
    for receiver, method in _NATIVE_CALL.findall(loop[1] if loop else text):
        if method == "wait":
            if not loop and frame.f_globals.get(receiver) is not os:
                return True
            continue
        if _is_torch_object(frame, receiver, "Store"):
            return True
    return False


def _is_torch_object(frame: FrameType, dotted_name: str, class_name: str) -> bool:
    import inspect  # imported lazily, because it would double the hook's import time

    first, *attributes = dotted_name.split(".")
    value = frame.f_locals.get(first, frame.f_globals.get(first))
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    return any(base.__name__ == class_name and "torch" in base.__module__ for base in type(value).__mro__)
