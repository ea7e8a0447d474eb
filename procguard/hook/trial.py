"""Lets a warm worker find out that it differs from a cold one, and request a cold retry.

A *warm* worker is forked from a standby process, which has imported its packages before the script ran. A
*cold* worker is a new process. They differ if the script sets an environment variable that such an import
reads.

``standby`` adds a ``Trial`` to ``pending`` in a forked worker. ``one_world.cold_retry`` takes it from there,
and ends the attempt if any rank differs.
"""

from __future__ import annotations

import os
from contextlib import suppress

FILE_NAME = "0.difference"


class Trial:
    """The check of one warm worker.

    ``variables`` has the acceptable values of each environment variable that a preloaded module read.
    """

    def __init__(self, directory: str, variables: dict[str, set[str | None]]) -> None:
        self._path = os.path.join(directory, FILE_NAME)
        self._variables = variables

    def difference(self) -> str:
        """Return how this worker differs from a cold one, or an empty string.

        Call at the first step, when the script has set its environment variables.
        """
        for key, values in self._variables.items():
            if os.environ.get(key) not in values:
                return f"the script changed {key}, which a preloaded package had already read"
        return ""

    def fail(self, difference: str) -> None:
        """Tell the launcher why this worker is about to exit."""
        with suppress(OSError):
            with open(f"{self._path}.{os.getpid()}", "w", encoding="utf-8", errors="replace") as file:
                file.write(difference)
            os.replace(file.name, self._path)


pending: list[Trial] = []
"""Holds this worker's trial until its first step."""
