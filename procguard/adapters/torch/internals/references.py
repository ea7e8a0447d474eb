"""What suspended generators and objects written in C refer to."""

from __future__ import annotations

import gc
from types import CellType, GeneratorType
from typing import Any


def referents(value: Any) -> list[Any]:
    return gc.get_referents(value)


def variables_of(generator: GeneratorType[Any, Any, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the local values and the globals. Reading ``f_locals`` would keep those values alive."""
    if (frame := generator.gi_frame) is None:
        return [], {}
    ignored = frame, frame.f_globals, frame.f_builtins
    held = [each for each in gc.get_referents(generator, frame) if not any(each is it for it in ignored)]
    return held + gc.get_referents(*(each for each in held if type(each) is CellType)), frame.f_globals
