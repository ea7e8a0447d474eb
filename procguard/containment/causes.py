"""Tells ProcGuard's own errors from those of the script, a device or a peer.

Behind a boundary, an error is ProcGuard's unless ``must_propagate`` finds another cause. Elsewhere, ProcGuard
also passes on the script's calls, so ``is_internal`` requires evidence.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from opcode import opname
from types import FrameType, TracebackType
from typing import Any

PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_COMMUNICATION_ERROR = re.compile("gloo|nccl|timed out|timeout|connection", re.IGNORECASE)
"""PyTorch raises many errors of its backends as a plain ``RuntimeError``."""
_DEVICE_FAULT = re.compile(
    r"\b(CUDA|HIP)\b.*(device-side assert|illegal (memory access|instruction)|misaligned address"
    r"|unspecified launch failure|launch timed out|hardware stack error|uncorrectable)"
)
"""The errors after which every CUDA call of the process fails, in any thread, whichever kernel was wrong."""
_REJECTIONS = (RuntimeError, TypeError, ValueError, BufferError, OverflowError, ReferenceError)


def must_propagate(error: BaseException) -> bool:
    """Return whether ``error`` is an exit, a signal, bad input, a lost peer or a broken device."""
    return (
        not isinstance(error, Exception)
        or _is_a(error, "procguard.errors", "UsageError", "SignalException")
        or _is_a(error, "procguard.errors", "ReplicaGroupLost", "CollectiveError")
        or _is_a(error, "torch.distributed", "DistError")
        or is_from_signal_handler(error)
        or (isinstance(error, RuntimeError) and is_device_fault(str(error)))
        or _is_device_broken()
    )


def is_device_fault(message: str) -> bool:
    return bool(_DEVICE_FAULT.search(message))


def is_internal(error: BaseException) -> bool:
    """Return whether an operation in ProcGuard's own code has failed unexpectedly."""
    entries = [entry for entry in entries_of(error) if not _is_standard(entry.tb_frame)]
    if not (entries and is_own(entries[-1].tb_frame)) or _has_outside_cause(error):
        return False
    code = entries[-1].tb_frame.f_code
    instruction = opname[code.co_code[entries[-1].tb_lasti]]
    is_deliberate = instruction == "RAISE_VARARGS" and not isinstance(error, AssertionError)
    # A wrapper's ``original(*args, **kwargs)`` fails in its own frame if the script's arguments are wrong.
    is_forwarded = instruction == "CALL_FUNCTION_EX" or code.co_name in ("__getattr__", "__len__")
    return not (is_deliberate or is_forwarded or must_propagate(error))


def is_unrelated_to_value(error: BaseException) -> bool:
    """Like ``is_internal``, where ProcGuard passes the script's values or a peer's data to native code.

    Such code has no frame, so its rejection of a value seems to come from ProcGuard.
    """
    return not isinstance(error, _REJECTIONS) and is_internal(error)


@contextmanager
def reading_script_objects() -> Iterator[None]:
    """Leave the block if an object of the script rejects being read. ProcGuard's own errors propagate."""
    try:
        yield
    except Exception as error:
        if is_internal(error) or must_propagate(error):
            raise


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a handler has raised ``error`` into whichever code its signal has interrupted."""
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    interrupted = None
    for entry in entries_of(error):
        frame = entry.tb_frame
        may_be_handler = interrupted is not None and not is_own(frame)
        # A handler may have replaced itself.
        if may_be_handler and (frame.f_code in handlers or has_interrupted(frame, interrupted)):
            return True
        interrupted = frame
    return False


def has_interrupted(frame: FrameType, below: FrameType | None) -> bool:
    """Return whether ``frame`` is that of a signal handler. Only a handler is passed the frame below it."""
    values = list(frame.f_locals.values())
    values += [item for value in values if type(value) is tuple for item in value]
    return any(value is below for value in values)


def entries_of(error: BaseException) -> Iterator[TracebackType]:
    """Yield the entries of a traceback, innermost last."""
    entry = error.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def is_own(frame: FrameType) -> bool:
    return frame.f_code.co_filename.startswith(PACKAGE)


def _is_standard(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    return path.startswith(_STANDARD_LIBRARY) and "-packages/" not in path


def _has_outside_cause(error: BaseException) -> bool:
    return (
        isinstance(error, (OSError, MemoryError, RecursionError, ImportError, StopIteration, Warning))
        or _is_a(error, "procguard.errors", "ProcGuardError")
        or _is_a(error, "msgspec", "DecodeError")
        or _is_a(error, "torch.cuda", "OutOfMemoryError")
        # An error that was stored without its frames shows only where it was raised again.
        or _is_a(error.__cause__, "procguard.errors", "Origin")
        or (type(error) is RuntimeError and bool(_COMMUNICATION_ERROR.search(str(error))))
    )


def _is_a(error: BaseException | None, module: str, *names: str) -> bool:
    return any(isinstance(error, getattr(sys.modules.get(module), name, ())) for name in names)


def _is_device_broken() -> bool:
    """Query the GPU. After a fault such as an illegal memory access, every CUDA call fails."""
    cuda: Any = sys.modules.get("torch.cuda")
    # Another thread's current device is GPU 0. The training thread's next call fails in any case.
    if threading.current_thread() is not threading.main_thread() or not hasattr(cuda, "current_stream"):
        return False
    try:
        if cuda.is_initialized() and not cuda.is_current_stream_capturing():
            cuda.current_stream().query()
    except RuntimeError:
        return True
    return False
