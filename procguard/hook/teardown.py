"""Shortens a worker's exit after an uncaught exception, for which the restart of all ranks waits.

Python frees every module at exit. With PyTorch and Transformers loaded, that takes seconds.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from contextlib import suppress

BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
CLEANED_BY_EXIT = (
    *("builtins", "_io", "io", "socket", "ssl", "subprocess", "multiprocessing", "asyncio", "_asyncio"),
    *("torch", "datasets", "tqdm", "filelock", "zmq", "procguard"),
)
"""Apart from flushing files, the finalizers of these packages do nothing that a crashed worker needs."""
LEAK_CHECKER = "triton._C.libtriton"
"""At exit, this extension prints dozens of lines about its objects that the garbage collector has skipped."""


def skip_collection_after_exception() -> None:
    """Flush open files and skip the final garbage collection, if an uncaught exception ended the script.

    This exit handler changes nothing if an object needs its finalizer, as an open gzip file does.
    """
    trace = getattr(getattr(sys, "last_value", None), "__traceback__", None)
    # Only the traceback of an uncaught exception begins in the outermost frame.
    if trace is None or trace.tb_frame.f_back is not None:
        return
    objects = gc.get_objects()
    for kind in {id(kind): kind for kind in map(type, objects)}.values():
        has_finalizer = any("__del__" in vars(base) for base in kind.__mro__)
        if has_finalizer and str(kind.__module__).partition(".")[0] not in CLEANED_BY_EXIT:
            return
    for instance in objects:
        if issubclass(type(instance), BUFFERED_FILES):
            with suppress(OSError, ValueError):
                instance.flush()
    gc.freeze()
    if LEAK_CHECKER in sys.modules:
        atexit.unregister(collect_preloaded_modules)
        _mute_native_stderr()


def collect_preloaded_modules() -> None:
    """Undo the standby's ``gc.freeze()`` at a warm worker's exit, if it would be reported as a leak."""
    if LEAK_CHECKER in sys.modules:
        gc.unfreeze()


def _mute_native_stderr() -> None:
    """Keep a report of leaks from burying the traceback. ``sys.stderr`` stays connected."""
    with suppress(OSError):
        sys.stderr = os.fdopen(os.dup(2), "w", buffering=1, errors="backslashreplace", closefd=False)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
