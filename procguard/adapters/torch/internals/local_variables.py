"""Reads and assigns the local variables of a function that is running in this thread.

``one_world.transformers_single`` needs this to resume the ``Trainer`` of some Transformers releases, whose
loop keeps its position in local variables.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Collection
from types import FrameType
from typing import Any

from procguard.adapters.torch.internals.frames import variables_of


class LocalVariables:
    """The local variables of one running function. This object keeps them alive until it is closed."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame

    @classmethod
    def of_caller(cls, names: Collection[str]) -> LocalVariables | None:
        """Find the innermost caller that has all of these variables."""
        frame = sys._getframe().f_back
        while frame is not None and not {*names} <= {*frame.f_code.co_varnames, *frame.f_code.co_cellvars}:
            frame = frame.f_back
        return None if frame is None else cls(frame)

    def close(self) -> None:
        del self._frame

    def __getitem__(self, name: str) -> Any:
        return variables_of(self._frame)[name]

    def __setitem__(self, name: str, value: Any) -> None:
        variables = self._frame.f_locals
        variables[name] = value
        if sys.version_info < (3, 13):  # ``f_locals`` is a copy, which would also keep replaced values alive
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))
            variables.clear()
