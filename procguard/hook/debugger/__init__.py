"""Tells the launcher of a prompt on a terminal, from pdb or a debugger that extends it.

``PREFIX-PID.prompt`` exists while the prompt is open, and holds the terminal's earlier settings.
``PREFIX-PID.quit`` shows that the user has quit. ``agent.workers.prompts`` reads both.
"""

from __future__ import annotations

import json
import os
import sys
import termios
from contextlib import suppress
from functools import wraps
from typing import Any

PROMPT_SUFFIX = ".prompt"
QUIT_SUFFIX = ".quit"


def watch_prompts(prefix: str, pdb: Any) -> None:
    # A project can have a module of its own with this name.
    if (interaction := getattr(getattr(pdb, "Pdb", None), "interaction", None)) is None:
        return

    @wraps(interaction)
    def interact(self: Any, *args: Any, **kwargs: Any) -> Any:
        path = f"{prefix}-{os.getpid()}"
        with suppress(OSError, termios.error), open(path + PROMPT_SUFFIX, "w", encoding="ascii") as file:
            json.dump(termios.tcgetattr(0), file, default=ord)
        try:
            return interaction(self, *args, **kwargs)
        finally:
            # Since Python 3.14, ``quit`` at a ``breakpoint()`` calls ``sys.exit``.
            has_quit = getattr(self, "quitting", False) or sys.exc_info()[0] is SystemExit
            with suppress(OSError):
                if has_quit:
                    os.replace(path + PROMPT_SUFFIX, path + QUIT_SUFFIX)
                else:
                    os.unlink(path + PROMPT_SUFFIX)

    pdb.Pdb.interaction = interact
