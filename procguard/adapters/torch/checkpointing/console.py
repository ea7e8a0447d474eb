"""Prints what all ranks have found out together, and passes lasting problems on to the launcher."""

from __future__ import annotations

import logging

from procguard.adapters.torch.checkpointing.memory import SnapshotMemory
from procguard.containment.parts import CONSOLE
from procguard.system.text import printable

_log = logging.getLogger(__name__)


class JobConsole:
    """Prints each message once per node.

    Except for ``update``, all ranks make the same calls. The first rank of each node carries them out.
    """

    def __init__(self, memory: SnapshotMemory, rank: int) -> None:
        self._link = memory.link
        self._is_first = rank == memory.neighbors[0]

    @CONSOLE.function(even_if_off=True)
    def show(self, text: str) -> None:
        if self._is_first:
            _log.warning("%s", printable(text))

    @CONSOLE.function(even_if_off=True)
    def warn(self, topic: str, text: str) -> None:
        """Show ``text``, and make it the warning on ``topic`` in the launcher's last line and its report."""
        self.show(text)
        if self._is_first:
            self.update(topic, text)

    @CONSOLE.function(even_if_off=True)
    def update(self, topic: str, text: str) -> None:
        """Like ``warn``, but print nothing. Any single rank may call this."""
        if self._link is not None:
            self._link.announce_warning(topic, text)

    @CONSOLE.function(even_if_off=True)
    def withdraw(self, topic: str) -> None:
        if self._is_first:
            self.update(topic, "")
