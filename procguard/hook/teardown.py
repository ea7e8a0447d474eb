"""Shortens a worker's exit after an uncaught exception, for which the restart of all ranks waits.

Python frees every module at exit. With PyTorch and Transformers loaded, that takes seconds.
"""

from __future__ import annotations

import gc
import io
import sys
from contextlib import suppress

BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
CLEANED_BY_EXIT = (
    *("builtins", "_io", "io", "socket", "ssl", "subprocess", "multiprocessing", "asyncio", "_asyncio"),
    *("torch", "datasets", "tqdm", "filelock", "zmq", "procguard"),
)
"""Apart from flushing files, the finalizers of these packages do nothing that a crashed worker needs."""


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
